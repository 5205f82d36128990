import { createHash, createPublicKey, hkdfSync, type KeyObject, sign, verify } from "node:crypto";

/**
 * A node's identity is an Ed25519 key (RFC 8032). The node id is a truncated hash of the public key, so a signature together with
 * the public key proves the id. Public keys are passed as their 32 raw bytes.
 */
const SPKI_HEAD = Buffer.from("302a300506032b6570032100", "hex");
const NODE_ID_BYTES = 16;

export const PUBLIC_KEY_BYTES = 32;
export const SIGNATURE_BYTES = 64;

/** A cache of exported public keys, because an export in OpenSSL is as slow as verifying a signature. */
const exported = new WeakMap<KeyObject, Buffer>();

/** Returns the raw public key of an Ed25519 private or public key. */
export function publicKeyOf(key: KeyObject): Buffer {
  const spki =
    exported.get(key) ??
    (key.type === "private" ? createPublicKey(key) : key).export({ type: "spki", format: "der" });
  exported.set(key, spki);
  return Buffer.from(spki.subarray(SPKI_HEAD.length));
}

/** Imports a raw public key. It goes through JWK, which is ten times as fast as DER. */
export function importPublicKey(crv: "Ed25519" | "X25519", publicKey: Uint8Array): KeyObject {
  return createPublicKey({
    key: { kty: "OKP", crv, x: Buffer.from(publicKey).toString("base64url") },
    format: "jwk",
  });
}

/** The first 16 bytes of the SHA-256 of the public key (SPKI, DER), in hex. */
export function nodeIdOfKey(publicKey: Uint8Array): string {
  const digest = createHash("sha256").update(SPKI_HEAD).update(publicKey).digest();
  return digest.toString("hex", 0, NODE_ID_BYTES);
}

/** Signs `parts`. The signature is valid only for the same `purpose` (domain separation). `purpose` must not contain NUL. */
export function signAs(identity: KeyObject, purpose: string, parts: readonly Uint8Array[]): Buffer {
  return sign(null, signedBytes(purpose, parts), identity);
}

/** Verifies a signature made by `signAs`. Returns false if the signature does not match, or if the key or the signature is malformed. */
export function isSignedBy(
  publicKey: Uint8Array,
  signature: Uint8Array,
  purpose: string,
  parts: readonly Uint8Array[],
): boolean {
  if (publicKey.length !== PUBLIC_KEY_BYTES || signature.length !== SIGNATURE_BYTES) return false;
  return verify(null, signedBytes(purpose, parts), importPublicKey("Ed25519", publicKey), signature);
}

function signedBytes(purpose: string, parts: readonly Uint8Array[]): Buffer {
  return Buffer.concat([Buffer.from(`trivet/1 ${purpose}\0`), ...parts]);
}

/** Derives a key with HKDF-SHA-256 (RFC 5869). The key depends on `salts` and `purpose`, so a cipher need not authenticate those values. */
export function derive(
  secret: Uint8Array,
  salts: readonly Uint8Array[],
  purpose: readonly string[],
  bytes: number,
): Buffer {
  const info = ["trivet/1", ...purpose].join(" ");
  return Buffer.from(hkdfSync("sha256", secret, Buffer.concat(salts), info, bytes));
}
