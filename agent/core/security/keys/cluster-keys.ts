import { createHash, type KeyObject } from "node:crypto";
import {
  CLUSTER_KEY_BYTES,
  type ClusterKey,
  type KeyRing,
  keyIdOf,
  ringOf,
} from "../../../platform/crypto/cluster-key.ts";
import { derive, nodeIdOfKey, publicKeyOf } from "../../../platform/crypto/identity-key.ts";
import { unwrapKey } from "../../../platform/crypto/wrapped-key.ts";
import {
  convert,
  lenientObject,
  list,
  literal,
  nullable,
  object,
  text,
  uint,
} from "../../../platform/encoding/codec.ts";
import { checksummedJson, readWithBackup, writeWithBackup } from "../../../platform/files/atomic-file.ts";
import { type Directory, systemErrorCode } from "../../../platform/files/directory.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import type { Bus } from "../../bus/bus.ts";
import type { KeyRecord, RecordedKey } from "./key-record.ts";

export const KEYS_FILE = "keys.json";

/**
 * The source of a node's cluster keys:
 *
 * - `file`: the key file that the node was started with;
 * - `operator`: a key file that the operator has since changed. Its key overrides the cluster's record until the record includes it;
 * - `record`: the replicated state;
 * - `grant`: another node, on request;
 * - `provisional`: this node itself, which has not been given a key. See `provisionalKey`.
 */
const ORIGINS = ["file", "operator", "record", "grant", "provisional"] as const;

/** Identifies a version of the key record: its cluster, and the revision of its object. */
export interface RecordVersion {
  readonly clusterId: string;
  readonly revision: number;
}

/** The keys that another node has sent on request. */
export interface Grant {
  readonly ring: KeyRing;
  /** The version of the key record that the keys come from. */
  readonly version: RecordVersion;
}

/** The cluster keys as a node stores them, so that it uses the right key after a restart. */
export interface StoredKeys {
  readonly ring: KeyRing;
  readonly origin: (typeof ORIGINS)[number];
  /** The hex SHA-256 of the key last read from the key file, so that an unchanged file is not applied twice. Null if there was no file. */
  readonly fileDigest: string | null;
  /** The version of the newest key record that this node has read from the replicated state; null if it has read none. */
  readonly record: RecordVersion | null;
  /** If another node granted the keys, the version of their key record. Reset to null once this node reads that version or a newer one. */
  readonly granted: RecordVersion | null;
  /** The ids of the cluster's nodes, according to the last key record. This node accepts grants of newer keys from these nodes. */
  readonly trusted: readonly string[];
}

const hex = convert<Uint8Array, string>(
  text,
  (bytes) => Buffer.from(bytes).toString("hex"),
  (digits) => Buffer.from(digits, "hex"),
);
const version = nullable(object<RecordVersion>({ clusterId: text, revision: uint }));

const STORED_KEYS = checksummedJson(
  1,
  object<StoredKeys>({
    ring: object<KeyRing>({
      keys: list(object({ number: uint, secret: hex })),
      inUse: uint,
      revoked: list(text),
    }),
    origin: literal(ORIGINS),
    fileDigest: nullable(text),
    record: version,
    granted: version,
    trusted: list(text),
  }),
);

/**
 * Returns the key that a node uses until it is given a cluster key. No other node has this key, so the node is alone, and the settings keep
 * it on loopback. The key is derived rather than stored, so there is nothing to revoke or migrate when a real key replaces it.
 */
export function provisionalKey(identity: KeyObject): Uint8Array {
  const secret = identity.export({ type: "pkcs8", format: "der" });
  return derive(secret, [], ["provisional cluster key"], CLUSTER_KEY_BYTES);
}

const NO_RECORD = { record: null, granted: null, trusted: [] } as const;

/** Combines the stored keys with the key file at startup. Null if there is no key at all. */
function keysAtStart(stored: StoredKeys | null, fileKey: Uint8Array | null): StoredKeys | null {
  if (fileKey === null) return stored;
  const fileDigest = createHash("sha256").update(fileKey).digest("hex");
  if (stored === null) return { ring: ringOf(fileKey), origin: "file", fileDigest, ...NO_RECORD };
  if (stored.fileDigest === fileDigest) return stored;
  // If the changed file holds a key that this node already has, keep the stored keys: the operator is not overriding them.
  const id = keyIdOf(fileKey);
  if (stored.ring.keys.some(({ secret }) => keyIdOf(secret).equals(id))) return { ...stored, fileDigest };
  const number = 1 + Math.max(...stored.ring.keys.map((key) => key.number));
  const ring = { keys: [{ number, secret: fileKey }], inUse: number, revoked: [] };
  return { ...stored, ring, origin: "operator", fileDigest, granted: null };
}

/** Returns null if no keys are stored. Rejects with `keys-unreadable` if both the file and its backup are corrupt. */
export function readStoredKeys(directory: Directory): Promise<StoredKeys | null> {
  return readWithBackup(directory, KEYS_FILE, (bytes) =>
    parseStoredKeys(bytes, `${directory.path}/${KEYS_FILE}`),
  );
}

/** The keys are durable when the promise resolves. */
async function writeStoredKeys(directory: Directory, stored: StoredKeys): Promise<void> {
  await writeWithBackup(directory, KEYS_FILE, STORED_KEYS.encode(stored));
}

/** Throws `keys-unreadable`. `path` is used only in the error message. */
export function parseStoredKeys(bytes: Uint8Array, path: string): StoredKeys {
  const stored = STORED_KEYS.tryDecode(bytes);
  if (stored !== null) return stored;
  throw new TrivetError(
    "keys-unreadable",
    `${path} and its backup are corrupt or from another version. Run \`trivet key show\` on another node, and start this node with that key (--key FILE).`,
  );
}

/** The state of a node's keys, as announced in its presence. */
export interface KeyReport {
  /** The number of the node's newest key. */
  readonly newest: number;
  /** The number of the key that the node encrypts with. */
  readonly inUse: number;
}

/** For a node that reports no keys, both fields are read as 0. */
export const KEY_REPORT = lenientObject<KeyReport>({ newest: uint, inUse: uint }, { newest: 0, inUse: 0 });

/** Returns the `KeyReport` from a peer's presence. Returns null for this node and for unreachable nodes. */
export function peerKeyReport(bus: Pick<Bus, "peers">, nodeId: string): KeyReport | null {
  const peer = bus.peers().get(nodeId);
  return peer?.up === true ? KEY_REPORT.read(peer.presence?.extra?.["keys"]) : null;
}

/**
 * This node's cluster keys, which are stored on disk. If the disk is full, the node uses new keys without storing them. After a restart it
 * then needs a few seconds to fetch them from other nodes.
 */
export class ClusterKeys {
  readonly identity: KeyObject;
  readonly nodeId: string;
  readonly #directory: Directory;
  #stored: StoredKeys;
  #isWritten = true;

  /**
   * Loads the keys, or returns a provisional key if this node has none yet. If the stored keys are corrupt, the node starts over from the
   * key file or the join token. If the node has neither, rejects with `keys-unreadable`. Can also reject with a disk error.
   */
  static async open(options: {
    readonly directory: Directory;
    readonly identity: KeyObject;
    /** The key from the key file, or null if there is no file. */
    readonly fileKey: Uint8Array | null;
    readonly hasToken?: boolean;
  }): Promise<ClusterKeys> {
    const { directory, identity, fileKey, hasToken = false } = options;
    const found = await readStoredKeys(directory).catch((error: unknown) => {
      if (isTrivetError(error, "keys-unreadable") && (fileKey !== null || hasToken)) return null;
      throw error;
    });
    const stored = keysAtStart(found, fileKey);
    if (stored === null) return ClusterKeys.provisional(directory, identity);
    await writeStoredKeys(directory, stored);
    return new ClusterKeys(directory, identity, stored);
  }

  /** Returns keys that consist of this node's `provisionalKey`. Writes nothing. */
  static provisional(directory: Directory, identity: KeyObject): ClusterKeys {
    const ring = ringOf(provisionalKey(identity));
    return new ClusterKeys(directory, identity, {
      ring,
      origin: "provisional",
      fileDigest: null,
      ...NO_RECORD,
    });
  }

  /** Stores the keys that a cluster has granted to this joining node. They replace the keys in `before`. */
  static async begin(
    directory: Directory,
    identity: KeyObject,
    grant: Grant,
    trusted: readonly string[],
    before: ClusterKeys,
  ): Promise<ClusterKeys> {
    const { ring, version: granted } = grant;
    // Keep the key file's hash, so that the next start does not mistake the unchanged file for a new key from the operator.
    const { fileDigest } = before.#stored;
    const stored = { ring, trusted, origin: "grant", fileDigest, record: null, granted } as const;
    await writeStoredKeys(directory, stored);
    return new ClusterKeys(directory, identity, stored);
  }

  private constructor(directory: Directory, identity: KeyObject, stored: StoredKeys) {
    this.#directory = directory;
    this.identity = identity;
    this.nodeId = nodeIdOfKey(publicKeyOf(identity));
    this.#stored = stored;
  }

  get ring(): KeyRing {
    return this.#stored.ring;
  }

  /** The `hexKeyId` of the key that this node encrypts with. */
  get idInUse(): string {
    const { keys, inUse } = this.ring;
    return hexKeyId(keys.find(({ number }) => number === inUse)?.secret ?? new Uint8Array());
  }

  get origin(): StoredKeys["origin"] {
    return this.#stored.origin;
  }

  get isProvisional(): boolean {
    return this.origin === "provisional";
  }

  /** The version of the newest key record that this node has read, or null. */
  get record(): RecordVersion | null {
    return this.#stored.record;
  }

  /** The id of the cluster that admitted this node by join token. Null once the node has read that cluster's key record. */
  get host(): string | null {
    return this.#stored.record === null ? (this.#stored.granted?.clusterId ?? null) : null;
  }

  /** False while the keys on disk are out of date. */
  get isWritten(): boolean {
    return this.#isWritten;
  }

  get trusted(): readonly string[] {
    return this.#stored.trusted;
  }

  get report(): KeyReport {
    const { keys, inUse } = this.ring;
    return { newest: Math.max(...keys.map(({ number }) => number)), inUse };
  }

  /**
   * Adopts the keys in the cluster's record, and returns true if the key ring changed. The record is ignored if it is stale, if a key from
   * the operator overrides it, or if this node cannot decrypt the record's `inUse` key.
   */
  async follow(record: KeyRecord, version: RecordVersion): Promise<boolean> {
    const { record: known, granted, origin, ring: before, trusted: trustedBefore } = this.#stored;
    if (isBefore(version, known) || isBefore(version, granted)) return false;
    const isKnown = record.keys.some((each) => isInUse(each, before));
    if (origin === "operator" && !isKnown) return false;
    const ring = this.#unwrapRing(record);
    if (ring === null) return false;
    const trusted = [...record.nodes.keys()];
    const stored = {
      ...this.#stored,
      ring,
      trusted,
      origin: "record",
      record: version,
      granted: null,
    } as const;
    const hasRingChanged = fingerprint(ring) !== fingerprint(before);
    const mustWrite =
      origin !== "record" ||
      trusted.join() !== trustedBefore.join() ||
      hasRingChanged ||
      known?.clusterId !== version.clusterId;
    // Skip the disk write if the new record changes nothing for this node. The record is read again after a restart anyway.
    if (mustWrite || !this.#isWritten) await this.#write(stored);
    this.#stored = stored;
    return hasRingChanged;
  }

  /** Adopts keys granted by a trusted node. They are used until this node reads the key record from the replicated state. */
  async accept(ring: KeyRing, granted: RecordVersion): Promise<void> {
    const stored = { ...this.#stored, ring, origin: "grant", granted } as const;
    await this.#write(stored);
    this.#stored = stored;
  }

  async #write(stored: StoredKeys): Promise<void> {
    try {
      await writeStoredKeys(this.#directory, stored);
      this.#isWritten = true;
    } catch (error) {
      if (systemErrorCode(error) === undefined) throw error;
      this.#isWritten = false;
    }
  }

  /** Decrypts the record's keys. Returns null if this node cannot obtain the key that the record marks as `inUse`. */
  #unwrapRing({ clusterId, keys: recorded, inUse, revoked }: KeyRecord): KeyRing | null {
    const keys = recorded.flatMap((each) => this.#unwrap(each, clusterId) ?? []);
    return keys.some(({ number }) => number === inUse) ? { keys, inUse, revoked } : null;
  }

  #unwrap({ number, id, wrapped }: RecordedKey, clusterId: string): ClusterKey | null {
    const known = this.ring.keys.find(({ secret }) => hexKeyId(secret) === id);
    if (known !== undefined) return { number, secret: known.secret };
    const own = wrapped.get(this.nodeId);
    const key = own === undefined ? null : unwrapKey(own, { clusterId, number }, this.identity);
    return key !== null && hexKeyId(key.secret) === id ? key : null;
  }
}

/** Caches `hexKeyId`, because the leader compares key IDs on each tick, and deriving an ID is expensive. */
const hexKeyIds = new WeakMap<Uint8Array, string>();

/** Returns the hex id under which the key record lists this key. */
export function hexKeyId(secret: Uint8Array): string {
  const id = hexKeyIds.get(secret) ?? keyIdOf(secret).toString("hex");
  hexKeyIds.set(secret, id);
  return id;
}

function isBefore(one: RecordVersion, other: RecordVersion | null): boolean {
  return other?.clusterId === one.clusterId && one.revision < other.revision;
}

function isInUse({ id }: RecordedKey, { keys, inUse }: KeyRing): boolean {
  return keys.some(({ number, secret }) => number === inUse && hexKeyId(secret) === id);
}

function fingerprint({ keys, inUse, revoked }: KeyRing): string {
  return JSON.stringify([keys.map(({ number, secret }) => [number, hexKeyId(secret)]), inUse, revoked]);
}
