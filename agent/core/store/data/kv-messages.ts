import {
  bool,
  bytes,
  int,
  type Message,
  message,
  nested,
  repeated,
} from "../../../platform/encoding/protobuf.ts";

/** The protobuf messages of the key space, as in etcd 3.6 (api/etcdserverpb/rpc.proto and api/mvccpb/kv.proto). */

/** The header of a response nested in a transaction. The top-level header is added by the responding node, which alone knows its fields. */
const INNER_HEADER = message({ revision: int(3) });

/** The value that a message decodes to. */
type Decoded<M> = M extends Message<infer T> ? Readonly<T> : never;

export const KEY_VALUE = message({
  key: bytes(1),
  createRevision: int(2),
  modRevision: int(3),
  version: int(4),
  value: bytes(5),
  lease: int(6),
});
export type KeyValue = Decoded<typeof KEY_VALUE>;

/** An empty `rangeEnd` selects only `key`. A single zero byte selects all keys from `key` on. */
export interface KeyRange {
  readonly key: Uint8Array;
  readonly rangeEnd: Uint8Array;
}

export const RANGE_REQUEST = message({
  key: bytes(1),
  rangeEnd: bytes(2),
  limit: int(3),
  /** 0 means the current revision. */
  revision: int(4),
  /** 2 means descending. Any other value means ascending. */
  sortOrder: int(5),
  /** Sort by key (0), version (1), create revision (2), mod revision (3) or value (4). */
  sortTarget: int(6),
  serializable: bool(7),
  keysOnly: bool(8),
  countOnly: bool(9),
  minModRevision: int(10),
  maxModRevision: int(11),
  minCreateRevision: int(12),
  maxCreateRevision: int(13),
});
export type RangeRequest = Decoded<typeof RANGE_REQUEST>;

export const RANGE_RESPONSE = message({
  header: nested(1, () => INNER_HEADER),
  kvs: repeated(nested(2, () => KEY_VALUE)),
  more: bool(3),
  count: int(4),
});
export type RangeResponse = Decoded<typeof RANGE_RESPONSE>;

export const PUT_REQUEST = message({
  key: bytes(1),
  value: bytes(2),
  lease: int(3),
  prevKv: bool(4),
  ignoreValue: bool(5),
  ignoreLease: bool(6),
});
export type PutRequest = Decoded<typeof PUT_REQUEST>;

export const PUT_RESPONSE = message({
  header: nested(1, () => INNER_HEADER),
  prevKv: nested(2, () => KEY_VALUE),
});
export type PutResponse = Decoded<typeof PUT_RESPONSE>;

export const DELETE_RANGE_REQUEST = message({
  key: bytes(1),
  rangeEnd: bytes(2),
  prevKv: bool(3),
});
export type DeleteRangeRequest = Decoded<typeof DELETE_RANGE_REQUEST>;

export const DELETE_RANGE_RESPONSE = message({
  header: nested(1, () => INNER_HEADER),
  deleted: int(2),
  prevKvs: repeated(nested(3, () => KEY_VALUE)),
});
export type DeleteRangeResponse = Decoded<typeof DELETE_RANGE_RESPONSE>;

const COMPARE = message({
  /** The operator: equal (0), greater (1), less (2) or not equal (3). */
  result: int(1),
  /** Selects which property of the key is compared. See `COMPARED` in core/store/keyvalue/comparisons.ts. */
  target: int(2),
  key: bytes(3),
  version: int(4),
  createRevision: int(5),
  modRevision: int(6),
  value: bytes(7),
  lease: int(8),
  rangeEnd: bytes(64),
});
export type Compare = Decoded<typeof COMPARE>;

/** Only one field is set. */
export interface RequestOp {
  readonly range: RangeRequest | null;
  readonly put: PutRequest | null;
  readonly deleteRange: DeleteRangeRequest | null;
  readonly txn: TxnRequest | null;
}

const REQUEST_OP: Message<RequestOp> = message({
  range: nested(1, () => RANGE_REQUEST),
  put: nested(2, () => PUT_REQUEST),
  deleteRange: nested(3, () => DELETE_RANGE_REQUEST),
  txn: nested(4, () => TXN_REQUEST),
});

export interface TxnRequest {
  readonly compare: readonly Compare[];
  readonly success: readonly RequestOp[];
  readonly failure: readonly RequestOp[];
}

export const TXN_REQUEST: Message<TxnRequest> = message({
  compare: repeated(nested(1, () => COMPARE)),
  success: repeated(nested(2, () => REQUEST_OP)),
  failure: repeated(nested(3, () => REQUEST_OP)),
});

/** Only the field that matches the request is set. */
export interface ResponseOp {
  readonly range: RangeResponse | null;
  readonly put: PutResponse | null;
  readonly deleteRange: DeleteRangeResponse | null;
  readonly txn: TxnResponse | null;
}

const RESPONSE_OP: Message<ResponseOp> = message({
  range: nested(1, () => RANGE_RESPONSE),
  put: nested(2, () => PUT_RESPONSE),
  deleteRange: nested(3, () => DELETE_RANGE_RESPONSE),
  txn: nested(4, () => TXN_RESPONSE),
});

export interface TxnResponse {
  readonly header: Decoded<typeof INNER_HEADER> | null;
  readonly succeeded: boolean;
  readonly responses: readonly ResponseOp[];
}

export const TXN_RESPONSE: Message<TxnResponse> = message({
  header: nested(1, () => INNER_HEADER),
  succeeded: bool(2),
  responses: repeated(nested(3, () => RESPONSE_OP)),
});

export const COMPACTION_REQUEST = message({
  revision: int(1),
});

/** `type` is 0 for a put and 1 for a delete. For a delete, `kv` has only the key and the revision. */
export const KV_EVENT = message({
  type: int(1),
  kv: nested(2, () => KEY_VALUE),
  prevKv: nested(3, () => KEY_VALUE),
});

export const LEASE_GRANT_REQUEST = message({
  /** In seconds. */
  ttl: int(1),
  /** 0 lets the cluster choose an id. */
  id: int(2),
});

export const LEASE_GRANT_RESPONSE = message({
  id: int(2),
  ttl: int(3),
});

/** Also decodes the id of a `LeaseKeepAliveRequest` or a `LeaseTimeToLiveRequest`. */
export const LEASE_REQUEST = message({ id: int(1) });
