import type { KeyObject } from "node:crypto";
import { type ClusterKey, type KeyRing, keyIdOf } from "../../bus/seal/seal.ts";
import { lenientObject, uint } from "../../platform/codec.ts";
import { type Directory, systemErrorCode } from "../../platform/files/directory.ts";
import { nodeIdOfKey, publicKeyOf } from "../../platform/identity-key.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import { type KeptKeys, keysAtStart, type RecordPlace, readKeptKeys, writeKeptKeys } from "./kept-keys.ts";
import type { KeyRecord, RecordedKey } from "./key-record.ts";
import { unwrapKey } from "./wrapped-key.ts";

/** The state of a node's keys, as announced in its presence. */
export interface KeyReport {
  /** The number of the node's newest key. */
  readonly newest: number;
  /** The number of the key that the node encrypts with. */
  readonly inUse: number;
}

/** The default for a node that reports no keys is 0 in both fields. */
export const KEY_REPORT = lenientObject<KeyReport>({ newest: uint, inUse: uint }, { newest: 0, inUse: 0 });

/**
 * This node's cluster keys, which are stored on disk. If the disk is full, the node uses new keys without storing them. After a restart it
 * then needs a few seconds to fetch them from other nodes.
 */
export class ClusterKeys {
  readonly identity: KeyObject;
  readonly nodeId: string;
  readonly #directory: Directory;
  #kept: KeptKeys;
  #isWritten = true;

  /**
   * Loads the keys, or returns null if this node has none yet. If the stored keys are corrupt, the node starts over from the key file or
   * the join token. Rejects with `keys-unreadable` if it has neither, or with a disk error.
   */
  static async open(options: {
    readonly directory: Directory;
    readonly identity: KeyObject;
    /** The key from the key file, or null if there is no file. */
    readonly fileKey: Uint8Array | null;
    readonly hasToken?: boolean;
  }): Promise<ClusterKeys | null> {
    const { directory, identity, fileKey, hasToken = false } = options;
    const found = await readKeptKeys(directory).catch((error: unknown) => {
      if (isTrivetError(error, "keys-unreadable") && (fileKey !== null || hasToken)) return null;
      throw error;
    });
    const kept = keysAtStart(found, fileKey);
    if (kept === null) return null;
    await writeKeptKeys(directory, kept);
    return new ClusterKeys(directory, identity, kept);
  }

  /** Stores the keys that a cluster has granted to this joining node. They replace the keys in `before`. */
  static async begin(
    directory: Directory,
    identity: KeyObject,
    grant: { readonly ring: KeyRing; readonly place: RecordPlace },
    trusted: readonly string[],
    before: ClusterKeys | null,
  ): Promise<ClusterKeys> {
    const { ring, place: granted } = grant;
    // Keep the digest, so that the old key file is not mistaken for a new key from the operator.
    const fileDigest = before === null ? null : before.#kept.fileDigest;
    const kept = { ring, trusted, origin: "grant", fileDigest, record: null, granted } as const;
    await writeKeptKeys(directory, kept);
    return new ClusterKeys(directory, identity, kept);
  }

  private constructor(directory: Directory, identity: KeyObject, kept: KeptKeys) {
    this.#directory = directory;
    this.identity = identity;
    this.nodeId = nodeIdOfKey(publicKeyOf(identity));
    this.#kept = kept;
  }

  get ring(): KeyRing {
    return this.#kept.ring;
  }

  get origin(): KeptKeys["origin"] {
    return this.#kept.origin;
  }

  /** See `KeptKeys`. */
  get record(): RecordPlace | null {
    return this.#kept.record;
  }

  /** The id of the cluster that admitted this node by join token. Null once the node has read that cluster's key record. */
  get host(): string | null {
    return this.#kept.record === null ? (this.#kept.granted?.clusterId ?? null) : null;
  }

  /** False while the keys on disk are out of date. */
  get isWritten(): boolean {
    return this.#isWritten;
  }

  get trusted(): readonly string[] {
    return this.#kept.trusted;
  }

  get report(): KeyReport {
    const { keys, inUse } = this.ring;
    return { newest: Math.max(...keys.map(({ number }) => number)), inUse };
  }

  /**
   * Adopts the keys in the cluster's record, and returns true if the key ring changed. The record is ignored if it is stale, if a key from
   * the operator overrides it, or if this node cannot unwrap the key in use.
   */
  async follow(record: KeyRecord, place: RecordPlace): Promise<boolean> {
    const { record: known, granted, origin, ring: before, trusted: trustedBefore } = this.#kept;
    if (isBefore(place, known) || isBefore(place, granted)) return false;
    const isKnown = record.keys.some((each) => isSame(each, before));
    if (origin === "operator" && !isKnown) return false;
    const ring = this.#ringOf(record);
    if (ring === null) return false;
    const trusted = [...record.nodes.keys()];
    const kept = { ...this.#kept, ring, trusted, origin: "record", record: place, granted: null } as const;
    const isNews =
      origin !== "record" ||
      trusted.join() !== trustedBefore.join() ||
      textOf(ring) !== textOf(before) ||
      known?.clusterId !== place.clusterId;
    // Skip the write if the change affects only other nodes. The record is read again after a restart.
    if (isNews || !this.#isWritten) await this.#write(kept);
    this.#kept = kept;
    return textOf(ring) !== textOf(before);
  }

  /** Adopts keys granted by a trusted node. They apply until this node reads the cluster's record. */
  async accept(ring: KeyRing, granted: RecordPlace): Promise<void> {
    const kept = { ...this.#kept, ring, origin: "grant", granted } as const;
    await this.#write(kept);
    this.#kept = kept;
  }

  async #write(kept: KeptKeys): Promise<void> {
    try {
      await writeKeptKeys(this.#directory, kept);
      this.#isWritten = true;
    } catch (error) {
      if (systemErrorCode(error) === undefined) throw error;
      this.#isWritten = false;
    }
  }

  /** Returns null if this node cannot obtain the key in use. */
  #ringOf({ clusterId, keys: recorded, inUse, shutOut }: KeyRecord): KeyRing | null {
    const keys = recorded.flatMap((each) => this.#keyOf(each, clusterId) ?? []);
    return keys.some(({ number }) => number === inUse) ? { keys, inUse, shutOut } : null;
  }

  #keyOf({ number, id, wrapped }: RecordedKey, clusterId: string): ClusterKey | null {
    const known = this.ring.keys.find(({ secret }) => idOf(secret) === id);
    if (known !== undefined) return { number, secret: known.secret };
    const own = wrapped.get(this.nodeId);
    const key = own === undefined ? null : unwrapKey(own, { clusterId, number }, this.identity);
    return key !== null && idOf(key.secret) === id ? key : null;
  }
}

/** Computes `RecordedKey.id`. */
export function idOf(secret: Uint8Array): string {
  return keyIdOf(secret).toString("hex");
}

function isBefore(one: RecordPlace, other: RecordPlace | null): boolean {
  return other?.clusterId === one.clusterId && one.revision < other.revision;
}

function isSame({ id }: RecordedKey, { keys, inUse }: KeyRing): boolean {
  return keys.some(({ number, secret }) => number === inUse && idOf(secret) === id);
}

function textOf({ keys, inUse, shutOut }: KeyRing): string {
  return JSON.stringify([keys.map(({ number, secret }) => [number, idOf(secret)]), inUse, shutOut]);
}
