import { hash, type KeyObject } from "node:crypto";
import { decrypt, deriveKey } from "../../../platform/crypto/cluster-key.ts";
import { agree, agreementKeyOf } from "../../../platform/crypto/x25519.ts";

/**
 * Reads what commit 53a7e0c1 has encrypted for an Ed25519 key: `[ephemeral public key (32), nonce (12), ciphertext, tag (16)]`. Only the
 * desk knows this format, and only to convert it to HPKE.
 */

const KEY_BYTES = 32;
/** The nonce is a counter, and each key has encrypted one message. */
const FIRST_NONCE = Buffer.from("000000000000000000000001", "hex");

/** Needs no key. An HPKE message has these 96 bits only by chance. */
export function isOldEncryption(packet: Buffer): boolean {
  return packet.subarray(KEY_BYTES, KEY_BYTES + FIRST_NONCE.length).equals(FIRST_NONCE);
}

/** Returns null if the packet was encrypted for another identity or purpose. */
export function decryptOld(identity: KeyObject, purpose: readonly string[], packet: Buffer): Buffer | null {
  const seed = identity.export({ type: "pkcs8", format: "der" }).subarray(-KEY_BYTES);
  // RFC 8032, 5.1.5.
  const own = agreementKeyOf(hash("sha512", seed, "buffer").subarray(0, KEY_BYTES));
  const ephemeral = packet.subarray(0, KEY_BYTES);
  const shared = agree(own, ephemeral);
  return shared && decrypt(deriveKey(shared, [ephemeral, own.publicKey], purpose), KEY_BYTES, packet);
}
