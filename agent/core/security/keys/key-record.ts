import { bool, bytes, list, mapOf, struct, text, uint } from "../../../platform/encoding/codec.ts";
import type { ObjectsService } from "../../datastore/objects-service.ts";

/** The object that holds the cluster keys. It is replicated, so all nodes agree on it and a new leader can resume a rotation. */
export const KEY_RECORD: Parameters<ObjectsService["get"]>[0] = {
  kind: "cluster",
  namespace: "",
  name: "keys",
};

/**
 * The currently valid cluster keys. Normally there is only one. A rotation from key 5 to key 6 goes through these stages:
 * - keys 5, in use 5: the steady state;
 * - keys 5 and 6, in use 5: every node receives the new key and decrypts with both;
 * - keys 5 and 6, in use 6: every node encrypts with the new key;
 * - keys 6, in use 6: the old key is no longer accepted.
 */
export interface KeyRecord {
  /** The cluster id that is bound into each wrapped (encrypted) key. Recovery changes the id, so the keys are then wrapped again. */
  readonly clusterId: string;
  /** Oldest first. */
  readonly keys: readonly RecordedKey[];
  readonly inUse: number;
  /** Each node's public key, by node id. The cluster keys are wrapped (encrypted) for each of these nodes. */
  readonly nodes: ReadonlyMap<string, Uint8Array>;
  /** Removed nodes that still know a valid key. All nodes ignore their messages. */
  readonly revoked: readonly string[];
  /** True if a rotation has been requested. */
  readonly isDue: boolean;
}

export interface RecordedKey {
  readonly number: number;
  /** Identifies the key without revealing it. See `hexKeyId`. */
  readonly id: string;
  /** The key as wrapped for each node, by node id. See `wrapKey`. */
  readonly wrapped: ReadonlyMap<string, Uint8Array>;
}

/**
 * Returns the record after the removal of a node. The node is ignored from then on. If it `isStolen`, a rotation will also invalidate its
 * key. Otherwise the key stays, so that spare cards, kubeconfigs and devices keep working.
 */
export function withoutNode(record: KeyRecord, nodeId: string, isStolen: boolean): KeyRecord {
  // Do not request a second rotation for a node that is already removed, because the pending rotation never gives it the new key.
  const isRemoved = record.revoked.includes(nodeId) && !record.nodes.has(nodeId);
  if (isRemoved && record.keys.length > 1 && !knowsNewestKey(record, nodeId)) return record;
  const nodes = new Map([...record.nodes].filter(([known]) => known !== nodeId));
  const revoked = [...new Set([...record.revoked, nodeId])];
  return { ...record, nodes, revoked, isDue: record.isDue || isStolen };
}

export function knowsNewestKey({ keys }: KeyRecord, nodeId: string): boolean {
  return keys.at(-1)?.wrapped.has(nodeId) === true;
}

/** True while a key that a removed node knows is being replaced. The node is ignored, but could use the key under a new identity. */
export function isKeyCompromised({ revoked, keys, isDue }: KeyRecord): boolean {
  return revoked.length > 0 && (isDue || keys.length > 1);
}

export const KEY_RECORD_BODY = struct<KeyRecord>({
  clusterId: text,
  keys: list(struct<RecordedKey>({ number: uint, id: text, wrapped: mapOf(bytes) })),
  inUse: uint,
  nodes: mapOf(bytes),
  revoked: list(text),
  isDue: bool,
});

const TIMEOUT_MS = 5_000;

export interface FoundKeyRecord {
  /** Null if the cluster has no key record, or if the record cannot be decoded. */
  readonly record: KeyRecord | null;
  /** The revision of the object; 0 if there is none. */
  readonly revision: number;
}

/** Rejects as `ObjectsService.get` does. */
export async function readKeyRecord(
  objects: Pick<ObjectsService, "get">,
  level: "applied" | "weak",
): Promise<FoundKeyRecord> {
  const { object } = await objects.get(KEY_RECORD, { level, timeoutMs: TIMEOUT_MS });
  const record = object && KEY_RECORD_BODY.tryDecode(object.body);
  return { record, revision: object?.revision ?? 0 };
}

/** Returns the write that replaces the record if it still has this revision. */
export function putKeyRecord(record: KeyRecord, revision: number) {
  return { kind: "put", key: KEY_RECORD, body: KEY_RECORD_BODY.encode(record), revision } as const;
}
