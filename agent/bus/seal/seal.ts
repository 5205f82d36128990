import {
  createPrivateKey,
  createPublicKey,
  diffieHellman,
  generateKeyPairSync,
  type KeyObject,
} from "node:crypto";
import type { Clock } from "../../platform/clock.ts";
import { derive } from "../../platform/identity-key.ts";
import type { Logger } from "../../platform/logger.ts";
import type { BusCounters } from "../bus-counters.ts";

/**
 * The reason why a packet could not be decrypted:
 *
 * - `unsealed`: the sender has no cluster key (it uses `KEYLESS_RING`), and this node has one;
 * - `sealed`: the sender has a cluster key, and this node has none;
 * - `unopened`: the packet uses another cluster key, or is corrupt or forged;
 * - `misdirected`: the packet is for a channel that this process does not have, for example one of this node's previous process;
 * - `malformed`: the bytes are not a packet.
 */
export const SEAL_FAULTS = ["unsealed", "sealed", "unopened", "misdirected", "malformed"] as const;
export type SealFault = (typeof SEAL_FAULTS)[number];

export interface OpenedDatagram {
  readonly plain: Buffer;
  /** The sender's node ID, as the channel proves it. */
  readonly from: string;
}

/**
 * The node at the other end of the connection that carries a packet, as its certificate proves. Null without TLS, and if a broker stands
 * between the connection and this process.
 */
export type TlsPeer = string | null;

/** The first byte of each kind of packet. */
export const SEALED_DATAGRAM = 1;
export const SEALED_PRESENCE = 2;
export const SIGNED_WILL = 3;
/** 4 and 5 are `UNAUTHENTICATED_REQUEST` and `UNAUTHENTICATED_RESPONSE`. */
export const DIRECT_DATAGRAM = 6;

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
  readonly shutOut: readonly string[];
}

export function ringOf(secret: Uint8Array): KeyRing {
  return { keys: [{ number: 1, secret }], inUse: 1, shutOut: [] };
}

/**
 * The keys of an agent that has no cluster key. This key is public, so it protects nothing, and the settings confine such an agent to
 * loopback. It lets all agents use one protocol. A node with a cluster key never accepts it.
 */
export const KEYLESS_RING = ringOf(Buffer.alloc(CLUSTER_KEY_BYTES, "no cluster key "));

/** Returns a 16-byte ID that identifies a key without revealing anything about it. */
export function keyIdOf(secret: Uint8Array): Buffer {
  return derive(secret, [], ["key id"], ID_BYTES);
}

/** The DER prefixes of raw 32-byte X25519 keys (RFC 7748), which two processes use to agree on a shared secret. */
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
  const key = Buffer.concat([SPKI_HEAD, other]);
  try {
    const publicKey = createPublicKey({ key, type: "spki", format: "der" });
    return diffieHellman({ privateKey: own.privateKey, publicKey });
  } catch {
    // OpenSSL rejects an all-zero secret, and reports that only by throwing (RFC 7748, 6.1).
    return null;
  }
}

function withPublicKey(privateKey: KeyObject): AgreementKey {
  const spki = createPublicKey(privateKey).export({ type: "spki", format: "der" });
  return { privateKey, publicKey: spki.subarray(SPKI_HEAD.length) };
}

const LOG_INTERVAL_MS = 60_000;

const COUNTERS = {
  unsealed: "droppedUnsealed",
  sealed: "droppedSealed",
  unopened: "droppedUnopened",
  misdirected: "droppedMisdirected",
  malformed: "droppedMalformed",
} as const satisfies Readonly<Record<SealFault, keyof BusCounters>>;

/** Advice for the operator; null if no action is needed. */
const ADVICE: Readonly<Record<SealFault, string | null>> = {
  unsealed:
    "Ignoring an agent that uses this cluster's name but has no cluster key. Start it with this cluster's key (--key), or stop it.",
  sealed:
    "This node has no cluster key, but other nodes with the same cluster name do. Start this node with their key (--key).",
  unopened:
    "Cannot decrypt a message: it is forged or uses another cluster key. To join, a node needs a join token or the current key (trivet key show, then --key).",
  // This is normal after a restart, until the others see the new process.
  misdirected: null,
  malformed: null,
};

/** Counts decryption failures by reason, and logs advice at most once a minute for each. */
export class SealFaults {
  readonly #counters: BusCounters;
  readonly #clock: Clock;
  readonly #logger: Logger;
  readonly #loggedMs = new Map<SealFault, number>();

  constructor(options: {
    readonly counters: BusCounters;
    readonly clock: Clock;
    readonly logger: Logger;
  }) {
    this.#counters = options.counters;
    this.#clock = options.clock;
    this.#logger = options.logger;
  }

  /** `from` is the claimed sender, or null if it is unknown. */
  note(fault: SealFault, from: string | null): void {
    this.#counters[COUNTERS[fault]] += 1;
    const advice = ADVICE[fault];
    const nowMs = this.#clock.nowMs();
    const loggedMs = this.#loggedMs.get(fault) ?? Number.NEGATIVE_INFINITY;
    if (advice === null || nowMs - loggedMs < LOG_INTERVAL_MS) return;
    this.#loggedMs.set(fault, nowMs);
    this.#logger.log("warn", advice, from === null ? {} : { from });
  }
}
