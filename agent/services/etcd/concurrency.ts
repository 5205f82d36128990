import type { KvService } from "../../core/datastore/kv-service.ts";
import { REQUEST_FIELDS_MAX } from "../../core/store/data/kv.ts";
import * as pb from "../../core/store/data/kv-messages.ts";
import { bytes, int, message, nested } from "../../platform/encoding/protobuf.ts";
import { invariant } from "../../platform/invariant.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { type GrpcCall, type MessageStream, TIMEOUT_MS } from "../grpc/grpc.ts";

// etcd's Lock and Election services. Each contender puts the key `NAME/LEASE`, and the oldest key wins. etcd's Go client and etcdctl do not
// call these services, but write the same keys directly. A lock therefore works across both kinds of clients.

/** This schema also decodes the requests of Lock, Leader and Observe, which have only its first one or two fields. */
export const CAMPAIGN_REQUEST = message({ name: bytes(1), lease: int(2), value: bytes(3) });
export const LOCK_RESPONSE = message({ key: bytes(2) });
export const UNLOCK_REQUEST = message({ key: bytes(1) });
const LEADER_KEY = message({ name: bytes(1), key: bytes(2), rev: int(3), lease: int(4) });
export const CAMPAIGN_RESPONSE = message({ leader: nested(2, () => LEADER_KEY) });
/** This schema also decodes the request of Resign, which has no `value`. */
export const PROCLAIM_REQUEST = message({ leader: nested(1, () => LEADER_KEY), value: bytes(2) });
export const LEADER_RESPONSE = message({ kv: nested(2, () => pb.KEY_VALUE) });

const NOTHING = new Uint8Array(0);
/** Enum values of `Compare.target`, `RangeRequest.sortTarget`, `RangeRequest.sortOrder` and `Event.type`. */
const CREATE = 1;
const MOD = 2;
const BY_CREATE = 2;
const ASCEND = 1;
const DESCEND = 2;
const DELETE = 1;
/** The request for the lease that a contender gets if it did not specify one, as in etcd. */
const DEFAULT_LEASE = pb.LEASE_GRANT_REQUEST.encode({ ttl: 60 });
const WAIT_MS = 60_000;

type Sparse<T> = { readonly [Name in keyof T]?: Sparse<T[Name]> };

interface Api {
  readonly kv: KvService;
  readonly withHeader: (revision: number, response: Uint8Array) => Uint8Array;
  readonly grantLease: (request: Uint8Array, call: GrpcCall) => Promise<Uint8Array>;
}

/** Implements Lock and Campaign: puts the contender's key, and responds once all older keys are gone. */
export async function acquire(api: Api, stream: MessageStream, call: GrpcCall, kind?: "lock") {
  const { name, value, lease: given } = await receive(stream);
  const lease = given || pb.LEASE_GRANT_RESPONSE.decode(await api.grantLease(DEFAULT_LEASE, call)).id;
  const range = contendersFor(name);
  const key = Buffer.concat([range.key, Buffer.from(lease.toString(16))]);
  // Put the key even if an earlier call created it. The key keeps its create revision, and thus its place in the queue. But it gets a new
  // mod revision, so the earlier call's cleanup (the `catch` below) can no longer delete it.
  const put = await txn(api, { success: [{ put: { key, value, lease, prevKv: true } }] }, call.timeoutMs);
  const rev = Number(put.responses[0]?.put?.prevKv?.createRevision ?? put.revision);
  // If the key already existed, the client may hold the lock from an earlier call. A failure of this call must then not delete the key.
  let mayHold = rev !== put.revision;
  try {
    for (const older = { ...range, maxCreateRevision: rev - 1, sortOrder: DESCEND, keysOnly: true }; ;) {
      const { revision, found } = await first(api, older, call);
      if (found === null) break;
      mayHold = false;
      const previous = { key: found.key, rangeEnd: NOTHING };
      for await (const { type } of eventsAfter(api, revision, previous, call)) if (type === DELETE) break;
    }
    const { revision, found } = await first(api, { key }, call);
    if (found?.createRevision !== rev) throw new TrivetError("grpc-unknown", "mutex: session is expired");
    call.signal.throwIfAborted();
    const leader = { name, key, rev, lease };
    const response = kind === "lock" ? LOCK_RESPONSE.encode({ key }) : CAMPAIGN_RESPONSE.encode({ leader });
    await stream.send(api.withHeader(revision, response));
  } catch (error) {
    const compare = [{ key, target: MOD, modRevision: put.revision }];
    // If this cleanup fails too, the key is deleted when its lease expires.
    if (!mayHold) await txn(api, { compare, success: [{ deleteRange: { key } }] }).catch(() => undefined);
    throw error;
  }
}

export async function unlock(api: Api, request: Uint8Array, { timeoutMs }: GrpcCall) {
  const deleteRange = UNLOCK_REQUEST.decode(request, REQUEST_FIELDS_MAX);
  return api.withHeader((await txn(api, { success: [{ deleteRange }] }, timeoutMs)).revision, NOTHING);
}

export async function proclaim(api: Api, request: Uint8Array, { timeoutMs }: GrpcCall) {
  const { key, lease, value, compare } = parseLeader(request);
  const result = await txn(api, { compare, success: [{ put: { key, value, lease } }] }, timeoutMs);
  if (!result.succeeded) throw new TrivetError("grpc-unknown", "election: not leader");
  return api.withHeader(result.revision, NOTHING);
}

export async function resign(api: Api, request: Uint8Array, { timeoutMs }: GrpcCall) {
  const { key, compare } = parseLeader(request);
  const { revision } = await txn(api, { compare, success: [{ deleteRange: { key } }] }, timeoutMs);
  return api.withHeader(revision, NOTHING);
}

export async function leader(api: Api, request: Uint8Array, call: GrpcCall) {
  const { name } = CAMPAIGN_REQUEST.decode(request, REQUEST_FIELDS_MAX);
  const { revision, found } = await first(api, contendersFor(name), call);
  if (found === null) throw new TrivetError("grpc-unknown", "election: no leader");
  return api.withHeader(revision, LEADER_RESPONSE.encode({ kv: found }));
}

/** Sends the current leader, and then each new leader and each proclaimed value. */
export async function observe(api: Api, stream: MessageStream, call: GrpcCall) {
  for (const range = contendersFor((await receive(stream)).name); ;) {
    let { revision, found } = await first(api, range, call);
    if (found !== null) await stream.send(api.withHeader(revision, LEADER_RESPONSE.encode({ kv: found })));
    for await (const { type, kv } of eventsAfter(api, revision, range, call)) {
      found ??= kv;
      if (kv === null || found === null || Buffer.compare(kv.key, found.key) !== 0) continue;
      if (type === DELETE) break;
      await stream.send(api.withHeader(Number(kv.modRevision), LEADER_RESPONSE.encode({ kv })));
    }
  }
}

async function txn({ kv }: Api, request: Sparse<pb.TxnRequest>, timeoutMs = TIMEOUT_MS) {
  const written = await kv.write("txn", pb.TXN_REQUEST.encode(request as pb.TxnRequest), { timeoutMs });
  return { revision: written.revision, ...pb.TXN_RESPONSE.decode(written.response) };
}

/** Reads the oldest key in a range, or the newest if `sortOrder` is `DESCEND`. */
async function first({ kv }: Api, range: Partial<pb.RangeRequest>, { timeoutMs }: GrpcCall) {
  const request = pb.RANGE_REQUEST.encode({ sortOrder: ASCEND, sortTarget: BY_CREATE, limit: 1, ...range });
  const page = await kv.read({ kind: "kv-range", request }, { level: "linearizable", timeoutMs });
  invariant(page.kind === "kv-range", "the response has the kind of the request");
  return { revision: page.revision, found: pb.RANGE_RESPONSE.decode(page.response).kvs[0] ?? null };
}

/** Yields the events in `range` after revision `after`. Ends if a compaction has removed some of them. Throws if the call is cancelled. */
async function* eventsAfter({ kv }: Api, after: number, range: pb.KeyRange, { signal }: GrpcCall) {
  for (let revision = after + 1; ;) {
    signal.throwIfAborted();
    const page = await kv.changes({ range, revision, waitMs: WAIT_MS, signal });
    if (page.compactedRevision !== null) return;
    for (const { event } of page.changes) yield pb.KV_EVENT.decode(event);
    revision = Math.max(revision, page.revision + 1);
  }
}

function contendersFor(name: Uint8Array): pb.KeyRange {
  return { key: Buffer.concat([name, Buffer.from("/")]), rangeEnd: Buffer.concat([name, Buffer.from("0")]) };
}

async function receive({ requests }: MessageStream) {
  let request: Uint8Array | undefined;
  for await (request of requests);
  if (request === undefined) throw new TrivetError("grpc-invalid", "the request has no message");
  return CAMPAIGN_REQUEST.decode(request, REQUEST_FIELDS_MAX);
}

/** Decodes a request of Proclaim or Resign. The returned `compare` checks that the key is still the one that won the election. */
function parseLeader(request: Uint8Array) {
  const { leader, value } = PROCLAIM_REQUEST.decode(request, REQUEST_FIELDS_MAX);
  if (leader === null) throw new TrivetError("grpc-unknown", '"leader" field must be provided');
  return { ...leader, value, compare: [{ key: leader.key, target: CREATE, createRevision: leader.rev }] };
}
