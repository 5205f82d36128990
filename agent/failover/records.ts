import type { ObjectsService } from "../replica/objects-service.ts";
import type { ObjectWrite, StoredObject } from "../store/data/objects.ts";

/**
 * Each box that takes part in failover has a record in the replicated store, as JSON, under its node id. The box makes it. The box and the
 * others change it only by compare-and-swap.
 */
export interface BoxRecord {
  /** No lease of this box is longer. */
  readonly leaseMs: number;
  /** The IPv4 address of its kubelet; null if it runs none. */
  readonly kubelet: string | null;
  readonly holdsAddress: boolean;
  /** While this is set, the box gets no lease, and its pods are moved. Only the box takes it away. */
  readonly out: Mark | null;
}

export interface Mark {
  /** The revision of the record before it was marked. No other mark of this box has the same. */
  readonly id: number;
  /** Completes "shop-2 is out: ...". */
  readonly reason: string;
  /** False if its agent lives, as when it has marked itself. */
  readonly isSilent: boolean;
  /** Once Kubernetes has been told: the pods that were deleted at once, and those that wait for the fence. */
  readonly pods?: { readonly moved: readonly PodId[]; readonly waiting: readonly PodId[] };
  /** After the fence: the pods that anybody may delete. */
  readonly taken?: readonly PodId[];
}

export interface PodId {
  readonly namespace: string;
  readonly name: string;
  readonly uid: string;
}

export interface StoredRecord {
  readonly revision: number;
  readonly record: BoxRecord;
}

/** By node id. */
export type Records = ReadonlyMap<string, StoredRecord>;
export type RecordStore = Pick<ObjectsService, "get" | "write">;

export const RECORD_KIND = "failover";
/** A request may be lost with its leader. The next one must be answered within the same lease. */
const TIMEOUT_MS = 2_000;

export function parseRecord({ revision, body }: StoredObject): StoredRecord {
  return { revision, record: JSON.parse(Buffer.from(body).toString()) };
}

/** Linearizable. Null if there is none. Rejects as `ObjectsService` does. */
export async function readRecord(store: RecordStore, nodeId: string): Promise<StoredRecord | null> {
  const { object } = await store.get(keyOf(nodeId), { level: "linearizable", timeoutMs: TIMEOUT_MS });
  return object && parseRecord(object);
}

export interface RecordChange {
  readonly nodeId: string;
  /** That of the record which the change is based on; 0 if there was none. Null: whatever is there. */
  readonly revision: number | null;
  /** Null deletes it. */
  readonly record: BoxRecord | null;
}

/** All or none. Rejects with `conflict` if one of them has changed meanwhile, and as `ObjectsService` does. */
export async function writeRecords(store: RecordStore, changes: readonly RecordChange[]): Promise<void> {
  const writes = changes.map(({ nodeId, revision, record }): ObjectWrite => {
    const target = { key: keyOf(nodeId), revision };
    return record === null
      ? { kind: "delete", ...target }
      : { kind: "put", ...target, body: Buffer.from(JSON.stringify(record)) };
  });
  await store.write(writes, { timeoutMs: TIMEOUT_MS });
}

function keyOf(nodeId: string) {
  return { kind: RECORD_KIND, namespace: "", name: nodeId };
}
