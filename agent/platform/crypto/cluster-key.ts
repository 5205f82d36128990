import { createCipheriv, createDecipheriv, createSecretKey, type KeyObject } from "node:crypto";
import { invariant } from "../invariant.ts";
import { derive } from "./identity-key.ts";

export const CLUSTER_KEY_BYTES = 32;
const ID_BYTES = 16;

/** A secret that only the nodes of a cluster share. */
export interface ClusterKey {
  /** Increases with each key rotation. */
  readonly number: number;
  /** 32 random bytes. */
  readonly secret: Uint8Array;
}

/** The currently valid cluster keys. During a rotation, both the old and the new key are valid. */
export interface KeyRing {
  /** The keys accepted for decryption. */
  readonly keys: readonly ClusterKey[];
  /** The number of the key used for encryption. It must be in `keys`. */
  readonly inUse: number;
  /** The IDs of revoked nodes, which are ignored even if they have a valid key. */
  readonly revoked: readonly string[];
}

export function ringOf(secret: Uint8Array): KeyRing {
  return { keys: [{ number: 1, secret }], inUse: 1, revoked: [] };
}

/** Returns a 16-byte ID that identifies a key without revealing anything about it. */
export function keyIdOf(secret: Uint8Array): Buffer {
  return derive(secret, [], ["key id"], ID_BYTES);
}

const CIPHER = "aes-256-gcm";
export const CIPHER_KEY_BYTES = 32;
const NONCE_BYTES = 12;
/** The size of the counter at the end of the nonce. The bytes before it are zero. */
const NUMBER_BYTES = 6;
const TAG_BYTES = 16;

/**
 * Encrypts many packets with the same keys. Reusing a nonce with a key would reveal both plaintexts and allow forgery (NIST SP 800-38D, 8).
 * Two rules prevent that:
 * - Each encryptor's owner generates a fresh `AgreementKey`, and derives all encryption keys from it. So no other process encrypts with
 *   those keys, even if the agent restarts, the data directory is cloned, the clock changes or a backup is restored.
 * - The nonce is a counter over all packets that the encryptor encrypts, regardless of the key.
 *
 * An `AgreementKey` must therefore not come from the injected `Random`, whose output can be replayed. The two rules fail only if a virtual
 * machine is rolled back together with its memory, because the counter then repeats.
 */
export class Encryptor {
  #number = 0;

  /** Returns `[header, nonce, ciphertext, tag]`. `key` must be derived from everything in the header. */
  encrypt(key: KeyObject, header: Uint8Array, plain: Uint8Array): Buffer {
    const number = ++this.#number;
    invariant(number < 2 ** (8 * NUMBER_BYTES), "no number is left to encrypt with");
    const start = header.length + NONCE_BYTES;
    const end = start + plain.length;
    const packet = Buffer.allocUnsafe(end + TAG_BYTES);
    packet.set(header);
    packet.fill(0, header.length, start - NUMBER_BYTES);
    packet.writeUIntBE(number, start - NUMBER_BYTES, NUMBER_BYTES);
    const cipher = createCipheriv(CIPHER, key, packet.subarray(header.length, start));
    packet.set(cipher.update(plain), start);
    cipher.final();
    packet.set(cipher.getAuthTag(), end);
    return packet;
  }
}

/** Decrypts a packet whose header has `headerBytes` bytes. Returns null if authentication fails. */
export function decrypt(key: KeyObject, headerBytes: number, packet: Buffer): Buffer | null {
  const start = headerBytes + NONCE_BYTES;
  const end = packet.length - TAG_BYTES;
  if (end < start) return null;
  // Require the full tag length, because a shorter tag would be easier to guess.
  const decipher = createDecipheriv(CIPHER, key, packet.subarray(headerBytes, start), {
    authTagLength: TAG_BYTES,
  });
  decipher.setAuthTag(packet.subarray(end));
  const plain = decipher.update(packet.subarray(start, end));
  // Turn off stack traces, because anyone can make `final` throw, and capturing a trace takes several times as long as decrypting.
  const { stackTraceLimit } = Error;
  Error.stackTraceLimit = 0;
  try {
    decipher.final();
    return plain;
  } catch {
    // The only possible error is a tag mismatch.
    return null;
  } finally {
    Error.stackTraceLimit = stackTraceLimit;
  }
}

/** Like `derive`, but returns a key for `Encryptor.encrypt` and `decrypt`. */
export function deriveKey(
  secret: Uint8Array,
  salts: readonly Uint8Array[],
  purpose: readonly string[],
): KeyObject {
  return createSecretKey(derive(secret, salts, purpose, CIPHER_KEY_BYTES));
}
