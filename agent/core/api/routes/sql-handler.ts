import { messageOf, TrivetError } from "../../../platform/trivet-error.ts";
import { areReads } from "../../datastore/split-script.ts";
import { READ_LEVELS, type ReadLevel } from "../../datastore/sql-service.ts";
import { encodeResults } from "../../store/sql/encode-results.ts";
import { parseStatements } from "../../store/sql/parse-statements.ts";
import { type ApiRequest, readBody } from "../http/api-request.ts";
import { type ApiResponse, json, jsonText } from "../http/api-response.ts";
import { disconnectSignal } from "../http/disconnect-signal.ts";
import type { QueryString } from "../http/query-string.ts";
import { parseTimeoutMs, type RouteContext, runRead } from "./route-context.ts";

/** The SQL routes, which are compatible with rqlite. */

/** Handles `/db/execute`, `/db/query` and `/db/request`. A `/db/request` that only reads is run as a query. Only `/db/query` allows GET. */
export function run(
  api: RouteContext,
  request: ApiRequest,
  route: "execute" | "query" | "request",
): Promise<ApiResponse> {
  const { incoming, parameters } = request;
  const { sql, limits, budget, unsent, clock } = api;
  refuseUnsupported(parameters);
  const startMs = clock.nowMs();
  const transaction = route !== "query" && isTransaction(parameters);
  const session = route === "query" ? null : parameters.session();
  const level = parseLevel(parameters);
  const timeoutMs = Math.min(
    parseTimeoutMs(parameters, limits, route === "query" ? "queryTimeoutMs" : "requestTimeoutMs"),
    parseDbTimeoutMs(parameters),
  );
  const format = {
    associative: parameters.flag("associative"),
    blobArray: parameters.flag("blob_array"),
    pretty: parameters.flag("pretty"),
  };
  const timings = parameters.flag("timings");
  return budget.run(async (claim) => {
    // `runRead` checks this too, but checking before the body is read means that a rejected request uses no memory.
    if (route === "query") unsent.assertCapacityForRead();
    const json =
      incoming.method === "POST"
        ? decodeUtf8(await readBody(incoming, limits.bodyBytesMax, claim))
        : queryInUrl(parameters);
    request.sql = json;
    const statements = route === "query" ? null : parseStatements(json);
    // Normally the store encodes a query's results. With `timings` they are encoded here, because the store does not know the total time.
    const query = { json, format: timings ? null : format };
    const results = await (statements === null || (route === "request" && areReads(statements))
      ? runRead(api, () => sql.query(query, { level, timeoutMs, signal: disconnectSignal(incoming.socket) }))
      : sql.execute(statements, { transaction, session, timeoutMs }));
    const seconds = timings ? (clock.nowMs() - startMs) / 1000 : undefined;
    const text = typeof results === "string" ? results : await encodeResults(results, format, clock, seconds);
    if (typeof text !== "string") unsent.assertCapacityForResult(text.bytes);
    return jsonText(text);
  });
}

/** `POST /db/session` */
export function openSession(
  { sql, limits, budget }: RouteContext,
  { parameters }: ApiRequest,
): Promise<ApiResponse> {
  const timeoutMs = parseTimeoutMs(parameters, limits, "requestTimeoutMs");
  return budget.run(async () => json({ session: await sql.openSession({ timeoutMs }) }));
}

const UTF8 = new TextDecoder("utf-8", { fatal: true });

/** Throws `malformed-json`. */
export function decodeUtf8(body: Uint8Array): string {
  try {
    return UTF8.decode(body);
  } catch (cause) {
    throw new TrivetError("malformed-json", "The request body is not valid UTF-8.", { cause });
  }
}

function queryInUrl(parameters: QueryString): string {
  const sql = parameters.text("q");
  if (sql) return JSON.stringify([sql]);
  throw new TrivetError(
    "bad-parameter",
    "A GET query requires the SQL in the q parameter, for example ?q=SELECT+1",
  );
}

/** Waits until local reads reflect all acknowledged writes. Returns null on success, or the reason for the failure. */
export function catchUp(api: RouteContext, parameters: QueryString): Promise<string | null> {
  const timeoutMs = parseTimeoutMs(parameters, api.limits, "queryTimeoutMs");
  const query = { json: '["SELECT 1"]', format: null };
  return runRead(api, () => api.sql.query(query, { level: "linearizable", timeoutMs })).then(
    () => null,
    messageOf,
  );
}

/**
 * Rejects the unimplemented rqlite parameters that would change the response. These other rqlite parameters have no effect in Trivet and
 * are ignored: `queue`, `wait`, `noparse`, `norwrandom`, `norwtime`, `retries`, `freshness_strict` and `linearizable_timeout`.
 */
function refuseUnsupported(parameters: QueryString): void {
  parameters.refuse("qualify_columns", "name the columns with AS");
  parameters.refuse("raft_index", "use a session, or the default read level, to see your own writes");
  parameters.refuse("vtypes", "use typeof(column) to get the type of each value");
  parameters.choice("errors", ["v1"], "v1");
}

/** Parses `db_timeout`, where zero means no limit. rqlite applies it to the time in the database; here it bounds the whole request. */
function parseDbTimeoutMs(parameters: QueryString): number {
  const none = Number.MAX_SAFE_INTEGER;
  const given = parameters.text("db_timeout");
  return given === undefined || /^0[a-z]*$/.test(given)
    ? none
    : parameters.durationMs("db_timeout", none, none);
}

/** Parses the read consistency level. The default is linearizable, whereas rqlite's default is weak. */
export function parseLevel(parameters: QueryString): ReadLevel {
  const level = parameters.choice("level", [...READ_LEVELS, "auto"], "linearizable");
  // A weak read goes to the leader, so it satisfies any `freshness` bound.
  const isWeak = level === "auto" || (level === "none" && parameters.text("freshness") !== undefined);
  return isWeak ? "weak" : level;
}

/** `atomic` is rqlite's old name for `transaction`, and some clients still send it. */
function isTransaction(parameters: QueryString): boolean {
  return parameters.flag("transaction") || parameters.flag("atomic");
}
