/**
 * Every error code, and what it means to the caller. Callers read these traits instead of keeping lists of codes.
 *
 * Codes are stable, because clients and scripts match on them. If you are unsure about a new code, make it `FAILED`, which promises
 * nothing. A wrong `not-done` or `refused` can make a client apply a write twice.
 */
export interface ErrorTraits {
  /**
   * The outcome of this attempt only. An earlier attempt at the same write may have had a different outcome.
   * - `refused`: nothing was changed, because the request itself was rejected.
   * - `not-done`: nothing was changed, and the same request may succeed later.
   * - `unknown`: a write may have been applied. A retry is safe only with the same session and sequence number.
   */
  readonly outcome: "refused" | "not-done" | "unknown";
  /**
   * The kind of retry that may succeed. If this field is absent, the agent does not retry.
   * - `resend`: the request or its response did not get through.
   * - `other-node`: this node cannot serve now, but another one may.
   * - `later`: the cluster cannot serve now.
   */
  readonly retry?: "resend" | "other-node" | "later";
  /** The HTTP status (RFC 9110 15). 500 is logged as an internal error. */
  readonly http: number;
  /**
   * The gRPC status, which defaults to FAILED_PRECONDITION. The optional text replaces the error's message, because etcd's clients
   * recognize errors by their text (api/v3rpc/rpctypes/error.go).
   */
  readonly grpc?: readonly [status: number, text?: string];
  /** The agent cannot start until an operator fixes the agent's settings, its data directory or a conflicting program. */
  readonly blocksStart?: true;
  /** If a statement is refused with this code, the whole request fails, because the later statements depend on the refused one. */
  readonly failsRequest?: true;
}

export const GRPC_STATUS = {
  ok: 0,
  cancelled: 1,
  unknown: 2,
  invalidArgument: 3,
  notFound: 5,
  resourceExhausted: 8,
  failedPrecondition: 9,
  outOfRange: 11,
  unimplemented: 12,
  unavailable: 14,
} as const;

const NO_LEADER = [GRPC_STATUS.unavailable, "etcdserver: no leader"] as const;
const STOPPED = [GRPC_STATUS.unavailable, "etcdserver: server stopped"] as const;
const UNHEALTHY = [GRPC_STATUS.unavailable, "etcdserver: unhealthy cluster"] as const;
const TIMED_OUT = [GRPC_STATUS.unavailable, "etcdserver: request timed out"] as const;
const TOO_MANY = [GRPC_STATUS.resourceExhausted, "etcdserver: too many requests"] as const;
const NO_SPACE = [GRPC_STATUS.resourceExhausted, "etcdserver: mvcc: database space exceeded"] as const;

const MISDIRECTED: ErrorTraits = { outcome: "not-done", retry: "resend", http: 503 };
const NODE_UNAVAILABLE: ErrorTraits = { outcome: "not-done", retry: "other-node", http: 503 };
const CLUSTER_UNAVAILABLE: ErrorTraits = { outcome: "not-done", retry: "later", http: 503 };
const RESPONSE_LOST: ErrorTraits = { outcome: "unknown", retry: "resend", http: 504 };
const FAILED: ErrorTraits = { outcome: "unknown", http: 500 };
const BLOCKS_START: ErrorTraits = { ...FAILED, blocksStart: true };
/** A statement's error is returned as a result within a 200 response, so the HTTP status here is only a placeholder. */
const BAD_STATEMENT = refused(500);
const FAILS_REQUEST: ErrorTraits = { ...BAD_STATEMENT, failsRequest: true };

function refused(http: number): ErrorTraits {
  return { outcome: "refused", http };
}

/** The traits of an error that only etcd's clients receive. It needs no gRPC text, because its message is already the one etcd uses. */
function etcdRefused(status: number): ErrorTraits {
  return { ...refused(500), grpc: [status] };
}

export const ERRORS = {
  // The request did not reach a node that can execute it.
  "no-route": MISDIRECTED,
  "not-leader": MISDIRECTED,
  stopping: { ...MISDIRECTED, grpc: STOPPED },
  // The receiver has not joined the cluster yet, or has left it.
  "unknown-method": MISDIRECTED,

  // One node cannot serve now.
  busy: NODE_UNAVAILABLE,
  damaged: { ...NODE_UNAVAILABLE, grpc: STOPPED },
  "not-serving": { ...NODE_UNAVAILABLE, grpc: STOPPED },
  "other-cluster": NODE_UNAVAILABLE,
  overloaded: { ...NODE_UNAVAILABLE, grpc: TOO_MANY },
  "snapshot-gone": NODE_UNAVAILABLE,
  "snapshot-not-ready": NODE_UNAVAILABLE,
  "store-busy": { ...NODE_UNAVAILABLE, grpc: TOO_MANY },
  "store-closed": { ...NODE_UNAVAILABLE, grpc: STOPPED },
  "store-damaged": { ...NODE_UNAVAILABLE, grpc: STOPPED, blocksStart: true },
  "store-stuck": { ...NODE_UNAVAILABLE, grpc: UNHEALTHY },

  // The cluster cannot serve now, so asking another node would not help.
  "disk-full": { ...CLUSTER_UNAVAILABLE, http: 507, grpc: NO_SPACE },
  "no-leader": { ...CLUSTER_UNAVAILABLE, grpc: NO_LEADER },
  recovering: CLUSTER_UNAVAILABLE,
  // The sender has reached its own limit of pending requests.
  "too-many-requests": CLUSTER_UNAVAILABLE,

  // The request was sent, and no response came.
  "bus-closed": RESPONSE_LOST,
  "outcome-unknown": { ...RESPONSE_LOST, grpc: TIMED_OUT },
  "peer-down": RESPONSE_LOST,
  "request-aborted": RESPONSE_LOST,
  "request-timeout": RESPONSE_LOST,

  // The caller's deadline has passed.
  leaving: { outcome: "unknown", http: 504 },
  "query-timeout": { outcome: "unknown", http: 504, grpc: TIMED_OUT },
  timeout: { outcome: "unknown", retry: "later", http: 504, grpc: TIMED_OUT },

  // With these errors, this attempt or an earlier one may have executed the write, but the client cannot get the result.
  "answer-too-large": { outcome: "unknown", http: 422, grpc: TIMED_OUT },
  "session-expired": { outcome: "unknown", http: 410 },
  "session-stale": { outcome: "unknown", http: 409 },

  // HTTP requests
  "bad-parameter": refused(400),
  "bad-request": refused(400),
  "body-too-large": refused(413),
  "client-gone": refused(400),
  "expectation-failed": refused(417),
  "headers-too-large": refused(431),
  "malformed-json": refused(400),
  "method-not-allowed": refused(405),
  "not-found": refused(404),
  "slow-request": refused(408),
  "too-large": refused(413),
  "unsupported-encoding": refused(415),
  "wrong-shape": refused(400),

  // Access and keys
  "foreign-host": refused(403),
  "foreign-node": FAILED,
  "foreign-origin": refused(403),
  "key-changing": FAILED,
  "mqtt-denied": FAILED,
  "name-taken": refused(409),
  "no-cluster-key": refused(409),
  "no-token": refused(401),
  "not-operator": refused(403),
  "role-too-low": refused(403),
  "tls-not-trusted": FAILED,
  "too-many-failures": refused(429),
  "too-many-tokens": refused(409),
  "unknown-token": refused(404),
  "wrong-token": refused(401),

  // SQL
  attach: FAILS_REQUEST,
  "broken-index": BAD_STATEMENT,
  "conflict-rollback": BAD_STATEMENT,
  constraint: BAD_STATEMENT,
  "empty-statement": BAD_STATEMENT,
  "file-layout": BAD_STATEMENT,
  "nul-in-sql": BAD_STATEMENT,
  "planner-statistics": BAD_STATEMENT,
  pragma: FAILS_REQUEST,
  "pragma-function": BAD_STATEMENT,
  "query-failed": refused(422),
  "query-only": BAD_STATEMENT,
  "read-only": BAD_STATEMENT,
  "refused-function": BAD_STATEMENT,
  "reserved-name": BAD_STATEMENT,
  "result-too-large": refused(422),
  "rowid-exhausted": BAD_STATEMENT,
  "several-statements": BAD_STATEMENT,
  "sql-error": refused(422),
  "temporary-object": FAILS_REQUEST,
  "too-expensive": refused(422),
  "transaction-control": FAILS_REQUEST,
  undone: BAD_STATEMENT,
  "unexpected-changes": BAD_STATEMENT,
  vacuum: BAD_STATEMENT,
  "value-refused": refused(422),
  "value-too-large": BAD_STATEMENT,
  "wrong-parameters": BAD_STATEMENT,

  // Objects
  conflict: refused(412),
  "invalid-object": refused(400),
  "no-such-object": refused(404),
  "reserved-kind": refused(403),
  "not-capturable": refused(400),
  "revision-compacted": refused(410),
  "revision-unknown": refused(409),

  // The etcd API
  "grpc-cancelled": etcdRefused(GRPC_STATUS.cancelled),
  "grpc-invalid": etcdRefused(GRPC_STATUS.invalidArgument),
  "grpc-unimplemented": etcdRefused(GRPC_STATUS.unimplemented),
  "grpc-unknown": etcdRefused(GRPC_STATUS.unknown),
  "kv-answer-too-large": etcdRefused(GRPC_STATUS.resourceExhausted),
  "kv-compacted": etcdRefused(GRPC_STATUS.outOfRange),
  "kv-duplicate-key": etcdRefused(GRPC_STATUS.invalidArgument),
  "kv-future-revision": etcdRefused(GRPC_STATUS.outOfRange),
  "kv-invalid-sort": etcdRefused(GRPC_STATUS.invalidArgument),
  "kv-key-not-found": etcdRefused(GRPC_STATUS.invalidArgument),
  "kv-lease-exists": etcdRefused(GRPC_STATUS.failedPrecondition),
  "kv-lease-given": etcdRefused(GRPC_STATUS.invalidArgument),
  "kv-lease-not-found": etcdRefused(GRPC_STATUS.notFound),
  "kv-lease-ttl-too-large": etcdRefused(GRPC_STATUS.outOfRange),
  "kv-no-key": etcdRefused(GRPC_STATUS.invalidArgument),
  "kv-no-space": etcdRefused(GRPC_STATUS.resourceExhausted),
  "kv-too-large": etcdRefused(GRPC_STATUS.invalidArgument),
  "kv-too-many-operations": etcdRefused(GRPC_STATUS.invalidArgument),
  "kv-value-given": etcdRefused(GRPC_STATUS.invalidArgument),
  "kv-write-too-large": etcdRefused(GRPC_STATUS.resourceExhausted),
  "malformed-protobuf": etcdRefused(GRPC_STATUS.invalidArgument),

  // Backup and restore
  "backup-failed": FAILED,
  "load-superseded": refused(409),
  "no-backup-space": refused(507),
  "no-load-space": refused(507),
  "not-a-database": refused(400),
  "not-loadable": refused(422),

  // Membership
  "ambiguous-node": refused(409),
  "change-pending": FAILED,
  "founding-late": FAILED,
  "invalid-configuration": FAILED,
  "last-node": refused(409),
  "member-active": FAILED,
  "member-retired": FAILED,
  "members-fixed": refused(409),
  "no-cluster": { outcome: "not-done", http: 409, grpc: NO_LEADER },
  "no-replica": FAILED,
  "no-quorum": FAILED,
  "no-vote": FAILED,
  "node-alive": refused(409),
  "not-a-member": FAILED,
  "not-elected": { ...FAILED, http: 409 },
  "not-this-member": FAILED,
  promised: FAILED,
  "release-too-old": refused(409),
  "unknown-node": refused(404),

  // Recovery from a lost quorum
  "better-replica": refused(409),
  "not-lost": refused(409),
  "silent-replica": refused(409),
  "two-histories": refused(409),
  "unheard-nodes": refused(409),
  "unusable-replica": refused(409),

  // Snapshots
  "replica-damaged": FAILED,
  "other-history": FAILED,
  "chunk-damaged": FAILED,
  "snapshot-corrupt": FAILED,
  "snapshot-failed": FAILED,
  "snapshot-superseded": FAILED,
  "snapshot-too-old": FAILED,
  "snapshot-unfit": FAILED,
  "source-failed": FAILED,

  // The log, the database and the data directory
  "cluster-mismatch": BLOCKS_START,
  "data-locked": BLOCKS_START,
  "data-unreadable": BLOCKS_START,
  "disk-hangs": FAILED,
  "identity-mismatch": BLOCKS_START,
  "identity-unreadable": BLOCKS_START,
  "keys-unreadable": BLOCKS_START,
  "log-behind-store": BLOCKS_START,
  "log-busy": FAILED,
  "log-closed": FAILED,
  "log-corrupt": BLOCKS_START,
  "log-failed": FAILED,
  "log-full": FAILED,
  "log-lost": BLOCKS_START,
  "log-unproven": BLOCKS_START,
  "log-version": BLOCKS_START,
  "node-left": BLOCKS_START,
  "store-failed": { ...FAILED, grpc: STOPPED },

  // Listeners
  "address-unavailable": BLOCKS_START,
  "listen-failed": FAILED,
  "port-in-use": BLOCKS_START,
  "port-not-permitted": BLOCKS_START,
  "socket-unavailable": BLOCKS_START,

  // Fleet and firmware
  "artifact-untrusted": refused(403),
  "artifact-unusable": refused(400),
  "broker-unreachable": FAILED,
  "database-unavailable": FAILED,
  "database-unusable": BLOCKS_START,
  "channel-untrusted": FAILED,
  "document-refused": refused(409),
  "document-untrusted": FAILED,
  "download-failed": FAILED,
  "download-mismatch": refused(422),
  "enrolment-unusable": refused(400),
  "grant-refused": refused(403),
  "grant-untrusted": refused(403),
  "hook-unusable": refused(422),
  "installation-running": { outcome: "not-done", http: 409 },
  "installer-unreachable": FAILED,
  "no-install-hook": refused(422),
  "no-space": { outcome: "not-done", http: 507 },
  "order-untrusted": FAILED,
  "report-untrusted": FAILED,
  "revocations-untrusted": FAILED,
  "signing-key-unusable": refused(422),
  "tunnel-failed": FAILED,
  "workload-failed": refused(422),
  "wrong-board": refused(422),
  "wrong-release": refused(409),

  // Kubernetes and failover
  "bad-image": FAILED,
  "kubernetes-api": FAILED,
  "kubernetes-host": FAILED,
  "no-fence": FAILED,
  "not-drained": { ...FAILED, http: 409 },
  "too-many-boxes": FAILED,

  // The command line
  "try-next-agent": FAILED,
  // The CLI shows only the message, not the code. So use `command-failed` unless a caller needs to recognize the failure.
  "command-failed": FAILED,
  interrupted: FAILED,
  "no-keys": FAILED,
  "not-connected": FAILED,
  "not-trivet": FAILED,
  "publish-unconfirmed": FAILED,
  "other-agent": FAILED,
  unreachable: FAILED,

  // Any part of the agent
  "agent-failed": FAILED,
  internal: FAILED,
  // The outcome is unknown, because the malformed message may be the response to a write that was applied.
  "malformed-message": FAILED,
} satisfies Record<string, ErrorTraits>;

export type ErrorCode = keyof typeof ERRORS;

/**
 * Validates a code that arrived as text: from another node, an API, the database's thread or a stored result. A code that this release
 * does not know becomes `internal`, whose outcome is unknown.
 */
export function parseErrorCode(text: string): ErrorCode {
  return Object.hasOwn(ERRORS, text) ? (text as ErrorCode) : "internal";
}

export function errorTraits(code: ErrorCode): ErrorTraits {
  return ERRORS[code];
}
