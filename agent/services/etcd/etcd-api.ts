import type { KvService, KvWritten } from "../../core/datastore/kv-service.ts";
import { type AgentStatus, apiUrlFor } from "../../core/status/agent-status.ts";
import { type KvLease, type KvMethod, REQUEST_FIELDS_MAX } from "../../core/store/data/kv.ts";
import { LEASE_GRANT_REQUEST, LEASE_REQUEST } from "../../core/store/data/kv-messages.ts";
import type { Message } from "../../platform/encoding/protobuf.ts";
import type { Random } from "../../platform/random.ts";
import { isTrivetError, messageOf, TrivetError } from "../../platform/trivet-error.ts";
import {
  type GrpcCall,
  type GrpcMethod,
  type MessageStream,
  TIMEOUT_MS,
  type UnaryMethod,
} from "../grpc/grpc.ts";
import * as locks from "./concurrency.ts";
import { type MaintenanceOptions, maintenanceMethods } from "./maintenance.ts";
import {
  AUTH_STATUS_RESPONSE,
  AUTHENTICATE_REQUEST,
  type EtcdMember,
  HEADER_ONLY,
  HEALTH_RESPONSE,
  type Header,
  LEASE_LEASES_RESPONSE,
  LEASE_TIME_TO_LIVE_REQUEST,
  LEASE_TIME_TO_LIVE_RESPONSE,
  MEMBER_LIST_RESPONSE,
  toEtcdId,
} from "./messages.ts";
import { rangeReader } from "./range.ts";
import { refuseToken, refusingTokens } from "./refuse-tokens.ts";
import { watchMethod } from "./watch.ts";

const HEALTH_TIMEOUT_MS = 2_000;
const SERVING = 1;
const NOT_SERVING = 2;
/** The size of a generated lease ID, small enough to be exact as a JavaScript number. Clients may choose larger IDs. */
const LEASE_ID_BYTES = 6;
/** The default interval between a watch's progress notifications. kubeadm and k3s configure the same value for etcd. */
const PROGRESS_MS = 5_000;

export interface EtcdApiOptions extends MaintenanceOptions {
  /** Returns the last announced status, which is cheap enough to read for every response header. */
  readonly recentStatus: () => AgentStatus;
  /** How often an idle watch with `progress_notify` gets the current revision. */
  readonly progressMs?: number;
}

/** Returns the supported gRPC methods of etcd 3, by path. */
export function etcdMethods(options: EtcdApiOptions): ReadonlyMap<string, GrpcMethod> {
  const { kv, status, recentStatus, progressMs = PROGRESS_MS, clock, random } = options;
  const header = (revision: number): Header => buildHeader(recentStatus(), revision);
  const withHeader = (revision: number, response: Uint8Array): Uint8Array =>
    Buffer.concat([HEADER_ONLY.encode({ header: header(revision) }), response]);
  const write =
    (method: KvMethod): UnaryMethod =>
    async (request, { timeoutMs }) => {
      const { revision, response } = await kv.write(method, request, { timeoutMs });
      return withHeader(revision, response);
    };
  const respond = async <T>(message: Message<T>, response: T, { timeoutMs }: GrpcCall): Promise<Uint8Array> =>
    withHeader(await kv.revision({ level: "none", timeoutMs }), message.encode(response));
  const leases = async (id: KvLease["id"], { timeoutMs }: GrpcCall): Promise<readonly KvLease[]> => {
    const found = await kv.read({ kind: "kv-leases", id }, { level: "linearizable", timeoutMs });
    return found.kind === "kv-leases" ? found.leases : [];
  };
  const grantLease = async (request: Uint8Array, { timeoutMs }: GrpcCall): Promise<Uint8Array> => {
    const wanted = LEASE_GRANT_REQUEST.decode(request, REQUEST_FIELDS_MAX);
    const grant = (id: KvLease["id"]): Promise<KvWritten> =>
      kv.write("lease-grant", LEASE_GRANT_REQUEST.encode({ ...wanted, id }), { timeoutMs });
    const { revision, response } = wanted.id === 0 ? await grantNew(grant, random) : await grant(wanted.id);
    return withHeader(revision, response);
  };
  const api = { kv, withHeader, grantLease };
  const readRange = rangeReader(kv, clock);

  const unary: Readonly<Record<string, UnaryMethod>> = {
    "etcdserverpb.KV/Range": async (request, call) => {
      const { revision, chunks } = await readRange(request, call);
      return [HEADER_ONLY.encode({ header: header(revision) }), ...chunks];
    },
    "etcdserverpb.KV/Put": write("put"),
    "etcdserverpb.KV/DeleteRange": write("delete-range"),
    "etcdserverpb.KV/Txn": write("txn"),
    "etcdserverpb.KV/Compact": write("compact"),
    "etcdserverpb.Lease/LeaseGrant": grantLease,
    "etcdserverpb.Lease/LeaseRevoke": write("lease-revoke"),
    "etcdserverpb.Lease/LeaseTimeToLive": async (request, call) => {
      const { id, keys } = LEASE_TIME_TO_LIVE_REQUEST.decode(request, REQUEST_FIELDS_MAX);
      const [lease] = id === 0 ? [] : await leases(id, call);
      const leftS = lease ? Math.max(0, Math.ceil((lease.expiresMs - clock.wallMs()) / 1_000)) : -1;
      const response = { id, ttl: leftS, grantedTtl: lease?.ttl ?? 0, keys: keys && lease ? lease.keys : [] };
      return respond(LEASE_TIME_TO_LIVE_RESPONSE, response, call);
    },
    "etcdserverpb.Lease/LeaseLeases": async (_, call) =>
      respond(LEASE_LEASES_RESPONSE, { leases: await leases(0, call) }, call),
    "etcdserverpb.Cluster/MemberList": (_, call) =>
      respond(MEMBER_LIST_RESPONSE, { members: describeMembers(status(), call.origin) }, call),
    "etcdserverpb.Auth/AuthStatus": (_, call) => respond(AUTH_STATUS_RESPONSE, { enabled: false }, call),
    "etcdserverpb.Auth/Authenticate": async (request) => {
      refuseToken(AUTHENTICATE_REQUEST.decode(request, REQUEST_FIELDS_MAX).password);
      // Keep this exact text: a client that is configured with a password recognizes it, and continues without a token.
      throw new TrivetError("bad-parameter", "etcdserver: authentication is not enabled");
    },
    "v3lockpb.Lock/Unlock": async (...args) => locks.unlock(api, ...args),
    "v3electionpb.Election/Proclaim": async (...args) => locks.proclaim(api, ...args),
    "v3electionpb.Election/Leader": async (...args) => locks.leader(api, ...args),
    "v3electionpb.Election/Resign": async (...args) => locks.resign(api, ...args),
    "grpc.health.v1.Health/Check": async () =>
      HEALTH_RESPONSE.encode({
        status: (await checkHealth(kv, "linearizable")) === null ? SERVING : NOT_SERVING,
      }),
  };
  const keepAlive = async ({ requests, send }: MessageStream): Promise<void> => {
    for await (const request of requests) {
      const kept = LEASE_REQUEST.encode(LEASE_REQUEST.decode(request, REQUEST_FIELDS_MAX));
      const { revision, response } = await kv.write("lease-keep-alive", kept, { timeoutMs: TIMEOUT_MS });
      await send(withHeader(revision, response));
    }
  };
  const methods = new Map<string, GrpcMethod>([
    ...Object.entries(unary).map(([path, method]) => [`/${path}`, { unary: method }] as const),
    ...maintenanceMethods({ ...options, withHeader, respond }),
    ["/etcdserverpb.Watch/Watch", { stream: watchMethod({ kv, header, progressMs, clock }) }],
    ["/etcdserverpb.Lease/LeaseKeepAlive", { stream: keepAlive }],
    // Lock and Campaign are unary, but may wait forever. They are served as streams, so that they do not delay other calls or a shutdown.
    ["/v3lockpb.Lock/Lock", { stream: async (...args) => locks.acquire(api, ...args, "lock") }],
    ["/v3electionpb.Election/Campaign", { stream: async (...args) => locks.acquire(api, ...args) }],
    ["/v3electionpb.Election/Observe", { stream: async (...args) => locks.observe(api, ...args) }],
  ]);
  return new Map(methods.entries().map(([path, method]) => [path, refusingTokens(method)]));
}

/** Tries a read at `level`. Resolves with null if it succeeds, and otherwise with the error message. */
export function checkHealth(kv: KvService, level: "none" | "linearizable"): Promise<string | null> {
  return kv.revision({ level, timeoutMs: HEALTH_TIMEOUT_MS }).then(() => null, messageOf);
}

/** Grants a lease with a random unused id. */
async function grantNew(grant: (id: number) => Promise<KvWritten>, random: Random): Promise<KvWritten> {
  for (;;) {
    const id = Buffer.from(random.bytes(LEASE_ID_BYTES)).readUIntBE(0, LEASE_ID_BYTES) + 1;
    try {
      return await grant(id);
    } catch (error) {
      if (!isTrivetError(error, "kv-lease-exists")) throw error;
    }
  }
}

function buildHeader({ cluster, node, raft }: AgentStatus, revision: number): Header {
  return {
    clusterId: toEtcdId(cluster.id ?? ""),
    memberId: toEtcdId(node.id),
    revision,
    raftTerm: raft.term,
  };
}

/** Lists the members. Clients switch to the listed URLs, so list only URLs that the caller can reach and that have `origin`'s scheme. */
function describeMembers(status: AgentStatus, origin: string): readonly EtcdMember[] {
  const { protocol, host } = new URL(origin.startsWith("unix:") ? "unix:" : origin);
  const way = { isNetwork: protocol === "https:", host };
  return status.members.map((member) => {
    const { nodeId, name, role, etcd } = member;
    const alike = etcd?.startsWith(protocol) ? etcd : null;
    const url =
      nodeId === status.node.id ? origin : apiUrlFor({ ...member, api: alike, https: alike }, way, status);
    return {
      id: toEtcdId(nodeId),
      name,
      peerUrls: [],
      clientUrls: url ? [url] : [],
      isLearner: role === "learner",
    };
  });
}
