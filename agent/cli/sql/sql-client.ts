import { TIME_ZONE, TIME_ZONE_KEY, type TimeZone, UTC } from "../../core/store/data/time-zone.ts";
import { parseJson } from "../../platform/encoding/parse-json.ts";
import { parseErrorCode } from "../../platform/errors.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import {
  type ApiResponse,
  errorFromResponse,
  getApi,
  parseResponse,
  type RetryPolicy,
  requestApi,
  responsiveFirst,
  rotateTo,
} from "../api-client.ts";
import type { ApiAddress } from "../api-flags.ts";
import type { SqlResult } from "../sql-mode.ts";
import { isFrame, isReadOnly, type SqlRequest } from "./sql-script.ts";

const BROKEN_KEY = "FOREIGN KEY constraint failed";

/** How long to wait for a response beyond the agent's own deadline. */
const GRACE_MS = 3_000;
/** An agent returns at most 8 MiB of values, but their JSON can be many times larger. */
const RESULT_BYTES_MAX = 128 * 1024 * 1024;

interface Post {
  readonly parameters?: Readonly<Record<string, string>>;
  readonly body?: object;
  readonly retry: RetryPolicy;
  readonly signal?: AbortSignal | undefined;
}

/** Runs requests on the cluster one at a time. Writes use a session, so a write that is resent after a lost response applies only once. */
export class SqlClient {
  readonly apis: readonly ApiAddress[];
  readonly #timeoutMs: number;
  readonly #level: string | undefined;
  /** The APIs, starting with the one that responded most recently. Null before the first request. */
  #ordered: readonly ApiAddress[] | null = null;
  #session: number | null = null;
  #sequence = 0;

  /** `level` is the read consistency level. Without it, the API's default applies. */
  constructor(apis: readonly ApiAddress[], timeoutMs: number, level?: string) {
    this.apis = apis;
    this.#timeoutMs = timeoutMs;
    this.#level = level;
  }

  /**
   * Resolves with the results of all statements and the raw response text. Rejects with a `TrivetError` if the request or a
   * statement failed, in which case a transaction is rolled back. Rejects with `failed` if `signal` is aborted.
   */
  async run(
    request: SqlRequest,
    signal?: AbortSignal,
  ): Promise<{ readonly results: readonly SqlResult[]; readonly text: string }> {
    const response = await this.#send(request, signal);
    const { status, text } = response;
    const body = status === 200 ? parseJson(text) : null;
    if (!isResults(body) || body.results.length === 0) {
      const error = errorFromResponse(response);
      if (error.code === "session-expired") this.#session = null;
      throw error;
    }
    const failed = body.results.findIndex(({ error }) => error !== undefined);
    if (failed >= 0) throw statementError(request, failed, body.results[failed]);
    return { results: body.results, text };
  }

  /**
   * Runs independent writes in one transaction, which is much faster than one request per write. Resolves with their results. If any write
   * was refused, nothing was applied and the result is null. Rejects if the outcome is unknown.
   */
  async runTogether(statements: readonly string[]): Promise<readonly SqlResult[] | null> {
    const response = await this.#send({ statements, isTransaction: true });
    if (response.status === 504) throw errorFromResponse(response);
    const body = response.status === 200 ? parseJson(response.text) : null;
    return isResults(body) && body.results.every(({ error }) => error === undefined) ? body.results : null;
  }

  /** Sends JSON to the agent that has responded last, or else to another one. Rejects like `requestApi`. */
  async post(path: string, { parameters, body, retry, signal }: Post): Promise<ApiResponse> {
    const apis = this.#ordered ?? (await responsiveFirst(this.apis));
    const query = new URLSearchParams({ timeout: `${this.#timeoutMs}ms`, ...parameters });
    const response = await requestApi(apis, {
      path: `${path}?${query}`,
      body: body === undefined ? "" : JSON.stringify(body),
      timeoutMs: this.#timeoutMs + GRACE_MS,
      responseBytesMax: RESULT_BYTES_MAX,
      retry,
      signal,
    });
    this.#ordered = rotateTo(response.api, apis);
    return response;
  }

  async #send({ statements: body, isTransaction }: SqlRequest, signal?: AbortSignal): Promise<ApiResponse> {
    // An invalid statement is sent as a write, and the node reports the error.
    if (body.every(isReadOnly))
      return this.post("/db/query", {
        parameters: this.#level ? { level: this.#level } : {},
        body,
        retry: "safe",
        signal,
      });
    this.#session ??= await this.#openSession(signal);
    this.#sequence++;
    const guard = { session: String(this.#session), sequence: String(this.#sequence) };
    const parameters = isTransaction ? { ...guard, transaction: "true" } : guard;
    return this.post("/db/execute", { parameters, body, retry: "idempotent", signal });
  }

  async #openSession(signal?: AbortSignal): Promise<number> {
    const response = await this.post("/db/session", { retry: "safe", signal });
    const { session } = parseResponse(response);
    if (typeof session !== "number") throw errorFromResponse(response);
    return session;
  }
}

function statementError(
  { statements, isTransaction, repeated = 0, isJoined }: SqlRequest,
  at: number,
  { code: received = "", error = "" }: SqlResult = {},
): TrivetError {
  const code = parseErrorCode(received);
  if (!isTransaction || statements.length === repeated + 1) return new TrivetError(code, error);
  const isCounted = (sql: string): boolean => !isFrame(sql);
  const nth = statements.slice(0, at + 1).filter(isCounted).length;
  const count = statements.filter(isCounted).length;
  let which = isJoined ? "A statement" : `Statement ${nth} of ${count}`;
  // The node reports a foreign key error at commit as an error of the last statement. A message that names a row came from the commit. A
  // message without a row may have come from the commit or from the statement.
  if (nth === count && error.startsWith(BROKEN_KEY))
    which = error === BROKEN_KEY ? `${which} (or the commit)` : "The commit";
  return new TrivetError(code, `${which} failed, so the transaction was rolled back: ${error}`);
}

function isResults(body: unknown): body is { readonly results: readonly SqlResult[] } {
  return typeof body === "object" && body !== null && "results" in body && Array.isArray(body.results);
}

const TIME_ZONE_MS = 15_000;

/** Fetches the cluster's time zone, or UTC if none is set. Rejects with the errors of `requestApi`, or with the agent's error. */
export async function fetchTimeZone(apis: readonly ApiAddress[]): Promise<TimeZone> {
  const path = `/objects/${TIME_ZONE_KEY.kind}/-/${TIME_ZONE_KEY.name}`;
  const response = await getApi(apis, path, TIME_ZONE_MS);
  if (response.status === 404) return UTC;
  if (response.status !== 200) throw errorFromResponse(response);
  return TIME_ZONE.decode(Buffer.from(response.text));
}
