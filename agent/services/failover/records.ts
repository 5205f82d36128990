import * as v from "valibot";
import { object, type Parsed, parse } from "../../core/config/schema.ts";
import { JsonRecord, type RecordStore } from "../../core/datastore/json-record.ts";
import type { ObjectWrite, StoredObject } from "../../core/store/data/objects.ts";

const POD_ID = object({ namespace: v.string(), name: v.string(), uid: v.string() });
export type PodId = Parsed<typeof POD_ID>;

const MARK = object({
  /** Distinguishes this `out` mark from the box's earlier ones. It is the revision of the box's record just before the mark was set. */
  id: v.number(),
  /** Why the box is out, as a clause that can follow "shop-2 is out: ". */
  reason: v.string(),
  /** True if the box's agent had stopped responding when the mark was set. False if the agent was alive. */
  isSilent: v.boolean(),
  /** Set once the outage has been applied to Kubernetes. The `moved` pods were deleted immediately. The others wait for the fence. */
  pods: v.exactOptional(object({ moved: v.array(POD_ID), waiting: v.array(POD_ID) })),
  /** The pods that were still on the box when the wait for its fence ended. Once they are listed here, any box may delete them. */
  taken: v.exactOptional(v.array(POD_ID)),
});
export type Mark = Parsed<typeof MARK>;

/** Each box that runs failover creates a JSON record under its node id in the replicated store. Updates use compare-and-swap. */
const BOX = object({
  /** An upper bound on the length of this box's leases. */
  leaseMs: v.number(),
  /** The IPv4 address of the box's kubelet, or null if the box runs none. */
  kubelet: v.nullable(v.string()),
  holdsAddress: v.boolean(),
  /** While this is set, the box gets no lease and its pods are moved. Only the box itself clears it. */
  out: v.nullable(MARK),
});
export type BoxRecord = Parsed<typeof BOX>;

export interface StoredRecord {
  readonly revision: number;
  readonly record: BoxRecord;
}

/** By node id. */
export type Records = ReadonlyMap<string, StoredRecord>;

export const RECORD_KIND = "failover";
/** A request can be lost when the leader fails. The timeout is short so that the box can retry before its lease expires. */
const TIMEOUT_MS = 2_000;

export const BOX_RECORD = new JsonRecord<BoxRecord | null>({
  kind: RECORD_KIND,
  timeoutMs: TIMEOUT_MS,
  absent: null,
  check: (found, refuse) => parse(BOX, found, refuse),
});

/** Throws like `JsonRecord.parse`. */
export function parseRecord({ revision, body }: StoredObject): StoredRecord {
  return { revision, record: BOX_RECORD.parse(body) };
}

/** Reads a record linearizably, or returns null if there is none. Rejects as `ObjectsService` does. */
export async function readRecord(store: RecordStore, nodeId: string): Promise<StoredRecord | null> {
  const { value, revision } = await BOX_RECORD.read(store, nodeId);
  return value && { revision, record: value };
}

export interface RecordChange {
  readonly nodeId: string;
  /** The expected revision of the record. 0 means that it must not exist, and null makes the change unconditional. */
  readonly revision: number | null;
  /** Null deletes the record. */
  readonly record: BoxRecord | null;
}

/** Writes the changes to several boxes' records atomically. Rejects with `conflict` if a record has changed meanwhile, and as `ObjectsService` does. */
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
