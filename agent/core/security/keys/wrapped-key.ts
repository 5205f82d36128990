import { createHash, type KeyObject } from "node:crypto";
import {
  type AgreementKey,
  agree,
  agreementKeyOf,
  newAgreementKey,
} from "../../../platform/crypto/x25519.ts";
import { type ClusterKey, decrypt, deriveKey, Encryptor } from "../../bus/encryption/keys.ts";

/** The length of both public and private keys. */
const KEY_BYTES = 32;

/**
 * Encrypts `plain` for the owner of an Ed25519 public key: `[ephemeral public key (32), nonce (12), ciphertext, tag (16)]`. The result is
 * bound to the receiver and to `purpose`. It does not authenticate the sender, so the caller must do that separately.
 *
 * Returns null if the receiver's public key is invalid.
 */
export function encryptFor(
  receiver: Uint8Array,
  purpose: readonly string[],
  plain: Uint8Array,
): Buffer | null {
  const once = newAgreementKey();
  const to = agreementKeyOfPublic(receiver);
  const shared = agree(once, to);
  if (shared === null) return null;
  return new Encryptor().encrypt(deriveKey(shared, [once.publicKey, to], purpose), once.publicKey, plain);
}

/** Caches converted private keys. Converting takes over ten times as long as using a key, and one key may decrypt thousands of packets. */
const converted = new WeakMap<KeyObject, AgreementKey>();

/** Decrypts the result of `encryptFor`. Returns null if it was encrypted for another identity or purpose. */
export function decryptWith(
  identity: KeyObject,
  purpose: readonly string[],
  encrypted: Uint8Array,
): Buffer | null {
  const packet = Buffer.from(encrypted);
  const once = packet.subarray(0, KEY_BYTES);
  const own = converted.get(identity) ?? agreementKeyOfIdentity(identity);
  converted.set(identity, own);
  const shared = agree(own, once);
  return shared && decrypt(deriveKey(shared, [once, own.publicKey], purpose), KEY_BYTES, packet);
}

/** Encrypts a cluster key for one node, bound to the cluster id and key number. Returns null if the receiver's public key is invalid. */
export function wrapKey(key: ClusterKey, clusterId: string, receiver: Uint8Array): Buffer | null {
  return encryptFor(receiver, encryptionPurpose(clusterId, key.number), key.secret);
}

/** Returns null if the key was wrapped for another identity, cluster or key number. */
export function unwrapKey(
  wrapped: Uint8Array,
  { clusterId, number }: { readonly clusterId: string; readonly number: number },
  identity: KeyObject,
): ClusterKey | null {
  const secret = decryptWith(identity, encryptionPurpose(clusterId, number), wrapped);
  return secret && { number, secret };
}

function encryptionPurpose(clusterId: string, number: number): readonly string[] {
  return ["wrapped key", clusterId, String(number)];
}

/**
 * The field prime of Curve25519. An Ed25519 key can be converted to an X25519 key (RFC 7748, 4.1), so a node's identity key also serves for
 * encryption, and nodes need not publish a second key.
 */
const P = 2n ** 255n - 19n;

/** Converts an Ed25519 private key to X25519. */
function agreementKeyOfIdentity(identity: KeyObject): AgreementKey {
  const seed = identity.export({ type: "pkcs8", format: "der" }).subarray(-KEY_BYTES);
  // RFC 8032, 5.1.5.
  return agreementKeyOf(createHash("sha512").update(seed).digest().subarray(0, KEY_BYTES));
}

/** Converts an Ed25519 public key to X25519: u = (1 + y) / (1 - y). */
function agreementKeyOfPublic(publicKey: Uint8Array): Buffer {
  const bigEndian = Buffer.from(publicKey).reverse();
  const y = BigInt(`0x${bigEndian.toString("hex")}`) % 2n ** 255n;
  const u = modulo((1n + y) * power(1n - y, P - 2n));
  return Buffer.from(u.toString(16).padStart(2 * KEY_BYTES, "0"), "hex").reverse();
}

function power(base: bigint, exponent: bigint): bigint {
  let result = 1n;
  let square = modulo(base);
  for (let rest = exponent; rest > 0n; rest >>= 1n) {
    if ((rest & 1n) === 1n) result = modulo(result * square);
    square = modulo(square * square);
  }
  return result;
}

function modulo(value: bigint): bigint {
  return ((value % P) + P) % P;
}
