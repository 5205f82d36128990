import type { Clock } from "../../../platform/clock.ts";
import { nodeIdOfKey } from "../../../platform/crypto/identity-key.ts";
import { RateLimiter } from "../../../platform/limits/rate-limiter.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import type { Bus } from "../../bus/bus.ts";
import { ObjectMirror } from "../../datastore/object-mirror.ts";
import { type ObjectsService, retryConflict } from "../../datastore/objects-service.ts";
import type { StoredObject } from "../../store/data/objects.ts";
import { hexKeyId, peerKeyReport } from "./cluster-keys.ts";
import {
  formatJoinToken,
  JoinTokens,
  newTokenKey,
  type RecordedToken,
  tokenDeletions,
} from "./join-tokens.ts";
import { fetchMissedKeys, type KeyFetchOptions } from "./key-fetcher.ts";
import { KEY_RECORD, KEY_RECORD_BODY, putKeyRecord, readKeyRecord } from "./key-record.ts";
import { encodeGrant, type ReceivedKeyRequest, readKeyRequest } from "./key-request.ts";

const TIMEOUT_MS = 5_000;
/** A node requests keys after this long without a leader. The delay is longer than an election, which should trigger no request. */
const LEADERLESS_MS = 2_000;
const FETCH_PAUSE_MS = 3_000;

export const NO_CLUSTER_KEY =
  "This node has only a provisional key, so it cannot join other boxes. Put a cluster key (see `trivet key create`) in /etc/credstore/trivet-key and restart the service, or use --key FILE.";

interface KeyManagerOptions extends KeyFetchOptions {
  readonly objects: ObjectsService;
  readonly bus: Bus;
  /** Returns null while this node belongs to no cluster. */
  readonly clusterId: () => string | null;
  /** Returns the URLs at which other nodes can reach this node's broker. */
  readonly brokers: () => readonly string[];
  /** Called when this node's `KeyReport` has changed. */
  readonly onChange: () => void;
  readonly clock: Clock;
}

/** The state of the cluster keys, as shown in `/status`. */
export interface KeyStatus {
  /** The number of the key that this node encrypts with. */
  readonly inUse: number;
  /** True until this node is given a cluster key; see `provisionalKey`. */
  readonly isProvisional: boolean;
  /** True during a key rotation, when more than one key is valid. */
  readonly isChanging: boolean;
  /** The ids of the members that are unreachable or encrypt with a different key than this node. */
  readonly lacking: readonly string[];
}

/** Manages the cluster keys at run time: follows the key record, fetches missed keys, grants keys to other nodes and requests rotations. */
export class KeyManager {
  readonly tokens: JoinTokens;
  readonly #options: KeyManagerOptions;
  /** The time since which this node has had no leader and has failed to decrypt some members' messages. That suggests an outdated key. */
  #outdatedSinceMs: number | null = null;
  /** The earliest time for the next attempt to fetch keys. Infinite while a fetch is running. */
  #nextFetchMs = Number.NEGATIVE_INFINITY;

  constructor(options: KeyManagerOptions) {
    this.#options = options;
    this.tokens = new JoinTokens(options.objects);
    followKeyRecord({ ...options, onRing: () => this.#ringChanged() });
    grantKeys({ ...options, tokens: this.tokens });
  }

  get status(): KeyStatus {
    const { keys, bus } = this.#options;
    const { inUse, keys: all } = keys.ring;
    const isLacking = (nodeId: string): boolean => peerKeyReport(bus, nodeId)?.inUse !== inUse;
    const others = keys.trusted.filter((nodeId) => nodeId !== keys.nodeId);
    return {
      inUse,
      isProvisional: keys.isProvisional,
      isChanging: all.length > 1,
      lacking: others.filter(isLacking),
    };
  }

  /** True if the cluster's key record lists this node, so that a rotation gives it the new key. */
  get isRecorded(): boolean {
    const { origin, trusted, nodeId } = this.#options.keys;
    return origin === "record" && trusted.includes(nodeId);
  }

  /** Call this periodically. Fetches the current key if this node seems to have missed a rotation. */
  tick(hasLeader: boolean): void {
    const { scope, clock, bus, keys, token } = this.#options;
    const trusted = [...keys.trusted, ...(token?.members ?? [])];
    if (hasLeader || !bus.nodesWithOtherKey().some((nodeId) => trusted.includes(nodeId))) {
      this.#outdatedSinceMs = null;
      return;
    }
    const nowMs = clock.nowMs();
    this.#outdatedSinceMs ??= nowMs;
    if (nowMs - this.#outdatedSinceMs >= LEADERLESS_MS && nowMs >= this.#nextFetchMs)
      scope.spawn(this.#fetch(trusted));
  }

  /**
   * Asks the leader to rotate the cluster key, and deletes the join tokens, with which anyone could fetch the new key. Resolves with the
   * number of the current key, without waiting for the rotation. Rejects with `no-cluster-key`, with `busy` if the cluster has not recorded
   * its first key yet, and with the errors of `ObjectsService`.
   */
  async rotate(): Promise<number> {
    this.#requireClusterKey();
    const { objects } = this.#options;
    return retryConflict(async () => {
      const { record, revision } = await readKeyRecord(objects, "weak");
      if (record === null) throw notRecorded();
      const writes = [putKeyRecord({ ...record, isDue: true }, revision), ...(await tokenDeletions(objects))];
      await objects.write(writes, { timeoutMs: TIMEOUT_MS });
      return record.inUse;
    });
  }

  /** Resolves with the key that a new box needs. Rejects with `busy` while that key is about to change, and otherwise like `rotate`. */
  async current(level: "weak" | "applied" = "weak"): Promise<Uint8Array> {
    this.#requireClusterKey();
    const { objects, keys } = this.#options;
    const { record } = await readKeyRecord(objects, level);
    if (record === null) throw notRecorded();
    const key = keys.ring.keys.find(({ secret }) => hexKeyId(secret) === record.keys[0]?.id);
    if (key !== undefined && record.keys.length === 1 && !record.isDue) return key.secret;
    throw new TrivetError("busy", "The cluster key is being rotated. Try again in a minute.");
  }

  /** Resolves with the ids of all nodes that were given the cluster key, or with null while it is about to change. Rejects like `rotate`. */
  async holders(): Promise<readonly string[] | null> {
    const { record } = await readKeyRecord(this.#options.objects, "weak");
    const [key, ...others] = record?.keys ?? [];
    return key && others.length === 0 && !record?.isDue ? [...key.wrapped.keys()] : null;
  }

  /** Creates a join token, with which a new node can fetch the cluster key. Rejects with `no-cluster-key`, or as `JoinTokens.add` does. */
  async createToken(
    limits: Pick<RecordedToken, "uses" | "ttlMs" | "maker">,
  ): Promise<{ readonly id: string; readonly token: string }> {
    this.#requireClusterKey();
    const { cluster, keys, bus, brokers: own } = this.#options;
    const key = newTokenKey();
    const id = await this.tokens.add(key, limits);
    const members = [keys.nodeId, ...keys.trusted.filter((nodeId) => nodeId !== keys.nodeId)];
    const links = bus.links().filter(({ up }) => up);
    const brokers = [...new Set([...own(), ...links.map(({ url }) => url)])];
    return { id, token: formatJoinToken({ cluster, key, members, brokers }) };
  }

  #requireClusterKey(): void {
    if (this.#options.keys.isProvisional) throw new TrivetError("no-cluster-key", NO_CLUSTER_KEY);
  }

  async #fetch(trusted: readonly string[]): Promise<void> {
    this.#nextFetchMs = Number.POSITIVE_INFINITY;
    try {
      if (await fetchMissedKeys(this.#options, trusted)) this.#ringChanged();
    } finally {
      this.#nextFetchMs = this.#options.clock.nowMs() + FETCH_PAUSE_MS;
    }
  }

  #ringChanged(): void {
    const { bus, keys, onChange } = this.#options;
    bus.setRing(keys.ring, keys.trusted);
    onChange();
  }
}

function notRecorded(): TrivetError {
  return new TrivetError(
    "busy",
    "The cluster has not stored its key yet. Nothing was changed. Try again in a few seconds.",
  );
}

/** The maximum number of objects in the key record's `ObjectMirror`. The mirror loads every object of that kind, so all must fit. */
const OBJECTS_MAX = 16;
/** How often the key record is reapplied, which retries a failed attempt to save the keys. A changed record is applied at once. */
const REAPPLY_MS = 60_000;

interface KeyFollowOptions extends Pick<KeyManagerOptions, "scope" | "logger" | "clusterId" | "keys"> {
  readonly objects: Pick<ObjectsService, "list" | "changes">;
  /** Called when the key ring has changed. */
  readonly onRing: () => void;
}

/** Keeps this node's keys in sync with the key record, which it reads from the local replica or from another node. */
export function followKeyRecord(options: KeyFollowOptions): void {
  const { kind, name } = KEY_RECORD;
  const mirror = new ObjectMirror({ ...options, kind, limit: OBJECTS_MAX, read: (object) => object });
  const task = options.scope.every(REAPPLY_MS, () => applyKeyRecord(mirror.all?.get(name), options));
  mirror.onChanged(task.wake);
}

async function applyKeyRecord(object: StoredObject | undefined, options: KeyFollowOptions): Promise<void> {
  const { keys, onRing, logger } = options;
  const clusterId = options.clusterId();
  if (object === undefined || clusterId === null) return;
  const record = KEY_RECORD_BODY.tryDecode(object.body);
  if (record === null || !(await keys.follow(record, { clusterId, revision: object.revision }))) return;
  const { inUse, keys: all } = keys.ring;
  if (!keys.isWritten) logger.log("warn", "Failed to save the new cluster keys. Free some disk space.");
  logger.log("info", "The cluster keys have changed.", { inUse, keys: all.map(({ number }) => number) });
  onRing();
}

/**
 * The rate limit on key requests. It applies to each member separately, and to all non-members together. It is needed because anyone can
 * send a request, and each request costs up to two signature checks.
 */
const REQUEST_RATE = { burst: 20, intervalMs: 50 };

interface KeyGrantOptions extends Pick<KeyManagerOptions, "scope" | "clock" | "logger" | "cluster" | "keys"> {
  readonly bus: Pick<Bus, "onUnauthenticatedRequest" | "respondUnauthenticated">;
  readonly tokens: Pick<JoinTokens, "redeem">;
}

/** Grants the cluster keys to members that missed a key rotation and to nodes with a join token. */
export function grantKeys(options: KeyGrantOptions): void {
  const { bus, keys, cluster, scope, clock, logger } = options;
  const limiter = new RateLimiter(clock, REQUEST_RATE);
  const isWithinRate = (nodeId: string): boolean =>
    limiter.allows(keys.trusted.includes(nodeId) ? nodeId : "others");
  const respond = async (payload: Buffer): Promise<void> => {
    const request = readKeyRequest(payload, { cluster, nodeId: keys.nodeId }, isWithinRate);
    if (request === null || !(await isEntitled(request, options))) return;
    const { ring, record: version, origin } = keys;
    // Send only keys that came from the key record. If the keys came from a peer, this node's list of removed nodes may be out of date.
    if (version === null || origin !== "record") return;
    const nodeId = nodeIdOfKey(request.publicKey);
    logger.log("info", "Sent the cluster key to a node.", { node: nodeId, byToken: request.token !== null });
    bus.respondUnauthenticated(nodeId, encodeGrant(request, { ring, version }, keys.identity));
  };
  const refuse = (reason: unknown): void => {
    // A `TrivetError` is expected here, for example when there is no leader to record the use of a token.
    if (!isTrivetError(reason)) throw reason;
    logger.log("debug", "Did not send the cluster key to a node that requested it.", { reason });
  };
  scope.defer(
    bus.onUnauthenticatedRequest((payload) => scope.spawn(respond(Buffer.from(payload)).catch(refuse))),
  );
}

async function isEntitled({ publicKey, token }: ReceivedKeyRequest, { keys, tokens }: KeyGrantOptions) {
  const nodeId = nodeIdOfKey(publicKey);
  // A current member needs no token. If it sends one anyway, that does not count as a use of the token.
  if (keys.trusted.includes(nodeId) && !keys.ring.revoked.includes(nodeId)) return true;
  return token !== null && tokens.redeem(token, nodeId);
}
