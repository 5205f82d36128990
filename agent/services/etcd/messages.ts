import { bool, bytes, int, message, nested, repeated, text } from "../../platform/encoding/protobuf.ts";

/** The etcd protocol messages other than key-value requests (api/etcdserverpb/rpc.proto of etcd 3.6). */

/** Converts a hexadecimal id to a 64-bit etcd id, using its first 16 digits. */
export function toEtcdId(hex: string): bigint {
  return BigInt(`0x${hex.slice(0, 16) || "0"}`);
}

export type Decoded<Of extends { decode(bytes: Uint8Array): unknown }> = ReturnType<Of["decode"]>;

const HEADER = message({ clusterId: int(1), memberId: int(2), revision: int(3), raftTerm: int(4) });
export type Header = Decoded<typeof HEADER>;

/** The header is the first field of every response, so it can be prepended to a response that was encoded without it. */
export const HEADER_ONLY = message({ header: nested(1, () => HEADER) });

const WATCH_CREATE_REQUEST = message({
  key: bytes(1),
  rangeEnd: bytes(2),
  /** 0 starts the watch at the next revision. */
  startRevision: int(3),
  progressNotify: bool(4),
  /** The events to omit: 0 omits puts, and 1 omits deletes. */
  filters: repeated(int(5)),
  prevKv: bool(6),
  /** 0 lets this node choose the id. */
  watchId: int(7),
  fragment: bool(8),
});
export type WatchCreateRequest = Decoded<typeof WATCH_CREATE_REQUEST>;

/** Exactly one of the fields is set. */
export const WATCH_REQUEST = message({
  create: nested(1, () => WATCH_CREATE_REQUEST),
  cancel: nested(2, () => message({ watchId: int(1) })),
  progress: nested(3, () => message<object>({})),
});

export const WATCH_RESPONSE = message({
  header: nested(1, () => HEADER),
  watchId: int(2),
  created: bool(3),
  canceled: bool(4),
  compactRevision: int(5),
  cancelReason: text(6),
  /** Each item is an encoded `KV_EVENT`. */
  events: repeated(bytes(11)),
});
export type WatchResponse = Decoded<typeof WATCH_RESPONSE>;

export const LEASE_TIME_TO_LIVE_REQUEST = message({ id: int(1), keys: bool(2) });

export const LEASE_TIME_TO_LIVE_RESPONSE = message({
  id: int(2),
  /** The remaining seconds, or -1 if the lease does not exist. */
  ttl: int(3),
  grantedTtl: int(4),
  keys: repeated(bytes(5)),
});

const LEASE_STATUS = message({ id: int(1) });
export const LEASE_LEASES_RESPONSE = message({ leases: repeated(nested(2, () => LEASE_STATUS)) });

export const MEMBER = message({
  id: int(1),
  name: text(2),
  peerUrls: repeated(text(3)),
  clientUrls: repeated(text(4)),
  isLearner: bool(5),
});
export type EtcdMember = Decoded<typeof MEMBER>;

export const MEMBER_LIST_RESPONSE = message({ members: repeated(nested(2, () => MEMBER)) });

export const STATUS_RESPONSE = message({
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

export const AUTHENTICATE_REQUEST = message({ password: text(2) });
export const AUTH_STATUS_RESPONSE = message({ enabled: bool(2) });

/** grpc.health.v1: 1 is SERVING, 2 is NOT_SERVING. */
export const HEALTH_RESPONSE = message({ status: int(1) });
