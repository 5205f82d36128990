import { createHash } from "node:crypto";
import type { AgentStatus } from "../membership/view/agent-status.ts";
import type { Clock } from "../platform/clock.ts";
import type { Scratch } from "../platform/files/scratch-directory.ts";
import { invariant } from "../platform/invariant.ts";
import {
  bool,
  bytes,
  type Integer,
  int,
  type Message,
  message,
  nested,
  repeated,
  text,
} from "../platform/protobuf.ts";
import { isTrivetError, TrivetError } from "../platform/trivet-error.ts";
import { Deadline } from "../replica/deadline.ts";
import type { KvService } from "../replica/kv-service.ts";
import { overloaded, readTimeout } from "../replica/sql-errors.ts";
import type { DatabaseService } from "../replica/sql-service.ts";
import { ALL_KEYS } from "../store/data/kv.ts";
import type { GrpcCall, GrpcMethods, MessageStream, UnaryMethod } from "./grpc.ts";
import { idOf } from "./messages.ts";

/** Clients use the version to detect which features the server supports. */
export const ETCD_VERSION = "3.6.0";

/** Each snapshot uses disk space until its client has read it. */
const SNAPSHOTS_MAX = 2;
/** A client that stops reading its snapshot for this long is disconnected. */
const STALL_MS = 60_000;
/** Enum values of `AlarmRequest.action` (GET, ACTIVATE) and `AlarmMember.alarm` (NOSPACE). */
const [GET, ACTIVATE, NOSPACE] = [0, 1, 1];

/** The dependencies for creating snapshots. */
export interface SnapshotParts {
  readonly database: Pick<DatabaseService, "backUp" | "vacuum">;
  readonly scratch: Scratch;
}

interface MaintenanceOptions extends SnapshotParts {
  readonly kv: KvService;
  readonly status: () => AgentStatus;
  readonly clock: Clock;
  readonly withHeader: (revision: number, answer: Uint8Array) => Uint8Array;
  readonly timeoutOf: (call: GrpcCall) => number;
}

/** Returns the methods of etcd's Maintenance service, by path. */
export function maintenanceMethods(options: MaintenanceOptions): GrpcMethods {
  const { kv, status, withHeader, timeoutOf } = options;
  const tell = (answer: (request: Uint8Array) => Uint8Array): { readonly unary: UnaryMethod } => ({
    unary: async (request, call) =>
      withHeader(await kv.present({ level: "none", timeoutMs: timeoutOf(call) }), answer(request)),
  });
  let snapshots = 0;
  const snapshot = async (stream: MessageStream, call: GrpcCall): Promise<void> => {
    // The request is empty. A stream whose request is unread would be reset at its end.
    for await (const _ of stream.requests);
    if (snapshots >= SNAPSHOTS_MAX) throw overloaded();
    snapshots += 1;
    try {
      await sendSnapshot(options, stream, call);
    } finally {
      snapshots -= 1;
    }
  };
  const methods = {
    Status: tell(() => STATUS_RESPONSE.encode(describeStatus(status()))),
    Alarm: tell((request) => ALARM_RESPONSE.encode({ alarms: answerAlarm(request, status()) })),
    Defragment: { unary: (_: Uint8Array, call: GrpcCall) => defragment(options, call) },
    HashKV: { unary: (request: Uint8Array, call: GrpcCall) => hashKeys(options, request, call) },
    Snapshot: { stream: snapshot },
  };
  return new Map(
    Object.entries(methods).map(([name, method]) => [`/etcdserverpb.Maintenance/${name}`, method]),
  );
}

function describeStatus(status: AgentStatus): StatusResponse {
  const { raft, node, etcd } = status;
  const { term: raftTerm, lastIndex: raftIndex, appliedIndex: raftAppliedIndex, leader } = raft;
  const alarms = alarmsOf(status).map(({ memberId }) => `memberID:${memberId} alarm:NOSPACE`);
  return {
    ...{ version: ETCD_VERSION, dbSize: etcd.fileBytes, dbSizeInUse: etcd.bytes },
    ...{ leader: leader === null ? 0 : idOf(leader.nodeId), raftIndex, raftTerm, raftAppliedIndex },
    errors: [...alarms, ...node.conditions],
    isLearner: raft.role === "learner",
  };
}

function alarmsOf({ etcd, raft: { leader } }: AgentStatus): readonly Alarm[] {
  return etcd.isFull && leader !== null ? [{ memberId: idOf(leader.nodeId), alarm: NOSPACE }] : [];
}

/** An alarm lasts as long as its cause, so a request to disarm one reports that none was disarmed. */
function answerAlarm(request: Uint8Array, status: AgentStatus): readonly Alarm[] {
  const { action } = ALARM_REQUEST.decode(request);
  if (action === ACTIVATE)
    throw new TrivetError(
      "bad-parameter",
      "Alarms cannot be raised manually. To reject new data, lower etcd-quota.",
    );
  return action === GET ? alarmsOf(status) : [];
}

async function defragment(
  { kv, database, withHeader, timeoutOf }: MaintenanceOptions,
  call: GrpcCall,
): Promise<Uint8Array> {
  const own = { level: "none", timeoutMs: timeoutOf(call) } as const;
  await database.vacuum(own).catch((error: unknown) => {
    // A spare has no files to shrink.
    if (!isTrivetError(error, "not-serving")) throw error;
  });
  return withHeader(await kv.present(own), new Uint8Array(0));
}

/** Hashes the keys at one revision in this node's replica. Unlike etcd's hash, it excludes the history. */
async function hashKeys(
  { kv, withHeader, timeoutOf }: MaintenanceOptions,
  request: Uint8Array,
  call: GrpcCall,
): Promise<Uint8Array> {
  const own = { level: "none", timeoutMs: timeoutOf(call) } as const;
  const { revision } = HASH_REQUEST.decode(request);
  const at = revision > 0 ? Number(revision) : await kv.present(own);
  for (let from = ALL_KEYS.key, hash = 0; ; ) {
    call.signal.throwIfAborted();
    const page = await kv.read({ kind: "kv-hash", at, from, hash }, own);
    invariant(page.kind === "kv-hash", "answered as asked");
    if (page.next === null) return withHeader(page.revision, HASH_RESPONSE.encode({ ...page, at }));
    [from, hash] = [page.next, page.hash];
  }
}

/** Sends a backup followed by its SHA-256, as etcd does. It contains only the key space, since etcd clients may not read the SQL tables. */
async function sendSnapshot(
  { database, scratch, clock, timeoutOf }: MaintenanceOptions,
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
    timeoutMs: timeoutOf(call),
  });
  const file = await scratch.take(path);
  try {
    const hash = createHash("sha256");
    let { size: remainingBytes } = await file.stat();
    for await (const blob of file.createReadStream() as AsyncIterable<Buffer>) {
      call.signal.throwIfAborted();
      hash.update(blob);
      remainingBytes -= blob.byteLength;
      await send(blob, remainingBytes);
    }
    await send(hash.digest(), 0);
  } finally {
    await file.close();
  }
}

interface Alarm {
  readonly memberId: Integer;
  readonly alarm: Integer;
}

const ALARM = message<Alarm>({ memberId: int(1), alarm: int(2) });
const ALARM_REQUEST = message<{ readonly action: Integer }>({ action: int(1) });
const ALARM_RESPONSE = message<{ readonly alarms: readonly Alarm[] }>({
  alarms: repeated(nested(2, () => ALARM)),
});

const HASH_REQUEST = message<{ readonly revision: Integer }>({ revision: int(1) });
const HASH_RESPONSE = message<Readonly<Record<"hash" | "compactedRevision" | "at", Integer>>>({
  hash: int(2),
  compactedRevision: int(3),
  at: int(4),
});

const SNAPSHOT_RESPONSE = message<{ readonly remainingBytes: Integer; readonly blob: Uint8Array }>({
  remainingBytes: int(2),
  blob: bytes(3),
});

interface StatusResponse {
  readonly version: string;
  readonly dbSize: Integer;
  readonly leader: Integer;
  readonly raftIndex: Integer;
  readonly raftTerm: Integer;
  readonly raftAppliedIndex: Integer;
  readonly errors: readonly string[];
  readonly dbSizeInUse: Integer;
  readonly isLearner: boolean;
}

const STATUS_RESPONSE: Message<StatusResponse> = message<StatusResponse>({
  version: text(2),
  dbSize: int(3),
  leader: int(4),
  raftIndex: int(5),
  raftTerm: int(6),
  raftAppliedIndex: int(7),
  errors: repeated(text(8)),
  dbSizeInUse: int(9),
  isLearner: bool(10),
});
