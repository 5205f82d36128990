import type { Context } from "../../../platform/async/context.ts";
import { CLUSTER_KEY_BYTES, type ClusterKey, type KeyRing } from "../../../platform/crypto/cluster-key.ts";
import { wrapKey } from "../../../platform/crypto/wrapped-key.ts";
import { systemRandom } from "../../../platform/random.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import type { Bus } from "../../bus/bus.ts";
import type { ObjectsService } from "../../datastore/objects-service.ts";
import { type ClusterKeys, hexKeyId, type KeyReport, peerKeyReport } from "./cluster-keys.ts";
import { JoinTokens } from "./join-tokens.ts";
import {
  type FoundKeyRecord,
  isKeyCompromised,
  type KeyRecord,
  knowsNewestKey,
  putKeyRecord,
  type RecordedKey,
  readKeyRecord,
} from "./key-record.ts";

const TIMEOUT_MS = 5_000;
/** The longest that each stage of a rotation waits for reachable nodes. A node that misses the rotation uses `fetchMissedKeys` later. */
const STAGE_MS_MAX = 30_000;

interface KeyRotationOptions extends Pick<Context, "clock" | "logger"> {
  readonly keys: ClusterKeys;
  readonly clusterId: string;
  readonly objects: Pick<ObjectsService, "get" | "list" | "write">;
  readonly bus: Pick<Bus, "peers" | "publicKeyOf">;
}

/** The leader's periodic work: rotating the cluster key and expiring join tokens. */
export class KeyRotation {
  readonly #options: KeyRotationOptions;
  readonly #tokens: JoinTokens;
  #tokensSeen = { version: -1, count: 0 };
  #read: { readonly version: number; readonly found: FoundKeyRecord } | null = null;
  /** The current stage of the rotation, and when this leader first saw it. */
  #stage = { text: "", sinceMs: 0 };

  constructor(options: KeyRotationOptions) {
    this.#options = options;
    this.#tokens = new JoinTokens(options.objects);
  }

  /**
   * Takes the next step of this work, if any. Call it only on a leader that has applied all entries from earlier terms. `nodeIds` lists the
   * cluster's members. `version` must change whenever any cluster object changes. Rejects as `ObjectsService` does.
   */
  async step(nodeIds: readonly string[], version: number): Promise<void> {
    const { keys, clusterId, objects, bus, clock, logger } = this.#options;
    // A recorded key would take precedence over the key that the node is given later.
    if (keys.isProvisional) return;
    // Expire join tokens. This can be skipped if there were no tokens last time and no object has changed since.
    if (this.#tokensSeen.version !== version || this.#tokensSeen.count > 0)
      this.#tokensSeen = { version, count: await this.#tokens.expire(clock) };
    const { record, revision } = await this.#find(version);
    const text = JSON.stringify([record?.inUse, record?.keys.map(({ number }) => number)]);
    if (text !== this.#stage.text) this.#stage = { text, sinceMs: clock.nowMs() };
    const next = nextKeyRecord({
      clusterId,
      record,
      ring: keys.ring,
      isFromOperator: keys.origin === "operator",
      nodes: new Map(nodeIds.map((nodeId) => [nodeId, bus.publicKeyOf(nodeId)])),
      reports: [keys.report, ...nodeIds.flatMap((nodeId) => peerKeyReport(bus, nodeId) ?? [])],
      isOverdue: clock.nowMs() - this.#stage.sinceMs >= STAGE_MS_MAX,
      newSecret: () => systemRandom.bytes(CLUSTER_KEY_BYTES),
    });
    if (next === null) return;
    await objects.write([putKeyRecord(next.record, revision)], { timeoutMs: TIMEOUT_MS });
    const number = next.record.keys.at(-1)?.number;
    logger.log("info", `Cluster key: ${next.why}.`, { number });
  }

  /**
   * Rejects with `failed` while a removed node still knows a valid key, because that node could rejoin under a new identity. Can also
   * reject like `ObjectsService.get`.
   */
  async requireUncompromisedKey(): Promise<void> {
    const { record } = await readKeyRecord(this.#options.objects, "weak");
    if (record === null || !isKeyCompromised(record)) return;
    throw new TrivetError(
      "failed",
      "The cluster key is being rotated because a node was removed. New nodes can join in a few seconds.",
    );
  }

  /** Reads the key record. The result is cached until an object changes, so that the leader does not query on every tick. */
  async #find(version: number): Promise<FoundKeyRecord> {
    if (this.#read?.version === version) return this.#read.found;
    const found = await readKeyRecord(this.#options.objects, "applied");
    this.#read = { version, found };
    return found;
  }
}

/** The leader's input to `nextKeyRecord`. */
export interface KeysView {
  readonly clusterId: string;
  readonly record: KeyRecord | null;
  /** The leader's own keys. */
  readonly ring: KeyRing;
  /** True if an operator has given the leader a key that is not in the record. */
  readonly isFromOperator: boolean;
  /** The members' public keys by node id. The value is null if this leader has not seen the key. */
  readonly nodes: ReadonlyMap<string, Uint8Array | null>;
  /** The reports of the reachable members. */
  readonly reports: readonly KeyReport[];
  /** True if the current stage has timed out, so the leader stops waiting for slow nodes. */
  readonly isOverdue: boolean;
  readonly newSecret: () => Uint8Array;
}

interface KeyStep {
  readonly record: KeyRecord;
  readonly why: string;
}

/**
 * Returns the next step towards the goal: a single valid key, known to all members and to no other node. Returns null if there is nothing
 * to do or the leader must wait. Each step is self-contained, so a new leader can resume after any step.
 */
export function nextKeyRecord(view: KeysView): KeyStep | null {
  const { record, ring, isFromOperator, isOverdue, reports } = view;
  const inUse = ring.keys.find(({ number }) => number === ring.inUse);
  if (inUse === undefined) return null;
  if (record === null || isFromOperator || record.clusterId !== view.clusterId)
    return { record: firstRecord(view, inUse), why: "stored the current key" };
  // Wait until the leader's own key ring has caught up with the record.
  if (!record.keys.every(({ id }) => ring.keys.some(({ secret }) => hexKeyId(secret) === id))) return null;
  const completed = withMissing(record, view);
  if (completed !== null) return { record: completed, why: "shared the key with a node" };

  const newest = record.keys.at(-1)?.number ?? record.inUse;
  const isDone = (field: keyof KeyReport): boolean =>
    isOverdue || reports.every((report) => report[field] >= newest);
  if (record.inUse < newest)
    return isDone("newest") ? { record: { ...record, inUse: newest }, why: "switched to the new key" } : null;
  if (record.keys.length > 1) {
    if (!isDone("inUse")) return null;
    // Retiring the old key clears `revoked`, with two exceptions. A node that was removed after the new key was created stays revoked
    // because it knows that key too. A node that is listed as a member again stays revoked because it must rejoin with a join token.
    const revoked = record.revoked.filter(
      (nodeId) => record.isDue || knowsNewestKey(record, nodeId) || view.nodes.has(nodeId),
    );
    return { record: { ...record, keys: record.keys.slice(-1), revoked }, why: "retired the old key" };
  }
  if (!record.isDue) return null;
  const nodes = knownNodes(view);
  const next = recordedKey({ number: newest + 1, secret: view.newSecret() }, nodes, view.clusterId);
  const keys = [...record.keys, next];
  return { record: { ...record, keys, nodes, isDue: false }, why: "started a key rotation" };
}

function firstRecord(view: KeysView, inUse: ClusterKey): KeyRecord {
  const { clusterId, record } = view;
  const newest = record?.keys.at(-1)?.number ?? 0;
  const key = { ...inUse, number: Math.max(inUse.number, newest + 1) };
  const nodes = knownNodes(view);
  const keys = [recordedKey(key, nodes, clusterId)];
  const { revoked = [], isDue = false } = record ?? {};
  return { clusterId, keys, inUse: key.number, nodes, revoked, isDue };
}

/** Wraps the keys for the nodes that the record does not include yet. Returns null if there are none. */
function withMissing(record: KeyRecord, view: KeysView): KeyRecord | null {
  const missing = new Map([...knownNodes(view)].filter(([nodeId]) => !record.nodes.has(nodeId)));
  if (missing.size === 0) return null;
  const keys = record.keys.map((key) => {
    const own = view.ring.keys.find(({ secret }) => hexKeyId(secret) === key.id);
    const added = own && recordedKey({ ...own, number: key.number }, missing, view.clusterId).wrapped;
    return { ...key, wrapped: new Map([...key.wrapped, ...(added ?? [])]) };
  });
  return { ...record, keys, nodes: new Map([...record.nodes, ...missing]) };
}

function knownNodes({ nodes, record }: KeysView): ReadonlyMap<string, Uint8Array> {
  const isIn = (nodeId: string): boolean => record?.revoked.includes(nodeId) !== true;
  const known = [...nodes].map(([nodeId, key]) => [nodeId, key ?? record?.nodes.get(nodeId)] as const);
  return new Map(known.flatMap(([nodeId, key]) => (key && isIn(nodeId) ? [[nodeId, key] as const] : [])));
}

function recordedKey(
  key: ClusterKey,
  nodes: ReadonlyMap<string, Uint8Array>,
  clusterId: string,
): RecordedKey {
  const wrapped = [...nodes].flatMap(([nodeId, publicKey]) => {
    const own = wrapKey(key, clusterId, publicKey);
    return own === null ? [] : [[nodeId, own] as const];
  });
  return { number: key.number, id: hexKeyId(key.secret), wrapped: new Map(wrapped) };
}
