import {
  createPrivateKey,
  createPublicKey,
  diffieHellman,
  generateKeyPairSync,
  type KeyObject,
} from "node:crypto";
import { importPublicKey } from "./identity-key.ts";

/** The prefixes that turn a raw 32-byte X25519 key (RFC 7748) into DER. Two processes use such keys to agree on a shared secret. */
const SPKI_HEAD = Buffer.from("302a300506032b656e032100", "hex");
const PKCS8_HEAD = Buffer.from("302e020100300506032b656e04220420", "hex");

export interface AgreementKey {
  readonly privateKey: KeyObject;
  readonly publicKey: Buffer;
}

/** Generates a key from the operating system's randomness. The key is never stored. */
export function newAgreementKey(): AgreementKey {
  return withPublicKey(generateKeyPairSync("x25519").privateKey);
}

export function agreementKeyOf(scalar: Uint8Array): AgreementKey {
  const key = Buffer.concat([PKCS8_HEAD, scalar]);
  return withPublicKey(createPrivateKey({ key, type: "pkcs8", format: "der" }));
}

/** Returns the shared secret. Returns null if `other` is not a valid key, or is a weak key that would make the secret predictable. */
export function agree(own: AgreementKey, other: Uint8Array): Buffer | null {
  if (other.length !== own.publicKey.length) return null;
  try {
    return diffieHellman({ privateKey: own.privateKey, publicKey: importPublicKey("X25519", other) });
  } catch {
    // OpenSSL rejects an all-zero secret, and reports that only by throwing (RFC 7748, 6.1).
    return null;
  }
}

function withPublicKey(privateKey: KeyObject): AgreementKey {
  const spki = createPublicKey(privateKey).export({ type: "spki", format: "der" });
  return { privateKey, publicKey: spki.subarray(SPKI_HEAD.length) };
}
