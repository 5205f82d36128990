import { createHash } from "node:crypto";
import type { KvService } from "../../core/datastore/kv-service.ts";
import type { DatabaseService } from "../../core/datastore/sql-service.ts";
import { Deadline } from "../../core/replica/deadline.ts";
import { overloaded, readTimeout } from "../../core/replica/sql-errors.ts";
import type { AgentStatus } from "../../core/status/agent-status.ts";
import { describeProblem } from "../../core/status/problems.ts";
import { ALL_KEYS } from "../../core/store/data/kv.ts";
import type { Context } from "../../platform/async/context.ts";
import { Semaphore } from "../../platform/async/semaphore.ts";
import { bytes, int, type Message, message, nested, repeated } from "../../platform/encoding/protobuf.ts";
import type { Scratch } from "../../platform/files/scratch-directory.ts";
import { invariant } from "../../platform/invariant.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import type { GrpcCall, GrpcMethod, MessageStream } from "../grpc/grpc.ts";
import { type Decoded, STATUS_RESPONSE, toEtcdId } from "./messages.ts";

/** Clients use the version to detect which features the server supports. */
export const ETCD_VERSION = "3.6.0";

/** The limit on concurrent snapshots, because each one uses disk space until its client has read it. */
const SNAPSHOTS_MAX = 2;
/** A client that stops reading its snapshot for this long is disconnected. */
const STALL_MS = 60_000;
/** Enum values of `AlarmRequest.action` (GET, ACTIVATE) and `AlarmMember.alarm` (NOSPACE). */
const GET = 0;
const ACTIVATE = 1;
const NOSPACE = 1;

export interface MaintenanceOptions extends Context {
  readonly kv: KvService;
  readonly status: () => AgentStatus;
  readonly database: Pick<DatabaseService, "backUp" | "vacuum">;
  readonly scratch: Scratch;
}

interface Options extends MaintenanceOptions {
  readonly withHeader: (revision: number, response: Uint8Array) => Uint8Array;
  /** Encodes a response whose header has this node's current revision. */
  readonly respond: <T>(message: Message<T>, response: T, call: GrpcCall) => Promise<Uint8Array>;
}

/** Returns the methods of etcd's Maintenance service, each with its path. */
export function maintenanceMethods(options: Options): readonly (readonly [string, GrpcMethod])[] {
  const { status, respond } = options;
  const snapshots = new Semaphore(SNAPSHOTS_MAX);
  const snapshot = async (stream: MessageStream, call: GrpcCall): Promise<void> => {
    // Read the request although it is empty. Otherwise the stream would be reset when the response ends.
    for await (const _ of stream.requests);
    if (snapshots.isFull) throw overloaded();
    await snapshots.run(() => sendSnapshot(options, stream, call));
  };
  const methods: Readonly<Record<string, GrpcMethod>> = {
    Status: { unary: (_, call) => respond(STATUS_RESPONSE, describeStatus(status()), call) },
    Alarm: {
      unary: (request, call) => respond(ALARM_RESPONSE, { alarms: handleAlarm(request, status()) }, call),
    },
    Defragment: { unary: (_, call) => defragment(options, call) },
    HashKV: { unary: (request, call) => hashKeys(options, request, call) },
    Snapshot: { stream: snapshot },
  };
  return Object.entries(methods).map(([name, method]) => [`/etcdserverpb.Maintenance/${name}`, method]);
}

function describeStatus(status: AgentStatus) {
  const { raft, node, etcd, problems } = status;
  const alarms = activeAlarms(status).map(({ memberId }) => `memberID:${memberId} alarm:NOSPACE`);
  return {
    version: ETCD_VERSION,
    dbSize: etcd.fileBytes,
    dbSizeInUse: etcd.bytes,
    leader: raft.leader === null ? 0 : toEtcdId(raft.leader.nodeId),
    raftIndex: raft.lastIndex,
    raftTerm: raft.term,
    raftAppliedIndex: raft.appliedIndex,
    errors: [...alarms, ...problems.filter(({ subject }) => subject === node.name).map(describeProblem)],
    isLearner: raft.role === "learner",
  };
}

function activeAlarms({ etcd, raft: { leader } }: AgentStatus): readonly Alarm[] {
  return etcd.isFull && leader !== null ? [{ memberId: toEtcdId(leader.nodeId), alarm: NOSPACE }] : [];
}

/** Returns the active alarms for a GET. A disarm request does nothing and returns none, because alarms clear once their cause is gone. */
function handleAlarm(request: Uint8Array, status: AgentStatus): readonly Alarm[] {
  const { action } = ALARM_REQUEST.decode(request);
  if (action === ACTIVATE)
    throw new TrivetError(
      "bad-parameter",
      "Alarms cannot be raised manually. To reject new data, lower etcd-quota.",
    );
  return action === GET ? activeAlarms(status) : [];
}

async function defragment({ kv, database, withHeader }: Options, call: GrpcCall): Promise<Uint8Array> {
  const local = { level: "none", timeoutMs: call.timeoutMs } as const;
  await database.vacuum(local).catch((error: unknown) => {
    // A spare has no files to shrink.
    if (!isTrivetError(error, "not-serving")) throw error;
  });
  return withHeader(await kv.revision(local), new Uint8Array(0));
}

/** Hashes the keys at one revision in this node's replica. Unlike etcd's hash, it excludes the history. */
async function hashKeys(
  { kv, withHeader }: Options,
  request: Uint8Array,
  call: GrpcCall,
): Promise<Uint8Array> {
  const local = { level: "none", timeoutMs: call.timeoutMs } as const;
  const { revision } = HASH_REQUEST.decode(request);
  const at = revision > 0 ? Number(revision) : await kv.revision(local);
  for (let from = ALL_KEYS.key, hash = 0; ;) {
    call.signal.throwIfAborted();
    const page = await kv.read({ kind: "kv-hash", at, from, hash }, local);
    invariant(page.kind === "kv-hash", "the response has the kind of the request");
    if (page.next === null) return withHeader(page.revision, HASH_RESPONSE.encode({ ...page, at }));
    from = page.next;
    hash = page.hash;
  }
}

/** Sends a backup and then its SHA-256, as etcd does. The backup has only the etcd keys, since etcd clients must not read SQL tables. */
async function sendSnapshot(
  { database, scratch, clock }: Options,
  stream: MessageStream,
  call: GrpcCall,
): Promise<void> {
  const send = (blob: Uint8Array, remainingBytes: number): Promise<void> =>
    new Deadline(clock, STALL_MS).race(
      stream.send(SNAPSHOT_RESPONSE.encode({ blob, remainingBytes })),
      readTimeout,
    );
  const path = await scratch.nextPath();
  await database.backUp(path, {
    format: "database",
    only: "etcd",
    level: "linearizable",
    timeoutMs: call.timeoutMs,
  });
  await using file = await scratch.take(path);
  const hash = createHash("sha256");
  let { size: remainingBytes } = await file.stat();
  for await (const blob of file.createReadStream() as AsyncIterable<Buffer>) {
    call.signal.throwIfAborted();
    hash.update(blob);
    remainingBytes -= blob.byteLength;
    await send(blob, remainingBytes);
  }
  await send(hash.digest(), 0);
}

const ALARM = message({ memberId: int(1), alarm: int(2) });
type Alarm = Decoded<typeof ALARM>;
const ALARM_REQUEST = message({ action: int(1) });
const ALARM_RESPONSE = message({ alarms: repeated(nested(2, () => ALARM)) });

const HASH_REQUEST = message({ revision: int(1) });
const HASH_RESPONSE = message({ hash: int(2), compactedRevision: int(3), at: int(4) });

const SNAPSHOT_RESPONSE = message({ remainingBytes: int(2), blob: bytes(3) });
