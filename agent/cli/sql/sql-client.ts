import { parseJson } from "../../api/http/parse-json.ts";
import { parseErrorCode } from "../../platform/errors.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { checkStatement } from "../../store/sql/sql-check.ts";
import {
  type ApiAnswer,
  answerIn,
  answeringFirst,
  beginningAt,
  type Repetition,
  refusalIn,
  requestApi,
} from "../api-client.ts";
import type { ApiAddress } from "../api-flags.ts";
import type { SqlAnswer } from "./sql-mode.ts";
import { isFrame, type SqlRequest } from "./sql-script.ts";

const BROKEN_KEY = "FOREIGN KEY constraint failed";

/** How much longer than the agent's deadline to wait for its answer. */
const GRACE_MS = 3_000;

interface SqlClientOptions {
  readonly apis: readonly ApiAddress[];
  /** As the API takes it; its own default if undefined. */
  readonly level: string | undefined;
  readonly timeoutMs: number;
}

/** Runs requests on the cluster, one after the other. Writes share a session, so that one whose answer got lost is sent again and happens once. */
export class SqlClient {
  readonly #options: SqlClientOptions;
  /** Who answered last is first; null before the first request. */
  #apis: readonly ApiAddress[] | null = null;
  #session: number | null = null;
  #sequence = 0;
  /** Of the request that is under way. */
  #signal: AbortSignal | undefined;

  constructor(options: SqlClientOptions) {
    this.#options = options;
  }

  /**
   * The answers to all statements, and the text that they came in. Rejects with a `TrivetError` if the request or one of its statements
   * failed: then nothing of a transaction was done; and with `interrupted` once `signal` says so.
   */
  async run(
    request: SqlRequest,
    signal?: AbortSignal,
  ): Promise<{ readonly answers: readonly SqlAnswer[]; readonly text: string }> {
    this.#signal = signal;
    const answer = await this.#send(request);
    const { status, text } = answer;
    const body = status === 200 ? parseJson(text) : null;
    if (!isResults(body) || body.results.length === 0) {
      const refusal = refusalIn(answer);
      if (refusal.code === "session-expired") this.#session = null;
      throw refusal;
    }
    const failed = body.results.findIndex(({ error }) => error !== undefined);
    if (failed >= 0) throw failureOf(request, failed, body.results[failed]);
    return { answers: body.results, text };
  }

  /**
   * Carries out writes that each stand alone with one request, which is much faster. The answers to them; null if one of them was refused, or
   * all: then nothing was done. Rejects with what leaves that open.
   */
  async runTogether(statements: readonly string[]): Promise<readonly SqlAnswer[] | null> {
    const answer = await this.#send({ statements, isTransaction: true });
    if (answer.status === 504) throw refusalIn(answer);
    const body = answer.status === 200 ? parseJson(answer.text) : null;
    return isResults(body) && body.results.every(({ error }) => error === undefined) ? body.results : null;
  }

  async #send({ statements, isTransaction }: SqlRequest): Promise<ApiAnswer> {
    // What may not be sent at all is refused by the node, like anything else that is wrong.
    const areReads = statements.every((sql) => {
      const check = checkStatement(sql);
      return check.ok && check.isReadOnly;
    });
    const { level } = this.#options;
    if (areReads)
      return this.#post("/db/query", level === undefined ? {} : { level }, statements, "harmless");
    const parameters = { ...(await this.#guard()), ...(isTransaction && { transaction: "true" }) };
    return this.#post("/db/execute", parameters, statements, "guarded");
  }

  /** Parameters of the next write. */
  async #guard(): Promise<Readonly<Record<string, string>>> {
    this.#session ??= await this.#openSession();
    this.#sequence++;
    return { session: String(this.#session), sequence: String(this.#sequence) };
  }

  async #openSession(): Promise<number> {
    const answer = await this.#post("/db/session", {}, [], "harmless");
    const { session } = answerIn(answer);
    if (typeof session !== "number") throw refusalIn(answer);
    return session;
  }

  async #post(
    path: string,
    parameters: Readonly<Record<string, string>>,
    statements: readonly string[],
    repetition: Repetition,
  ): Promise<ApiAnswer> {
    const { timeoutMs } = this.#options;
    const apis = this.#apis ?? (await answeringFirst(this.#options.apis));
    const query = new URLSearchParams({ timeout: `${timeoutMs}ms`, ...parameters });
    const answer = await requestApi(apis, {
      path: `${path}?${query}`,
      body: statements.length === 0 ? "" : JSON.stringify(statements),
      timeoutMs: timeoutMs + GRACE_MS,
      repetition,
      signal: this.#signal,
    });
    this.#apis = beginningAt(answer.api, apis);
    return answer;
  }
}

function failureOf(
  { statements, isTransaction, repeated = 0, isJoined }: SqlRequest,
  at: number,
  { code: received = "", error = "" }: SqlAnswer = {},
): TrivetError {
  const code = parseErrorCode(received);
  if (!isTransaction || statements.length === repeated + 1) return new TrivetError(code, error);
  const isCounted = (sql: string): boolean => !isFrame(sql);
  const nth = statements.slice(0, at + 1).filter(isCounted).length;
  const count = statements.filter(isCounted).length;
  let which = isJoined ? "A statement" : `Statement ${nth} of ${count}`;
  // Some keys are checked only there. A row is named if it cannot be the last statement's own.
  if (nth === count && error.startsWith(BROKEN_KEY))
    which = error === BROKEN_KEY ? `${which} (or the commit)` : "The commit";
  return new TrivetError(code, `${which} failed, so the transaction was rolled back: ${error}`);
}

function isResults(body: unknown): body is { readonly results: readonly SqlAnswer[] } {
  return typeof body === "object" && body !== null && "results" in body && Array.isArray(body.results);
}
