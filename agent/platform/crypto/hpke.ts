import { createCipheriv, createDecipheriv, createHmac } from "node:crypto";
import { type AgreementKey, agree, newAgreementKey } from "./x25519.ts";

/**
 * Single-shot Hybrid Public Key Encryption (RFC 9180, 6.1) in base mode, with DHKEM(X25519, HKDF-SHA256), HKDF-SHA256 and AES-128-GCM.
 * A sealed message is `[enc (32), ciphertext, tag (16)]`, where `enc` is a public key that the sender made for this message alone.
 * Base mode does not authenticate the sender. The names follow the RFC.
 */

const ENC_BYTES = 32;
const SECRET_BYTES = 32;
const CIPHER = "aes-128-gcm";
const KEY_BYTES = 16;
const NONCE_BYTES = 12;
const TAG_BYTES = 16;

const KEM_ID = uint16(0x0020);
const KDF_ID = uint16(0x0001);
const AEAD_ID = uint16(0x0001);
const KEM_SUITE = Buffer.concat([Buffer.from("KEM"), KEM_ID]);
const HPKE_SUITE = Buffer.concat([Buffer.from("HPKE"), KEM_ID, KDF_ID, AEAD_ID]);
const MODE_BASE = Buffer.of(0);
const EMPTY: Uint8Array = Buffer.of();

/** Encrypts `plain` for a raw X25519 public key. Returns null if the key is malformed or has low order (RFC 9180, 7.1.4). */
export function seal(receiver: Uint8Array, info: Uint8Array, plain: Uint8Array, aad = EMPTY): Buffer | null {
  const ephemeral = newAgreementKey();
  const dh = agree(ephemeral, receiver);
  if (dh === null) return null;
  const enc = ephemeral.publicKey;
  const { key, nonce } = keySchedule(sharedSecret(dh, enc, receiver), info);
  const cipher = createCipheriv(CIPHER, key, nonce).setAAD(aad);
  return Buffer.concat([enc, cipher.update(plain), cipher.final(), cipher.getAuthTag()]);
}

/** Decrypts the result of `seal`. Returns null if it is malformed or altered, or was sealed with another key, `info` or `aad`. */
export function open(own: AgreementKey, info: Uint8Array, sealed: Uint8Array, aad = EMPTY): Buffer | null {
  if (sealed.length < ENC_BYTES + TAG_BYTES) return null;
  const enc = sealed.subarray(0, ENC_BYTES);
  const dh = agree(own, enc);
  if (dh === null) return null;
  const { key, nonce } = keySchedule(sharedSecret(dh, enc, own.publicKey), info);
  const decipher = createDecipheriv(CIPHER, key, nonce, { authTagLength: TAG_BYTES });
  decipher.setAAD(aad).setAuthTag(sealed.subarray(-TAG_BYTES));
  const plain = decipher.update(sealed.subarray(ENC_BYTES, -TAG_BYTES));
  try {
    decipher.final();
    return plain;
  } catch {
    // The only possible error is a tag mismatch.
    return null;
  }
}

/** `ExtractAndExpand` of DHKEM (RFC 9180, 4.1). */
function sharedSecret(dh: Uint8Array, enc: Uint8Array, receiver: Uint8Array): Buffer {
  const prk = labeledExtract(KEM_SUITE, EMPTY, "eae_prk", dh);
  return labeledExpand(KEM_SUITE, prk, "shared_secret", Buffer.concat([enc, receiver]), SECRET_BYTES);
}

/** RFC 9180, 5.1, without a pre-shared key. The only message has sequence number 0, so its nonce is the base nonce (5.2). */
function keySchedule(shared: Uint8Array, info: Uint8Array): { readonly key: Buffer; readonly nonce: Buffer } {
  const context = Buffer.concat([
    MODE_BASE,
    labeledExtract(HPKE_SUITE, EMPTY, "psk_id_hash", EMPTY),
    labeledExtract(HPKE_SUITE, EMPTY, "info_hash", info),
  ]);
  const secret = labeledExtract(HPKE_SUITE, shared, "secret", EMPTY);
  return {
    key: labeledExpand(HPKE_SUITE, secret, "key", context, KEY_BYTES),
    nonce: labeledExpand(HPKE_SUITE, secret, "base_nonce", context, NONCE_BYTES),
  };
}

/** RFC 9180, 4. Node's `hkdf` cannot extract without expanding, so both steps use HMAC, as RFC 5869 defines them. */
function labeledExtract(suite: Uint8Array, salt: Uint8Array, label: string, ikm: Uint8Array): Buffer {
  return hmac(salt, ["HPKE-v1", suite, label, ikm]);
}

/** Computes only the first block of HKDF-Expand, so `bytes` must be at most 32. */
function labeledExpand(
  suite: Uint8Array,
  prk: Uint8Array,
  label: string,
  info: Uint8Array,
  bytes: number,
): Buffer {
  return hmac(prk, [uint16(bytes), "HPKE-v1", suite, label, info, Buffer.of(1)]).subarray(0, bytes);
}

function hmac(key: Uint8Array, parts: readonly (string | Uint8Array)[]): Buffer {
  const mac = createHmac("sha256", key);
  for (const part of parts) mac.update(part);
  return mac.digest();
}

function uint16(value: number): Buffer {
  return Buffer.of(value >> 8, value & 0xff);
}
