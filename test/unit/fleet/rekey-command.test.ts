import { generateKeyPairSync } from "node:crypto";
import { t } from "tap";
import {
  findThefts,
  isStaying,
  parseRekeyCommand,
  signRekeyCommand,
  type Theft,
} from "../../../agent/protocol/documents/rekey-command.ts";
import { idOfKey } from "../../../agent/protocol/keys/signature.ts";
import { followSuccessions, signSuccession } from "../../../agent/protocol/keys/succession.ts";

const newKey = () => generateKeyPairSync("ed25519").privateKey;

t.test(
  "findThefts() follows only the part of a rekey command that the site has not carried out",
  async (t) => {
    const grantKey = newKey();
    const first = newKey();
    const second = newKey();
    const third = newKey();
    const early = { sinceMs: 1, staying: ["a", "b"], tokenRevision: 3 };
    const late = { sinceMs: 2, staying: ["b", "d"], tokenRevision: null };
    const replaced = [
      { keyId: idOfKey(first), theft: early },
      { keyId: idOfKey(second), theft: late },
    ];
    const card = { identity: third, order: signRekeyCommand({ keyId: idOfKey(third), replaced }, grantKey) };
    const siteWith = (identity: typeof first) => ({ identity, grantKey });
    t.strictSame(findThefts(siteWith(first), card), [early, late]);
    t.strictSame(
      findThefts(siteWith(second), card),
      [late],
      "the first command's list lacks the box that has carried it",
    );
    t.equal(findThefts(siteWith(third), card), null);
    t.equal(findThefts(siteWith(newKey()), card), null, "an old card, or another site's");
    t.equal(
      findThefts(siteWith(first), { ...card, identity: newKey() }),
      null,
      "the command names the new key",
    );
    const successor = newKey();
    const { kept } = followSuccessions(
      [grantKey],
      [signSuccession(grantKey, successor, [parseRekeyCommand(card.order).signed])],
    );
    const ahead = { identity: second, grantKey: successor };
    t.throws(() => findThefts(ahead, card), { code: "untrusted" });
    t.strictSame(
      findThefts({ ...ahead, keptGrants: kept }, card),
      [late],
      "a succession can keep a rekey command valid",
    );
    const forged = {
      identity: third,
      grantKey: first,
      order: signRekeyCommand({ keyId: idOfKey(third), replaced }, first),
    };
    t.throws(
      () => findThefts(siteWith(first), forged),
      { code: "untrusted" },
      "the thief has the site's key",
    );
  },
);

t.test("isStaying() needs a node on every list since the last one that a person has made", async (t) => {
  const reported = (...staying: string[]) => ({ sinceMs: 1, staying, tokenRevision: 3 });
  const byHand = (...staying: string[]) => ({ sinceMs: 1, staying, tokenRevision: null });
  const staying = (...thefts: Theft[]) => ["a", "b", "c"].filter((nodeId) => isStaying(nodeId, thefts));
  t.strictSame(staying(reported("a", "b"), reported("a", "c")), ["a"], "the second report may be forged");
  t.strictSame(
    staying(reported("a"), byHand("a", "b")),
    ["a", "b"],
    "--keep corrects an earlier rekey command",
  );
  t.strictSame(staying(reported("a"), byHand("a", "b"), reported("b", "c")), ["b"]);
});
