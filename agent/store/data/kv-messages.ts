import {
  bool,
  bytes,
  type Integer,
  int,
  type Message,
  message,
  nested,
  repeated,
} from "../../platform/protobuf.ts";

/** The protobuf messages of the key space, as in etcd 3.6 (api/etcdserverpb/rpc.proto and api/mvccpb/kv.proto). */

/** The header of a response nested in a transaction. The responding node adds the top-level header, because only it knows all fields. */
interface InnerHeader {
  readonly revision: Integer;
}

const INNER_HEADER: Message<InnerHeader> = message<InnerHeader>({ revision: int(3) });

interface Answer {
  readonly header: InnerHeader | null;
}

export interface KeyValue {
  readonly key: Uint8Array;
  readonly createRevision: Integer;
  readonly modRevision: Integer;
  readonly version: Integer;
  readonly value: Uint8Array;
  readonly lease: Integer;
}

export const KEY_VALUE: Message<KeyValue> = message<KeyValue>({
  key: bytes(1),
  createRevision: int(2),
  modRevision: int(3),
  version: int(4),
  value: bytes(5),
  lease: int(6),
});

/** An empty `rangeEnd` selects only `key`. A single zero byte selects all keys from `key` on. */
export interface KeyRange {
  readonly key: Uint8Array;
  readonly rangeEnd: Uint8Array;
}

export interface RangeRequest extends KeyRange {
  readonly limit: Integer;
  /** 0 means the current revision. */
  readonly revision: Integer;
  /** 2 means descending. Any other value means ascending. */
  readonly sortOrder: Integer;
  /** Sort by key (0), version (1), create revision (2), mod revision (3) or value (4). */
  readonly sortTarget: Integer;
  readonly serializable: boolean;
  readonly keysOnly: boolean;
  readonly countOnly: boolean;
  readonly minModRevision: Integer;
  readonly maxModRevision: Integer;
  readonly minCreateRevision: Integer;
  readonly maxCreateRevision: Integer;
}

export const RANGE_REQUEST: Message<RangeRequest> = message<RangeRequest>({
  key: bytes(1),
  rangeEnd: bytes(2),
  limit: int(3),
  revision: int(4),
  sortOrder: int(5),
  sortTarget: int(6),
  serializable: bool(7),
  keysOnly: bool(8),
  countOnly: bool(9),
  minModRevision: int(10),
  maxModRevision: int(11),
  minCreateRevision: int(12),
  maxCreateRevision: int(13),
});

export interface RangeResponse extends Answer {
  readonly kvs: readonly KeyValue[];
  readonly more: boolean;
  readonly count: Integer;
}

export const RANGE_RESPONSE: Message<RangeResponse> = message<RangeResponse>({
  header: nested(1, () => INNER_HEADER),
  kvs: repeated(nested(2, () => KEY_VALUE)),
  more: bool(3),
  count: int(4),
});

export interface PutRequest {
  readonly key: Uint8Array;
  readonly value: Uint8Array;
  readonly lease: Integer;
  readonly prevKv: boolean;
  readonly ignoreValue: boolean;
  readonly ignoreLease: boolean;
}

export const PUT_REQUEST: Message<PutRequest> = message<PutRequest>({
  key: bytes(1),
  value: bytes(2),
  lease: int(3),
  prevKv: bool(4),
  ignoreValue: bool(5),
  ignoreLease: bool(6),
});

export interface PutResponse extends Answer {
  readonly prevKv: KeyValue | null;
}

export const PUT_RESPONSE: Message<PutResponse> = message<PutResponse>({
  header: nested(1, () => INNER_HEADER),
  prevKv: nested(2, () => KEY_VALUE),
});

export interface DeleteRangeRequest extends KeyRange {
  readonly prevKv: boolean;
}

export const DELETE_RANGE_REQUEST: Message<DeleteRangeRequest> = message<DeleteRangeRequest>({
  key: bytes(1),
  rangeEnd: bytes(2),
  prevKv: bool(3),
});

export interface DeleteRangeResponse extends Answer {
  readonly deleted: Integer;
  readonly prevKvs: readonly KeyValue[];
}

export const DELETE_RANGE_RESPONSE: Message<DeleteRangeResponse> = message<DeleteRangeResponse>({
  header: nested(1, () => INNER_HEADER),
  deleted: int(2),
  prevKvs: repeated(nested(3, () => KEY_VALUE)),
});

export interface Compare extends KeyRange {
  /** See `COMPARISONS`. */
  readonly result: Integer;
  /** See `COMPARED`. */
  readonly target: Integer;
  readonly version: Integer;
  readonly createRevision: Integer;
  readonly modRevision: Integer;
  readonly value: Uint8Array;
  readonly lease: Integer;
}

const COMPARE: Message<Compare> = message<Compare>({
  result: int(1),
  target: int(2),
  key: bytes(3),
  version: int(4),
  createRevision: int(5),
  modRevision: int(6),
  value: bytes(7),
  lease: int(8),
  rangeEnd: bytes(64),
});

/** Only one field is set. */
export interface RequestOp {
  readonly range: RangeRequest | null;
  readonly put: PutRequest | null;
  readonly deleteRange: DeleteRangeRequest | null;
  readonly txn: TxnRequest | null;
}

const REQUEST_OP: Message<RequestOp> = message<RequestOp>({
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

export const TXN_REQUEST: Message<TxnRequest> = message<TxnRequest>({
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

const RESPONSE_OP: Message<ResponseOp> = message<ResponseOp>({
  range: nested(1, () => RANGE_RESPONSE),
  put: nested(2, () => PUT_RESPONSE),
  deleteRange: nested(3, () => DELETE_RANGE_RESPONSE),
  txn: nested(4, () => TXN_RESPONSE),
});

export interface TxnResponse extends Answer {
  readonly succeeded: boolean;
  readonly responses: readonly ResponseOp[];
}

export const TXN_RESPONSE: Message<TxnResponse> = message<TxnResponse>({
  header: nested(1, () => INNER_HEADER),
  succeeded: bool(2),
  responses: repeated(nested(3, () => RESPONSE_OP)),
});

export interface CompactionRequest {
  readonly revision: Integer;
}

export const COMPACTION_REQUEST: Message<CompactionRequest> = message<CompactionRequest>({
  revision: int(1),
});

/** `type` is 0 for a put and 1 for a delete. For a delete, `kv` has only the key and the revision. */
export interface KvEvent {
  readonly type: Integer;
  readonly kv: KeyValue | null;
  readonly prevKv: KeyValue | null;
}

export const KV_EVENT: Message<KvEvent> = message<KvEvent>({
  type: int(1),
  kv: nested(2, () => KEY_VALUE),
  prevKv: nested(3, () => KEY_VALUE),
});

export interface LeaseGrantRequest {
  /** In seconds. */
  readonly ttl: Integer;
  /** 0 lets the cluster choose an id. */
  readonly id: Integer;
}

export const LEASE_GRANT_REQUEST: Message<LeaseGrantRequest> = message<LeaseGrantRequest>({
  ttl: int(1),
  id: int(2),
});

export interface LeaseGrantResponse {
  readonly id: Integer;
  readonly ttl: Integer;
}

export const LEASE_GRANT_RESPONSE: Message<LeaseGrantResponse> = message<LeaseGrantResponse>({
  id: int(2),
  ttl: int(3),
});

/** Also decodes the id of a `LeaseKeepAliveRequest` or a `LeaseTimeToLiveRequest`. */
export interface LeaseRequest {
  readonly id: Integer;
}

export const LEASE_REQUEST: Message<LeaseRequest> = message<LeaseRequest>({ id: int(1) });
