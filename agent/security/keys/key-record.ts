import { bool, bytes, list, mapOf, struct, text, uint } from "../../platform/codec.ts";
import type { ObjectsService } from "../../replica/objects-service.ts";

/** Where the cluster keys stand in the replicated state, so that every node has the same, and a new leader goes on where the old one was. */
export const KEY_RECORD: Parameters<ObjectsService["get"]>[0] = {
  kind: "cluster",
  namespace: "",
  name: "keys",
};

/**
 * The cluster keys that are good now. It has one, but while that is replaced:
 *
 *     keys 5      in use 5     all is well
 *     keys 5, 6   in use 5     every node gets the new one, and opens with both
 *     keys 5, 6   in use 6     every node seals with the new one
 *     keys 6      in use 6     the old one opens nothing any more
 */
export interface KeyRecord {
  /** That the keys are wrapped for; a cluster that was given up and goes on as another one wraps them anew. */
  readonly clusterId: string;
  /** Oldest first. */
  readonly keys: readonly RecordedKey[];
  readonly inUse: number;
  /** By node id, the public keys of those that the cluster keys are wrapped for. */
  readonly nodes: ReadonlyMap<string, Uint8Array>;
  /** Nodes that belong to the cluster no more, and know a key that is still good: nobody hears them. */
  readonly shutOut: readonly string[];
  /** The key is to be replaced. */
  readonly isDue: boolean;
}

export interface RecordedKey {
  readonly number: number;
  /** See `keyIdOf`; in hex. */
  readonly id: string;
  /** By node id; see `wrapKey`. */
  readonly wrapped: ReadonlyMap<string, Uint8Array>;
}

/** The same after the node was put out of the cluster: from then on nobody hears it, and soon what it knows is worth nothing. */
export function withoutNode(record: KeyRecord, nodeId: string): KeyRecord {
  // A key that was made since does not need to be replaced.
  if (isOpenToOutcasts(record) && record.shutOut.includes(nodeId) && !record.nodes.has(nodeId)) return record;
  const nodes = new Map([...record.nodes].filter(([known]) => known !== nodeId));
  return { ...record, nodes, shutOut: [...new Set([...record.shutOut, nodeId])], isDue: true };
}

/**
 * True while a node that was put out still knows a cluster key that is good. It is not heard itself, but with that key it could make itself
 * a new identity, of which nobody knows.
 */
export function isOpenToOutcasts({ shutOut, keys, isDue }: KeyRecord): boolean {
  return shutOut.length > 0 && (isDue || keys.length > 1);
}

export const KEY_RECORD_BODY = struct<KeyRecord>({
  clusterId: text,
  keys: list(struct<RecordedKey>({ number: uint, id: text, wrapped: mapOf(bytes) })),
  inUse: uint,
  nodes: mapOf(bytes),
  shutOut: list(text),
  isDue: bool,
});
