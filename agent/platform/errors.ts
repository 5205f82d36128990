/**
 * Every error code, and what it means to the caller. Callers read these traits instead of keeping lists of codes.
 *
 * Add a code only if a client or a caller must tell it from the others. Otherwise throw `failed`, which promises nothing, or `refused` or
 * `cannot-start`. Public codes are stable, because clients match on them. A wrong `not-done` or `refused` outcome can make a client apply a
 * write twice.
 *
 * `npm run docs:reference` copies the comments in `PUBLIC_ERRORS` to docs/reference/errors.md.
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

/** The codes that a client can receive. */
export const PUBLIC_ERRORS = {
  // The request did not reach a node that can execute it
  /** This node has no connection to the node that must execute the request, so it did not send the request. */
  "no-route": MISDIRECTED,
  /** The request needs the leader, and this node is not the leader, or lost the leadership before the write was committed. */
  "not-leader": MISDIRECTED,
  /** The node is shutting down. Use another node. */
  stopping: { ...MISDIRECTED, grpc: STOPPED },
  /** The receiving node does not handle this kind of request now, usually because it has not joined the cluster yet or has left it. */
  "unknown-method": MISDIRECTED,

  // One node cannot serve now
  /** The node is occupied, for example with another backup or restore, or has only just started. Try again later. */
  busy: NODE_UNAVAILABLE,
  /** The node has found corrupt data, and is waiting for a fresh copy from another node. Use another node. */
  damaged: { ...NODE_UNAVAILABLE, grpc: STOPPED },
  /** The node has not loaded its data yet, or it holds no replica and found no other node to serve the request. */
  "not-serving": { ...NODE_UNAVAILABLE, grpc: STOPPED },
  /** The node at this address belongs to a different cluster than the request is meant for. */
  "other-cluster": NODE_UNAVAILABLE,
  /** The node has reached a limit on pending requests, watches or unread responses. Try again later, or use another node. */
  overloaded: { ...NODE_UNAVAILABLE, grpc: TOO_MANY },
  /** The snapshot that another node was downloading is no longer available, so that node has to request a new one. */
  "snapshot-gone": NODE_UNAVAILABLE,
  /** The node cannot provide a snapshot yet, because its databases are still recovering from a crash. */
  "snapshot-not-ready": NODE_UNAVAILABLE,
  /** The database is occupied with earlier writes, a snapshot or a backup, and the request could not wait any longer. */
  "store-busy": { ...NODE_UNAVAILABLE, grpc: TOO_MANY },
  /** The node closed its database before the operation finished. */
  "store-closed": { ...NODE_UNAVAILABLE, grpc: STOPPED },
  /** A database file on this node is corrupt. The node needs a fresh copy from another node. */
  "store-damaged": { ...NODE_UNAVAILABLE, grpc: STOPPED, blocksStart: true },
  /** The leader's database has stopped making progress, and no other voter is ready to take over. Check `trivet status` and the disks. */
  "store-stuck": { ...NODE_UNAVAILABLE, grpc: UNHEALTHY },

  // The whole cluster cannot serve now
  /** Free disk space is below the setting `disk-watermark`, or too small for an upload. Delete data or free some space. */
  "disk-full": { ...CLUSTER_UNAVAILABLE, http: 507, grpc: NO_SPACE },
  /** The cluster has no leader, usually because too few voters can reach each other. `trivet status` shows which ones are missing. */
  "no-leader": { ...CLUSTER_UNAVAILABLE, grpc: NO_LEADER },
  /** Another `trivet recover` is already in progress. */
  recovering: CLUSTER_UNAVAILABLE,
  /** A transaction was rolled back, for example because the leader changed or its client was too slow. Run it again from the start. */
  "transaction-aborted": CLUSTER_UNAVAILABLE,
  /** This node has reached its limit of pending requests to other nodes. */
  "too-many-requests": CLUSTER_UNAVAILABLE,

  // The request was sent, and no response came
  /** The agent is stopping, and no longer exchanges requests with other nodes. */
  "bus-closed": RESPONSE_LOST,
  /** The request was sent, but its result was lost. Check the data before you repeat a write that has no session. */
  "outcome-unknown": { ...RESPONSE_LOST, grpc: TIMED_OUT },
  /** The node that was executing the request disconnected before it responded. */
  "peer-down": RESPONSE_LOST,
  /** The caller cancelled a request to another node before the response arrived. */
  "request-aborted": RESPONSE_LOST,
  /** Another node did not respond in time. */
  "request-timeout": RESPONSE_LOST,

  // The caller's deadline has passed
  /** `trivet node leave` stopped waiting while the node was still handing over its data. The node continues, and stops when it is done. */
  leaving: { outcome: "unknown", http: 504 },
  /** A query did not finish in time. Simplify the query, or raise its `timeout`. */
  "query-timeout": { outcome: "unknown", http: 504, grpc: TIMED_OUT },
  /** An operation did not finish in time. The message says what it was waiting for. */
  timeout: { outcome: "unknown", retry: "later", http: 504, grpc: TIMED_OUT },

  // A write may have been executed, but its result is not available
  /** The request was executed, but its response was too large to keep. Query the data to see the result. */
  "answer-too-large": { outcome: "unknown", http: 422, grpc: TIMED_OUT },
  /**
   * The cluster no longer knows the session. An earlier attempt at this write may have been applied, so check before you
   * repeat it in a new session.
   */
  "session-expired": { outcome: "unknown", http: 410 },
  /**
   * The session has already been used with a higher `sequence`, or is one that a node opened for itself. An earlier attempt at
   * this write may have been applied.
   */
  "session-stale": { outcome: "unknown", http: 409 },

  // HTTP requests
  /** A URL parameter is missing or has an invalid value, or the URL is not correctly encoded. */
  "bad-parameter": refused(400),
  /** The request is malformed, for example because its `Host` header is missing. */
  "bad-request": refused(400),
  /** The request body is larger than the setting `body-limit`. Send fewer statements at once, or raise the setting. */
  "body-too-large": refused(413),
  /** The client disconnected before the agent had read the whole request body. */
  "client-gone": refused(400),
  /** The request has an `Expect` header other than `100-continue`. */
  "expectation-failed": refused(417),
  /** The URL and the headers together exceed the size limit. Send a long query in the body of a POST request. */
  "headers-too-large": refused(431),
  /** The request body is not valid JSON or not valid UTF-8. */
  "malformed-json": refused(400),
  /** The path does not accept this HTTP method. The `Allow` header lists the methods that it accepts. */
  "method-not-allowed": refused(405),
  /** The path does not exist, or the thing that the request names does not. */
  "not-found": refused(404),
  /** The client took too long to send its request or its upload. */
  "slow-request": refused(408),
  /** A script, a transaction or a message between nodes exceeds its size limit. The message names the limit. */
  "too-large": refused(413),
  /** The request has a `Content-Encoding`. Send the body uncompressed. */
  "unsupported-encoding": refused(415),
  /** The request body is valid JSON, but does not have the expected structure. */
  "wrong-shape": refused(400),

  // Access and keys
  /** The `Host` header is not one of the names that this address accepts. The message lists those names. */
  "foreign-host": refused(403),
  /** A web page sent the request from an origin that is not allowed. Add the origin to the setting `http-origin`. */
  "foreign-origin": refused(403),
  /** An access token with this name already exists. Revoke it first, or choose another name. */
  "name-taken": refused(409),
  /** Other access tokens were made with the one to revoke. Adopt those that must stay, and pass `cascade`. */
  "token-has-descendants": refused(409),
  /** The node was started without a cluster key, so it runs alone and cannot admit other boxes. */
  "no-cluster-key": refused(409),
  /** The request needs an access token and has none. `trivet token create` makes one. */
  "no-token": refused(401),
  /** The request needs admin access. Use a token with the `admin` role, or run the command on the box as root. */
  "not-operator": refused(403),
  /** The role of the access token or the grant does not allow this request. The message names the role that is needed. */
  "role-too-low": refused(403),
  /** This client address has sent too many invalid access tokens. Wait before you try again. */
  "too-many-failures": refused(429),
  /** The cluster has reached its limit of access tokens or join tokens. Revoke some first. */
  "too-many-tokens": refused(409),
  /** The token cannot be revoked, because the name or id does not identify one, or because the fleet's documents define it. */
  "unknown-token": refused(404),
  /** The access token is mistyped, revoked, expired, from another cluster, or not valid for the HTTP API. */
  "wrong-token": refused(401),

  // SQL
  /** `ATTACH` and `DETACH` are not supported, because only the cluster's own database is replicated. */
  attach: FAILS_REQUEST,
  /** A full-text index is inconsistent. Repair it with the FTS5 command `rebuild`. */
  "broken-index": BAD_STATEMENT,
  /** The conflict clause `ROLLBACK` is not supported. Use `ABORT`, and send the request with `?transaction`. */
  "conflict-rollback": BAD_STATEMENT,
  /** The statement violates a constraint, such as `UNIQUE`, `NOT NULL`, `CHECK` or a foreign key. */
  constraint: BAD_STATEMENT,
  /** The string contains no SQL statement. */
  "empty-statement": BAD_STATEMENT,
  /** A write refers to something that describes the layout of the database file, which differs between nodes. */
  "file-layout": BAD_STATEMENT,
  /** The SQL text contains a NUL character. Pass such a value as a parameter. */
  "nul-in-sql": BAD_STATEMENT,
  /** The statement would write to the query planner's statistics tables. Use `ANALYZE` to update them. */
  "planner-statistics": BAD_STATEMENT,
  /** This `PRAGMA` is not supported, cannot be set, or would have no effect where it stands. */
  pragma: FAILS_REQUEST,
  /** This `pragma_` table-valued function is not supported here. The message lists the supported ones. */
  "pragma-function": BAD_STATEMENT,
  /**
   * The node could not execute the statement, for example because it ran out of memory. Simplify the SQL, or check
   * the node's memory and disk.
   */
  "query-failed": refused(422),
  /** The statement's result can differ between nodes, so it cannot run as a write. Send it to `/db/query`. */
  "query-only": BAD_STATEMENT,
  /** A statement that might write was sent as a query, so send it to `/db/execute`. Or it would drop or alter a table that head office owns. */
  "read-only": BAD_STATEMENT,
  /** The statement calls an SQL function that is not supported. The message gives the reason. */
  "refused-function": BAD_STATEMENT,
  /** The statement uses a name that starts with `_trivet_`. Those names are reserved for the agent's own tables. */
  "reserved-name": BAD_STATEMENT,
  /** The result exceeds the size limit. Select less data, for example with `LIMIT`. */
  "result-too-large": refused(422),
  /** The table contains the largest possible rowid, so SQLite would pick new ones at random. Specify a rowid, or delete that row. */
  "rowid-exhausted": BAD_STATEMENT,
  /** A string with parameters contains more than one statement. Send the statements as a list. */
  "several-statements": BAD_STATEMENT,
  /** The database rejected the statement, for example because of a syntax error or an unknown table. */
  "sql-error": refused(422),
  /** Temporary tables, views and triggers are not supported, because they are not replicated. */
  "temporary-object": FAILS_REQUEST,
  /** The write needed too much time or memory, and was not applied. Split it into smaller writes. */
  "too-expensive": refused(422),
  /**
   * In rqlite's API, a transaction cannot span requests or have savepoints. Send all statements in one request with `?transaction`, or
   * use a libSQL driver.
   */
  "transaction-control": FAILS_REQUEST,
  /** This statement was not applied, because another statement in the same request failed. See that statement's error. */
  undone: BAD_STATEMENT,
  /** The statement changed a different number of rows than its `expect` field requires, so the transaction was rolled back. */
  "unexpected-changes": BAD_STATEMENT,
  /** `VACUUM` is not supported. Each node reclaims unused space automatically. */
  vacuum: BAD_STATEMENT,
  /** A string, a blob or a row is larger than SQLite allows. */
  "value-too-large": BAD_STATEMENT,
  /** The parameters do not match the placeholders in the statement. */
  "wrong-parameters": BAD_STATEMENT,

  // Objects and captured tables
  /** The object or document has changed since you read it. Read it again, and repeat your change. */
  conflict: refused(412),
  /** The object's kind, namespace or name is invalid, or one request writes the same object twice. */
  "invalid-object": refused(400),
  /** There is no object with this kind, namespace and name. */
  "no-such-object": refused(404),
  /** Objects of this kind belong to the agent, and clients cannot write them. */
  "reserved-kind": refused(403),
  /**
   * The table cannot be captured, for example because it has no primary key, or its capture cannot be stopped
   * because it is not being captured.
   */
  "not-capturable": refused(400),
  /** The watch starts at a revision that is no longer kept. List the objects again, and watch from the list's revision. */
  "revision-compacted": refused(410),
  /** The watch starts at a revision that this cluster has not reached. List the objects again, and watch from the list's revision. */
  "revision-unknown": refused(409),

  // The etcd API
  /** The client cancelled the call. */
  "grpc-cancelled": etcdRefused(GRPC_STATUS.cancelled),
  /** The request is missing, too large, or not valid JSON. */
  "grpc-invalid": etcdRefused(GRPC_STATUS.invalidArgument),
  /** The client called a method that Trivet does not implement, or used compression. */
  "grpc-unimplemented": etcdRefused(GRPC_STATUS.unimplemented),
  /** A call to the lock or election service failed, for example because its session has expired. */
  "grpc-unknown": etcdRefused(GRPC_STATUS.unknown),
  /** The response would be too large. Set a limit, or request fewer keys. */
  "kv-answer-too-large": etcdRefused(GRPC_STATUS.resourceExhausted),
  /** The requested revision has been compacted. */
  "kv-compacted": etcdRefused(GRPC_STATUS.outOfRange),
  /** A transaction writes the same key twice. */
  "kv-duplicate-key": etcdRefused(GRPC_STATUS.invalidArgument),
  /** The requested revision does not exist yet. */
  "kv-future-revision": etcdRefused(GRPC_STATUS.outOfRange),
  /** A range request has an unknown sort option. */
  "kv-invalid-sort": etcdRefused(GRPC_STATUS.invalidArgument),
  /** A put with `ignore_value` or `ignore_lease` names a key that does not exist. */
  "kv-key-not-found": etcdRefused(GRPC_STATUS.invalidArgument),
  /** A lease with the requested id already exists. */
  "kv-lease-exists": etcdRefused(GRPC_STATUS.failedPrecondition),
  /** A put has both a lease and `ignore_lease`. */
  "kv-lease-given": etcdRefused(GRPC_STATUS.invalidArgument),
  /** The lease does not exist, or has expired. */
  "kv-lease-not-found": etcdRefused(GRPC_STATUS.notFound),
  /** The requested lifetime of the lease is too long. */
  "kv-lease-ttl-too-large": etcdRefused(GRPC_STATUS.outOfRange),
  /** The request has an empty key. */
  "kv-no-key": etcdRefused(GRPC_STATUS.invalidArgument),
  /** The keys and their history exceed the setting `etcd-quota`. Delete keys and compact the history, or raise the setting. */
  "kv-no-space": etcdRefused(GRPC_STATUS.resourceExhausted),
  /** The request is too large. */
  "kv-too-large": etcdRefused(GRPC_STATUS.invalidArgument),
  /** A transaction has too many comparisons or operations. */
  "kv-too-many-operations": etcdRefused(GRPC_STATUS.invalidArgument),
  /** A put has both a value and `ignore_value`. */
  "kv-value-given": etcdRefused(GRPC_STATUS.invalidArgument),
  /** A write reads, deletes or returns too much data at once. Use smaller ranges. */
  "kv-write-too-large": etcdRefused(GRPC_STATUS.resourceExhausted),
  /** The request is not a valid protobuf message. */
  "malformed-protobuf": etcdRefused(GRPC_STATUS.invalidArgument),

  // Backup and restore
  /** A backup could not be written or uploaded. The message gives the cause. */
  "backup-failed": FAILED,
  /** Another restore started before this one had finished. */
  "load-superseded": refused(409),
  /** The disk has too little free space for the backup. `trivet backup create FILE` can save it to another disk. */
  "no-backup-space": refused(507),
  /** A node has too little free space for the database that you are restoring. */
  "no-load-space": refused(507),
  /** The uploaded file is not a valid SQLite database. */
  "not-a-database": refused(400),
  /** The database or SQL script is inconsistent, or contains something that Trivet does not support. The message says what to change. */
  "not-loadable": refused(422),
  /** The node could not read or write the snapshot's files. Check its disk. */
  "snapshot-failed": FAILED,

  // Membership
  /** The name or id prefix matches several nodes. Use an id from `trivet node list`. */
  "ambiguous-node": refused(409),
  /** The node cannot leave, because no other online node can take over its data or its vote. Start another node first. */
  "last-node": refused(409),
  /** The node is not active in a cluster. `trivet status` shows what it is waiting for. */
  "no-cluster": { outcome: "not-done", http: 409, grpc: NO_LEADER },
  /** Too few voters are reachable to change the membership, or to confirm that the other nodes have the data. */
  "no-quorum": FAILED,
  /** The node that you want to remove is still running. Run `trivet node leave` on it instead, or add `--stolen` if it is compromised. */
  "node-alive": refused(409),
  /** The box stays in the cluster, because its pods could not be moved to the other boxes. */
  "not-drained": { ...FAILED, http: 409 },
  /** `trivet node transfer` could not make this node the leader. The message gives the reason. */
  "not-elected": { ...FAILED, http: 409 },
  /** The cluster's data needs a newer release of Trivet than this node runs. Upgrade the node. */
  "release-too-old": refused(409),
  /** The cluster has no node with this name or id, or that node is not reachable. The message lists the known nodes. */
  "unknown-node": refused(404),

  // Recovery from a lost quorum
  /** Another node has newer data. Run `trivet recover` on the node that the message names. */
  "better-replica": refused(409),
  /** No recovery is needed, because the cluster still has a leader, or a majority of its voters is online. */
  "not-lost": refused(409),
  /** Another node is online, but could not be checked for newer data. Try again, and stop that node's agent if the error persists. */
  "silent-replica": refused(409),
  /** The nodes' logs conflict, because a disk lost writes. Choose one history with `trivet recover --keep`. */
  "two-histories": refused(409),
  /**
   * Another node uses a different cluster key, so this node may have been removed from a cluster that still works. Run
   * `trivet status` on that node.
   */
  "unheard-nodes": refused(409),
  /** This node has no usable copy of the data to recover from. */
  "unusable-replica": refused(409),

  // Fleet and remote access
  /** The connection to an MQTT broker failed or was lost. */
  "broker-unreachable": FAILED,
  /** The site file is not valid. `trivet site create` creates one. */
  "enrolment-unusable": refused(400),
  /** The site does not accept the grant, which is a person's permission for remote access. The message gives the reason. */
  "grant-refused": refused(403),
  /** The tunnel to a site could not be opened, or has broken off. */
  "tunnel-failed": FAILED,

  // Any part of the agent
  /** The operation failed for a reason that has no code of its own. The message gives the reason. */
  failed: FAILED,
  /**
   * An unexpected error occurred, and the agent's log has the details. A node also reports this code in place of one
   * that its release does not know.
   */
  internal: FAILED,
  /** The Kubernetes API server is not ready, or a request to it failed. */
  "kubernetes-api": FAILED,
  // The outcome is unknown, because the malformed message may be the response to a write that was applied.
  /** A message from another node or from head office could not be decoded. */
  "malformed-message": FAILED,
  /** The database could not be opened, or the thread that runs it has failed. */
  "store-failed": { ...FAILED, grpc: STOPPED },
} satisfies Record<string, ErrorTraits>;

/** The codes that only Trivet's own code acts on. The CLI prints no codes, and the HTTP API reports these as `failed`. */
const INTERNAL_ERRORS = {
  // Any part of the program
  /** The agent or the collector cannot start until an operator fixes the cause that the message gives. */
  "cannot-start": BLOCKS_START,
  /** The input is unusable, so trying again is pointless. */
  refused: refused(422),
  /** Something that must be signed is not signed with a trusted key. */
  untrusted: refused(403),

  // Membership
  /** Another change of the membership is in progress. Try again when it has finished. */
  "change-pending": FAILED,
  /** The disk was too slow for this node to create the cluster in time. Restart the agent to try again. */
  "founding-late": FAILED,
  /** This member has left the cluster and cannot return. With an empty data directory, the node joins as a new member. */
  "member-retired": FAILED,
  /** Too few of the proposed voters have a copy of the data yet. */
  "no-replica": FAILED,

  // Snapshots, by which a node copies the data of another
  /** A part of the snapshot arrived with the wrong size or checksum. */
  "chunk-damaged": FAILED,
  /** The node that should provide the snapshot has a corrupt page in its own database. */
  "replica-damaged": FAILED,
  /** The download was cancelled, because the snapshot is no longer needed or a better source has appeared. */
  "snapshot-superseded": FAILED,

  // The log and the data directory
  /** Another process is using the data directory. */
  "data-locked": BLOCKS_START,
  /** The disk did not respond when the agent checked its free space. */
  "disk-hangs": FAILED,
  /** The node's stored cluster keys are corrupt. Run `trivet key show` on another node, and start this node with that key. */
  "keys-unreadable": BLOCKS_START,
  /** The databases contain changes that the Raft log does not have. */
  "log-behind-store": BLOCKS_START,
  /** The queue of writes to the Raft log is full. */
  "log-busy": FAILED,
  /** The Raft log is corrupt. */
  "log-corrupt": BLOCKS_START,
  /** The node could not read or write the Raft log. Check its disk. */
  "log-failed": FAILED,
  /** The node could not write the Raft log, because the disk is full. */
  "log-full": FAILED,
  /** The Raft log is missing or has lost entries, so the node cannot vote safely. */
  "log-lost": BLOCKS_START,
  /** The Raft log is damaged, and cannot be verified after an unclean shutdown. */
  "log-unproven": BLOCKS_START,

  // Fleet, updates and failover
  /** The collector cannot use head office's database at the moment. */
  "database-unavailable": FAILED,
  /** A fleet document or an update channel is invalid, or cannot be accepted in place of the current one. The message lists the faults. */
  "document-refused": refused(409),
  /** A file could not be downloaded from its URL or from another box. */
  "download-failed": FAILED,
  /** Another update is being installed on the box. `trivet update status` shows its progress. */
  "installation-running": { outcome: "not-done", http: 409 },
  /** The installer, which applies updates as root, does not respond. Check `systemctl status trivet-update.socket`. */
  "installer-unreachable": FAILED,
  /** The agent cannot reach the fence service, which stops the pods of a box that is cut off. Run the agent as `trivet.service`. */
  "no-fence": FAILED,
  /** A disk or a card has too little free space for a download, a snapshot or a temporary file. */
  "no-space": { outcome: "not-done", http: 507 },
  /** The broker did not confirm that it has stored the document, so the document may not have been published. */
  "publish-unconfirmed": FAILED,
  /** Head office's database cannot store a value that a site has sent. */
  "value-refused": refused(422),
  /** An app's release is invalid, or has not become ready. The message gives the reason. */
  "release-failed": refused(422),
  /** A site lacks a value or a label that an app's release uses. The site goes on by itself once it has that. */
  "value-missing": refused(422),

  // The command line
  /** The command failed for a reason that has no code of its own. */
  "command-failed": FAILED,
  /** The command cannot read the local agent's keys. Run it as root or as the agent's user, and name the data directory with `--data`. */
  "no-keys": FAILED,
  /** The command could not connect to an agent, so it sent nothing. */
  "not-connected": FAILED,
  /** `trivet doctor` reached an agent that uses a different data directory. Name the right agent's address with `--http`. */
  "other-agent": FAILED,
  /** One agent could not handle the request, so the command tries the next `--api` address. */
  "try-next-agent": FAILED,
  /** No agent responded, or none could handle the request. */
  unreachable: FAILED,
} satisfies Record<string, ErrorTraits>;

export const ERRORS = { ...PUBLIC_ERRORS, ...INTERNAL_ERRORS };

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

/** Returns the code that a client sees, which is always one that the reference lists. */
export function publicCode(code: ErrorCode): ErrorCode {
  return Object.hasOwn(PUBLIC_ERRORS, code) ? code : "failed";
}
