import type { KeyObject } from "node:crypto";
import { ed25519 } from "@noble/curves/ed25519.js";
import { TrivetError, unlessInvalid } from "../trivet-error.ts";
import type { ClusterKey } from "./cluster-key.ts";
import { open, seal } from "./hpke.ts";
import { type AgreementKey, agreementKeyOf } from "./x25519.ts";

/**
 * Encrypts for the owner of an Ed25519 key, with HPKE. The key is converted to X25519 (RFC 7748, 4.1), so that nodes, sites and people
 * need not publish a second key.
 */

/** Every use of this encryption. A message can be decrypted only for the purpose that it was encrypted for. */
export type Purpose =
  | readonly ["wrapped key", clusterId: string, number: number]
  | readonly ["sealed value" | "sealing keys" | "data" | "receipt", fleet: string, site: string]
  | readonly ["app value" | "evidence", fleet: string, app: string]
  | readonly ["broker password"];

const SEED_BYTES = 32;

/**
 * Encrypts `plain` for a raw Ed25519 public key, which adds 48 bytes. The result does not authenticate the sender, so the caller must do that
 * separately. Throws `refused` if the key is not a point on the curve, or has low order, which would let anyone decrypt.
 */
export function encryptFor(receiver: Uint8Array, purpose: Purpose, plain: Uint8Array): Buffer {
  const publicKey = convertPublicKey(receiver);
  const sealed = publicKey && seal(publicKey, infoOf(purpose), plain);
  if (sealed !== null) return sealed;
  throw new TrivetError(
    "refused",
    "Cannot encrypt for the receiver, because its Ed25519 public key is invalid or weak. Replace that key with a new one.",
  );
}

/** Decrypts the result of `encryptFor`. Returns null if it is malformed or altered, or was encrypted for another identity or purpose. */
export function decryptWith(identity: KeyObject, purpose: Purpose, encrypted: Uint8Array): Buffer | null {
  return open(convertPrivateKey(identity), infoOf(purpose), encrypted);
}

/** Encrypts a cluster key for one node, bound to the cluster id and key number. Returns null if the receiver's public key is invalid. */
export function wrapKey(key: ClusterKey, clusterId: string, receiver: Uint8Array): Buffer | null {
  return unlessInvalid(() => encryptFor(receiver, ["wrapped key", clusterId, key.number], key.secret));
}

/** Returns null if the key was wrapped for another identity, cluster or key number. */
export function unwrapKey(
  wrapped: Uint8Array,
  { clusterId, number }: { readonly clusterId: string; readonly number: number },
  identity: KeyObject,
): ClusterKey | null {
  const secret = decryptWith(identity, ["wrapped key", clusterId, number], wrapped);
  return secret && { number, secret };
}

/** HPKE's `info` is a JSON array, so that no two purposes have the same bytes, whatever their names contain. */
function infoOf(purpose: Purpose): Buffer {
  return Buffer.from(JSON.stringify(["trivet/1", ...purpose]));
}

/** Returns null if the bytes are not the canonical encoding of a point (RFC 8032, 5.1.3), or if the point has low order. */
function convertPublicKey(publicKey: Uint8Array): Uint8Array | null {
  try {
    return ed25519.Point.fromBytes(publicKey).isSmallOrder() ? null : ed25519.utils.toMontgomery(publicKey);
  } catch {
    // The library reports an invalid point only by throwing.
    return null;
  }
}

/** Caches converted private keys. Converting takes several times as long as using a key, and one key may decrypt thousands of packets. */
const converted = new WeakMap<KeyObject, AgreementKey>();

function convertPrivateKey(identity: KeyObject): AgreementKey {
  const known = converted.get(identity);
  if (known !== undefined) return known;
  const seed = identity.export({ type: "pkcs8", format: "der" }).subarray(-SEED_BYTES);
  const key = agreementKeyOf(ed25519.utils.toMontgomerySecret(seed));
  converted.set(identity, key);
  return key;
}
