import { generateKeyPairSync } from "node:crypto";
import { t } from "tap";
import { findStolenBoxes, signOrder } from "../../../agent/services/fleet/order.ts";
import { idOfKey } from "../../../agent/services/fleet/signature.ts";

const newKey = () => generateKeyPairSync("ed25519").privateKey;

t.test("findStolenBoxes() follows only the part of an order that the site has not carried out", async (t) => {
  const [grantKey, first, second, third] = [newKey(), newKey(), newKey(), newKey()];
  const replaced = [
    { keyId: idOfKey(first), stolen: ["till-3"] },
    { keyId: idOfKey(second), stolen: ["till-1"] },
  ];
  const card = { identity: third, order: signOrder({ keyId: idOfKey(third), replaced }, grantKey) };
  const siteWith = (identity: typeof first) => ({ identity, grantKey });
  t.strictSame(findStolenBoxes(siteWith(first), card), ["till-3", "till-1"]);
  t.strictSame(
    findStolenBoxes(siteWith(second), card),
    ["till-1"],
    "till-3 may now be the replacement's name",
  );
  t.equal(findStolenBoxes(siteWith(third), card), null);
  t.equal(findStolenBoxes(siteWith(newKey()), card), null, "an old card, or another site's");
  t.equal(
    findStolenBoxes(siteWith(first), { ...card, identity: newKey() }),
    null,
    "the order names the new key",
  );
  const forged = {
    identity: third,
    grantKey: first,
    order: signOrder({ keyId: idOfKey(third), replaced }, first),
  };
  t.throws(
    () => findStolenBoxes(siteWith(first), forged),
    { code: "untrusted" },
    "the thief has the site's key",
  );
});
