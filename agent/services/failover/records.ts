import type { ObjectsService } from "../../core/datastore/objects-service.ts";
import type { ObjectWrite, StoredObject } from "../../core/store/data/objects.ts";

/** Each box that runs failover creates a JSON record under its node id in the replicated store. Updates use compare-and-swap. */
export interface BoxRecord {
  /** An upper bound on the length of this box's leases. */
  readonly leaseMs: number;
  /** The IPv4 address of the box's kubelet, or null if the box runs none. */
  readonly kubelet: string | null;
  readonly holdsAddress: boolean;
  /** While this is set, the box gets no lease and its pods are moved. Only the box itself clears it. */
  readonly out: Mark | null;
}

export interface Mark {
  /** Distinguishes this `out` mark from the box's earlier ones. It is the revision of the box's record just before the mark was set. */
  readonly id: number;
  /** Why the box is out, as a clause that can follow "shop-2 is out: ". */
  readonly reason: string;
  /** True if the box's agent had stopped responding when the mark was set. False if the agent was alive. */
  readonly isSilent: boolean;
  /** Set once the outage has been applied to Kubernetes. The `moved` pods were deleted immediately. The others wait for the fence. */
  readonly pods?: { readonly moved: readonly PodId[]; readonly waiting: readonly PodId[] };
  /** The pods that were still on the box when the wait for its fence ended. Once they are listed here, any box may delete them. */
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
/** A request can be lost when the leader fails. The timeout is short so that the box can retry before its lease expires. */
const TIMEOUT_MS = 2_000;

export function parseRecord({ revision, body }: StoredObject): StoredRecord {
  return { revision, record: JSON.parse(Buffer.from(body).toString()) };
}

/** Reads a record linearizably, or returns null if there is none. Rejects as `ObjectsService` does. */
export async function readRecord(store: RecordStore, nodeId: string): Promise<StoredRecord | null> {
  const { object } = await store.get(keyOf(nodeId), { level: "linearizable", timeoutMs: TIMEOUT_MS });
  return object && parseRecord(object);
}

export interface RecordChange {
  readonly nodeId: string;
  /** The expected revision of the record. 0 means that it must not exist, and null makes the change unconditional. */
  readonly revision: number | null;
  /** Null deletes the record. */
  readonly record: BoxRecord | null;
}

/** Writes the changes atomically. Rejects with `conflict` if a record has changed meanwhile, and as `ObjectsService` does. */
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
