import { createHash, generateKeyPairSync } from "node:crypto";
import { ED25519_TORSION_SUBGROUP } from "@noble/curves/ed25519.js";
import { t } from "tap";
import { publicKeyOf } from "../../../agent/platform/crypto/identity-key.ts";
import { decryptWith, encryptFor, type Purpose } from "../../../agent/platform/crypto/wrapped-key.ts";
import { agreementKeyOf } from "../../../agent/platform/crypto/x25519.ts";
import { referenceHpke } from "../../harness/reference-hpke.ts";

const { privateKey: identity } = generateKeyPairSync("ed25519");
const PLAIN = Buffer.from("1234");
const PURPOSE: Purpose = ["data", "shop", "0421"];

t.test("encryptFor() and decryptWith() use the format that docs/threats.md describes", async (t) => {
  const seed = identity.export({ type: "pkcs8", format: "der" }).subarray(-32);
  // RFC 8032, 5.1.5.
  const scalar = createHash("sha512").update(seed).digest().subarray(0, 32);
  const info = Buffer.from('["trivet/1","data","shop","0421"]');
  t.same(await referenceHpke.open(scalar, info, encryptFor(publicKeyOf(identity), PURPOSE, PLAIN)), PLAIN);
  const theirs = await referenceHpke.seal(agreementKeyOf(scalar).publicKey, info, PLAIN);
  t.same(decryptWith(identity, PURPOSE, theirs), PLAIN);
});

t.test("decryptWith() rejects a message that was encrypted for another purpose", async (t) => {
  const encrypted = encryptFor(publicKeyOf(identity), ["data", "a b", "c"], PLAIN);
  t.same(decryptWith(identity, ["data", "a b", "c"], encrypted), PLAIN);
  const others: Purpose[] = [
    ["receipt", "a b", "c"],
    ["data", "a b", "d"],
    ["data", "a", "b c"],
  ];
  for (const other of others) t.equal(decryptWith(identity, other, encrypted), null, JSON.stringify(other));
});

t.test("encryptFor() refuses keys of low order, and bytes that are not a key", async (t) => {
  const invalid = {
    "not on the curve": `02${"00".repeat(31)}`,
    "not canonical: y is the field's prime plus 3": `f0${"ff".repeat(30)}7f`,
    "too short": publicKeyOf(identity).toString("hex", 1),
    empty: "",
  };
  const weak = ED25519_TORSION_SUBGROUP.map((key) => [`low order: ${key}`, key] as const);
  const error = { code: "refused", message: /invalid or weak/ };
  for (const [name, key] of [...Object.entries(invalid), ...weak])
    t.throws(() => encryptFor(Buffer.from(key, "hex"), PURPOSE, PLAIN), error, name);
});
