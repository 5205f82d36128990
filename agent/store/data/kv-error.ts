import type { ErrorCode } from "../../platform/errors.ts";

/** The messages are etcd's own, because its clients compare them (api/v3rpc/rpctypes/error.go). */
export const KV_ERRORS = {
  "kv-compacted": "etcdserver: mvcc: required revision has been compacted",
  "kv-future-revision": "etcdserver: mvcc: required revision is a future revision",
  "kv-no-key": "etcdserver: key is not provided",
  "kv-key-not-found": "etcdserver: key not found",
  "kv-value-given": "etcdserver: value is provided",
  "kv-lease-given": "etcdserver: lease is provided",
  "kv-duplicate-key": "etcdserver: duplicate key given in txn request",
  "kv-too-many-operations": "etcdserver: too many operations in txn request",
  "kv-invalid-sort": "etcdserver: invalid sort option",
  "kv-too-large": "etcdserver: request is too large",
  "kv-answer-too-large": "etcdserver: response is too large: set a limit, or request fewer keys",
  "kv-write-too-large":
    "etcdserver: write reads or deletes over 16 MiB, or returns over 4 MiB: use smaller ranges",
  "kv-no-space": "etcdserver: mvcc: database space exceeded",
  "kv-lease-not-found": "etcdserver: requested lease not found",
  "kv-lease-exists": "etcdserver: lease already exists",
  "kv-lease-ttl-too-large": "etcdserver: too large lease TTL",
} as const satisfies Record<Extract<ErrorCode, `kv-${string}`>, string>;

export type KvErrorCode = keyof typeof KV_ERRORS;

/** The key space rejected a request. */
export class KvError extends Error {
  override readonly name = "KvError";
  readonly code: KvErrorCode;

  constructor(code: KvErrorCode) {
    super(KV_ERRORS[code]);
    this.code = code;
  }
}
