import { Aes128Gcm, CipherSuite, DhkemX25519HkdfSha256, HkdfSha256 } from "@hpke/core";

const suite = new CipherSuite({
  kem: new DhkemX25519HkdfSha256(),
  kdf: new HkdfSha256(),
  aead: new Aes128Gcm(),
});

/** An independent implementation of `platform/crypto/hpke.ts`. It takes raw X25519 keys, and rejects where ours returns null. */
export const referenceHpke = {
  async seal(publicKey: Uint8Array, info: Uint8Array, plain: Uint8Array, aad?: Uint8Array): Promise<Buffer> {
    const recipientPublicKey = await suite.kem.deserializePublicKey(publicKey);
    const { enc, ct } = await suite.seal({ recipientPublicKey, info }, plain, aad);
    return Buffer.concat([Buffer.from(enc), Buffer.from(ct)]);
  },

  async open(
    privateKey: Uint8Array,
    info: Uint8Array,
    sealed: Uint8Array,
    aad?: Uint8Array,
  ): Promise<Buffer> {
    const recipientKey = await suite.kem.deserializePrivateKey(privateKey);
    const enc = sealed.subarray(0, suite.kem.encSize);
    const ct = sealed.subarray(suite.kem.encSize);
    return Buffer.from(await suite.open({ recipientKey, enc, info }, ct, aad));
  },
};
