import { createCipheriv, createDecipheriv, createSecretKey, type KeyObject } from "node:crypto";
import { derive } from "../../platform/identity-key.ts";
import { invariant } from "../../platform/invariant.ts";

const CIPHER = "aes-256-gcm";
const KEY_BYTES = 32;
const NONCE_BYTES = 12;
/** The size of the counter at the end of the nonce. The bytes before it are zero. */
const NUMBER_BYTES = 6;
const TAG_BYTES = 16;

/**
 * The only place that encrypts. Reusing a nonce with the same key would reveal both plaintexts and allow forgery (NIST SP 800-38D, 8). Two
 * rules prevent that:
 * - Each sealer's owner generates a fresh `AgreementKey`, and derives all encryption keys from it. No other process has those keys, even
 *   after a restart, a cloned data directory, a clock change or a restored backup.
 * - The nonce is a counter over all packets that the sealer encrypts, regardless of the key.
 *
 * These keys therefore must not come from the `Random` port, which can repeat a run. The one exception to the guarantee is a virtual
 * machine that is rolled back together with its memory, because its counter then repeats.
 */
export class Sealer {
  #number = 0;

  /** Returns `[header, nonce, ciphertext, tag]`. `key` must be derived from everything in the header. */
  seal(key: KeyObject, header: Uint8Array, plain: Uint8Array): Buffer {
    const number = ++this.#number;
    invariant(number < 2 ** (8 * NUMBER_BYTES), "no number is left to seal with");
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
export function openSealed(key: KeyObject, headerBytes: number, packet: Buffer): Buffer | null {
  const start = headerBytes + NONCE_BYTES;
  const end = packet.length - TAG_BYTES;
  if (end < start) return null;
  // Require the full tag length, because a shorter tag would be easier to guess.
  const decipher = createDecipheriv(CIPHER, key, packet.subarray(headerBytes, start), {
    authTagLength: TAG_BYTES,
  });
  decipher.setAuthTag(packet.subarray(end));
  const plain = decipher.update(packet.subarray(start, end));
  // Capturing a stack trace takes several times as long as decrypting, and anyone can send packets that fail.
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

/** Like `derive`, but returns a key for `Sealer.seal` and `openSealed`. */
export function deriveKey(
  secret: Uint8Array,
  salts: readonly Uint8Array[],
  purpose: readonly string[],
): KeyObject {
  return createSecretKey(derive(secret, salts, purpose, KEY_BYTES));
}

export const CHANNEL_ID_BYTES = 8;

/** One end of a channel: a process of a node. */
interface ChannelEnd {
  readonly nodeId: string;
  /** The public half of the process's `AgreementKey`, which is unique to that process. */
  readonly process: Uint8Array;
}

/** A one-way channel for datagrams from one process to another, under one cluster key. */
export interface Channel {
  /** An 8-byte ID that identifies the channel to its receiver, and reveals nothing to others. */
  readonly id: Buffer;
  readonly key: KeyObject;
}

/**
 * Derives a channel from the secret that only the two processes share. No other member can send on it. Recorded traffic cannot be replayed
 * once either process has ended, or decrypted by someone who later obtains the cluster key.
 */
export function channelBetween(
  from: ChannelEnd,
  to: ChannelEnd,
  secrets: { readonly cluster: string; readonly clusterKey: Uint8Array; readonly shared: Uint8Array },
): Channel {
  const { cluster, clusterKey, shared } = secrets;
  const secret = Buffer.concat([clusterKey, shared]);
  const purpose = ["datagram", cluster, from.nodeId, to.nodeId];
  const derived = derive(secret, [from.process, to.process], purpose, CHANNEL_ID_BYTES + KEY_BYTES);
  return {
    id: derived.subarray(0, CHANNEL_ID_BYTES),
    key: createSecretKey(derived.subarray(CHANNEL_ID_BYTES)),
  };
}
