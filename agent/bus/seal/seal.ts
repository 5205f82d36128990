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
import { isPlainPresence, PRESENCE, type PresenceMessage } from "../presence.ts";

/**
 * Why something that arrived was not opened:
 *
 * - `unsealed`: whoever said it has no cluster key, and we have one;
 * - `sealed`: the other way round;
 * - `unopened`: sealed with another key, damaged on the way, or forged;
 * - `misdirected`: between two processes that do not both know each other, such as one of this node before the last start;
 * - `malformed`: none of all that.
 */
export const SEAL_FAULTS = ["unsealed", "sealed", "unopened", "misdirected", "malformed"] as const;
export type SealFault = (typeof SEAL_FAULTS)[number];

export interface OpenedDatagram {
  readonly plain: Buffer;
  /** Who sealed it; null where nothing tells it but what is inside. */
  readonly from: string | null;
}

/**
 * The node at the other end of the connection that carries a packet, as its certificate proves. Null without TLS, and if a broker stands
 * between the connection and this process.
 */
export type TlsPeer = string | null;

/** How what goes over the brokers is kept from them: `ClusterSeal` with a cluster key, `NoSeal` without one. */
export interface Seal {
  /** For the present process of the node `to`; null while its presence was not heard. `tlsPeer`: see `TlsPeer`. */
  sealDatagram(to: string, plain: Buffer, tlsPeer?: TlsPeer): Buffer | null;
  openDatagram(packet: Buffer, tlsPeer?: TlsPeer): OpenedDatagram | SealFault;
  /** For everybody, also for those who come later. */
  sealPresence(message: PresenceMessage): Buffer;
  /** What is said of the node `nodeId`, and by it. */
  openPresence(nodeId: string, packet: Buffer): PresenceMessage | SealFault;
  /** Null while the presence of the node was not heard, and where nobody proves who he is. */
  publicKeyOf(nodeId: string): Uint8Array | null;
  /** From now on these cluster keys are good. */
  setRing(ring: KeyRing): void;
  /** Number of the cluster key that seals; 0 where nothing is sealed. */
  readonly inUse: number;
}

/** The first byte of all that is sealed or signed. Plain datagrams and presence begin with others. */
export const SEALED_DATAGRAM = 1;
export const SEALED_PRESENCE = 2;
export const SIGNED_WILL = 3;
/** 4 and 5 are those of `OpenQuestion`. */
export const DIRECT_DATAGRAM = 6;

/** The last word of a node, also where it cannot be opened, or needs not to be. */
export function isWill(payload: Buffer): boolean {
  return (
    payload[0] === SIGNED_WILL || (isPlainPresence(payload) && PRESENCE.tryDecode(payload)?.up === false)
  );
}

/** All is said openly: for agents that hear each other on one machine only. */
export class NoSeal implements Seal {
  readonly inUse = 0;

  sealDatagram(_to: string, plain: Buffer): Buffer {
    return plain;
  }

  openDatagram(packet: Buffer): OpenedDatagram | SealFault {
    return packet[0] === SEALED_DATAGRAM ? "sealed" : { plain: packet, from: null };
  }

  sealPresence(message: PresenceMessage): Buffer {
    return PRESENCE.encode(message);
  }

  openPresence(_nodeId: string, packet: Buffer): PresenceMessage | SealFault {
    if (packet[0] === SEALED_PRESENCE || packet[0] === SIGNED_WILL) return "sealed";
    return PRESENCE.tryDecode(packet) ?? "malformed";
  }

  publicKeyOf(): null {
    return null;
  }

  setRing(): void {
    // There is nothing to seal with.
  }
}

export const CLUSTER_KEY_BYTES = 32;
const ID_BYTES = 16;

/** A secret that the nodes of a cluster share, and nobody else. */
export interface ClusterKey {
  /** Grows with each that takes the place of another. */
  readonly number: number;
  /** 32 random bytes. */
  readonly secret: Uint8Array;
}

/** The cluster keys that are good now: while one takes the place of another, both are. */
export interface KeyRing {
  /** What was sealed with any of them is opened. */
  readonly keys: readonly ClusterKey[];
  /** Number of the one that seals; it is among them. */
  readonly inUse: number;
  /** Node ids that are not heard, whatever they know. */
  readonly shutOut: readonly string[];
}

export function ringOf(secret: Uint8Array): KeyRing {
  return { keys: [{ number: 1, secret }], inUse: 1, shutOut: [] };
}

/** Tells a key from others, and nothing about it: 16 bytes. */
export function keyIdOf(secret: Uint8Array): Buffer {
  return derive(secret, [], ["key id"], ID_BYTES);
}

/** X25519 (RFC 7748): two that know each other's public keys, 32 bytes each, have a secret that nobody else can know. */
const SPKI_HEAD = Buffer.from("302a300506032b656e032100", "hex");
const PKCS8_HEAD = Buffer.from("302e020100300506032b656e04220420", "hex");

export interface AgreementKey {
  readonly privateKey: KeyObject;
  readonly publicKey: Buffer;
}

/** Drawn by the operating system, and in memory only. */
export function newAgreementKey(): AgreementKey {
  return withPublicKey(generateKeyPairSync("x25519").privateKey);
}

export function agreementKeyOf(scalar: Uint8Array): AgreementKey {
  const key = Buffer.concat([PKCS8_HEAD, scalar]);
  return withPublicKey(createPrivateKey({ key, type: "pkcs8", format: "der" }));
}

/** What both have in common; null for bytes that are no key, or one of the few with which the secret would be known to all. */
export function agree(own: AgreementKey, other: Uint8Array): Buffer | null {
  if (other.length !== own.publicKey.length) return null;
  const key = Buffer.concat([SPKI_HEAD, other]);
  try {
    const publicKey = createPublicKey({ key, type: "spki", format: "der" });
    return diffieHellman({ privateKey: own.privateKey, publicKey });
  } catch {
    // OpenSSL refuses a secret of zeros, and says so in no other way (RFC 7748, 6.1).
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

/** What a person can do about it; null where there is nothing to do. */
const ADVICE: Readonly<Record<SealFault, string | null>> = {
  unsealed:
    "Ignoring an agent that uses this cluster's name but has no cluster key. Start it with this cluster's key (--key), or stop it.",
  sealed:
    "This node has no cluster key, but other nodes with the same cluster name do. Start this node with their key (--key).",
  unopened:
    "Cannot decrypt a message: it is forged or uses another cluster key. To join, a node needs a join token or the current key (trivet key show, then --key).",
  // After a start, the others need a moment to notice.
  misdirected: null,
  malformed: null,
};

/** Counts what was not opened, by reason, and says what to do: once a minute at most, whatever comes. */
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

  /** `from`: who is said to have sent it; null if nothing says so. */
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
