import { randomBytes } from "node:crypto";
import { t } from "tap";
import { open, seal } from "../../../agent/platform/crypto/hpke.ts";
import { agreementKeyOf, newAgreementKey } from "../../../agent/platform/crypto/x25519.ts";
import { referenceHpke } from "../../harness/reference-hpke.ts";

const hex = (digits: string): Buffer => Buffer.from(digits, "hex");

/** RFC 9180, A.1.1: base mode with our cipher suite, and the encryption with sequence number 0. */
const VECTOR = {
  info: hex("4f6465206f6e2061204772656369616e2055726e"),
  skRm: hex("4612c550263fc8ad58375df3f557aac531d26850903e55a9f23f21d8534e8ac8"),
  pkRm: hex("3948cfe0ad1ddb695d780e59077195da6c56506b027329794ab02bca80815c4d"),
  enc: hex("37fda3567bdbd628e88668c3c8d7e97d1d1253b6d4ea6d44c150f741f1bf4431"),
  pt: hex("4265617574792069732074727574682c20747275746820626561757479"),
  aad: hex("436f756e742d30"),
  ct: hex("f938558b5d72f1a23810b4be2ab4f84331acc02fc97babc53a52ae8218a355a96d8770ac83d07bea87e13c512a"),
};
const { info, aad, pt } = VECTOR;
const receiver = agreementKeyOf(VECTOR.skRm);
const sealed = Buffer.concat([VECTOR.enc, VECTOR.ct]);

t.test("open() decrypts the test vector of RFC 9180", async (t) => {
  t.same(receiver.publicKey, VECTOR.pkRm);
  t.same(open(receiver, info, sealed, aad), pt);
});

t.test("seal() and open() interoperate with @hpke/core in both directions", async (t) => {
  for (const length of [0, 1, 16, 33, 100_000]) {
    const plain = randomBytes(length);
    const ours = seal(VECTOR.pkRm, info, plain, aad) ?? Buffer.of();
    t.ok(
      plain.equals(await referenceHpke.open(VECTOR.skRm, info, ours, aad)),
      `it opens our ${length} bytes`,
    );
    const theirs = await referenceHpke.seal(VECTOR.pkRm, info, plain, aad);
    t.ok(open(receiver, info, theirs, aad)?.equals(plain), `we open its ${length} bytes`);
  }
});

t.test("seal() uses a new ephemeral key for every message", async (t) => {
  const [first, second] = [1, 2].map(() => seal(VECTOR.pkRm, info, pt)?.subarray(0, VECTOR.enc.length));
  t.notSame(first, second);
});

t.test("open() rejects another key, info or aad, and any change to the message", async (t) => {
  t.equal(open(newAgreementKey(), info, sealed, aad), null);
  t.equal(open(receiver, Buffer.from("other"), sealed, aad), null);
  t.equal(open(receiver, info, sealed), null);
  for (let length = 0; length < sealed.length; length++)
    if (open(receiver, info, sealed.subarray(0, length), aad) !== null) t.fail(`cut to ${length} bytes`);
  for (let bit = 0; bit < 8 * sealed.length; bit++) {
    const changed = Buffer.from(sealed);
    changed.writeUInt8(changed.readUInt8(bit >> 3) ^ (1 << (bit & 7)), bit >> 3);
    if (open(receiver, info, changed, aad) !== null) t.fail(`bit ${bit}`);
  }
});

t.test("seal() and open() reject public keys of low order or of the wrong length", async (t) => {
  for (const key of [Buffer.alloc(32), Buffer.from([1, ...Buffer.alloc(31)]), VECTOR.pkRm.subarray(1)]) {
    t.equal(seal(key, info, pt), null);
    t.equal(open(receiver, info, Buffer.concat([key, VECTOR.ct]), aad), null);
  }
});
