import { checkStatement } from "../../core/store/sql/sql-check.ts";
import { isWrite, parseControl } from "../../core/store/sql/transaction-sql.ts";
import { errorTraits, parseErrorCode } from "../../platform/errors.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import { type ApiResponse, errorFromResponse } from "../api-client.ts";
import type { SqlResult } from "../sql-mode.ts";
import type { SqlClient } from "./sql-client.ts";

/** The parts of Hrana's response that are used here. */
interface HranaResponse {
  readonly baton: string | null;
  readonly results: readonly [
    { readonly response: { readonly result: BatchResult } },
    { readonly response: { readonly is_autocommit: boolean } },
  ];
}

interface BatchResult {
  readonly step_results: readonly (StatementResult | null)[];
  readonly step_errors: readonly ({ readonly message: string; readonly trivet_code: string } | null)[];
}

interface StatementResult {
  readonly cols: readonly { readonly name: string }[];
  readonly rows: readonly (readonly HranaValue[])[];
  readonly affected_row_count: number;
  readonly last_insert_rowid: string | null;
}

type HranaValue =
  | { readonly type: "null" }
  | { readonly type: "integer" | "text"; readonly value: string }
  | { readonly type: "float"; readonly value: number }
  | { readonly type: "blob"; readonly base64: string };

/** The results of the statements that have succeeded, and the error of the next one, if there is one. */
export interface Outcome {
  readonly results: readonly SqlResult[];
  readonly error: TrivetError | null;
}

/** Runs SQL over Hrana, as a libSQL driver does. The agent's `SqlConnection` keeps its transaction and its PRAGMAs. */
export class HranaConnection {
  isInTransaction = false;
  readonly #client: SqlClient;
  #baton: string | null = null;
  /** True if the site runs 0.1.0, which has only version 2 of Hrana, and no sessions in it. */
  #isVersion2 = false;

  constructor(client: SqlClient) {
    this.#client = client;
  }

  /** Runs statements in one request, until one fails. They must be one transaction, or one `CommitGroup`. */
  async run(statements: readonly string[], signal?: AbortSignal): Promise<Outcome> {
    try {
      const outcome = this.#read(await this.#send(statements, signal));
      if (outcome.error?.code === "session-expired") this.#client.forgetSession();
      return outcome;
    } catch (error) {
      if (!isTrivetError(error)) throw error;
      return { results: [], error };
    }
  }

  /** Runs one statement. Rejects with its error, or like `requestApi`. */
  async runOne(sql: string, signal?: AbortSignal): Promise<SqlResult> {
    const { results, error } = await this.run([sql], signal);
    if (error !== null) throw error;
    return results[0] ?? {};
  }

  /** Rolls back the open transaction, if there is one. Never rejects, because the leader also rolls back a transaction that is left open. */
  async rollBack(): Promise<void> {
    if (!this.isInTransaction) return;
    const { error } = await this.run(["ROLLBACK"]);
    if (error === null) return;
    this.#baton = null;
    this.isInTransaction = false;
  }

  async #send(statements: readonly string[], signal?: AbortSignal): Promise<ApiResponse> {
    const steps = statements.map((sql, nth) => ({
      stmt: { sql },
      condition: nth === 0 ? null : { type: "ok", step: nth - 1 },
    }));
    const body = {
      baton: this.#baton,
      requests: [{ type: "batch", batch: { steps } }, { type: "get_autocommit" }],
    };
    // A session cannot guard a transaction: its statements would run again, and could give other results.
    const isTransaction = this.isInTransaction || statements.some((sql) => parseControl(sql) !== null);
    const isRead = !isTransaction && !statements.some((sql) => isWrite(checkStatement(sql)));
    const post = { body, signal, retry: isRead ? "safe" : "never" } as const;
    if (!this.#isVersion2) {
      const guard = !isRead && !isTransaction && (await this.#client.guardWrite(signal));
      const response = await this.#client.post("/v3/pipeline", { ...post, ...guard, statusOf });
      if (response.status !== 404) return response;
      this.#isVersion2 = true;
    }
    return this.#client.post("/v2/pipeline", post);
  }

  #read(response: ApiResponse): Outcome {
    try {
      const { baton, results }: HranaResponse = JSON.parse(response.text);
      const [{ response: batch }, { response: state }] = results;
      const error = batch.result.step_errors.find(Boolean);
      this.#baton = baton;
      this.isInTransaction = !state.is_autocommit;
      return {
        results: batch.result.step_results.flatMap((result) => (result === null ? [] : toSqlResult(result))),
        error: error ? new TrivetError(parseErrorCode(error.trivet_code), error.message) : null,
      };
    } catch {
      throw errorFromResponse(response);
    }
  }
}

/** Hrana reports every error with the status 200. Returns the status that says whether another agent may do better. */
function statusOf({ status, text }: ApiResponse): number {
  const [, code] = /"trivet_code":"([^"]*)"/.exec(text) ?? [];
  if (code === undefined) return status;
  const { http, outcome } = errorTraits(parseErrorCode(code));
  // As in the other SQL routes, the error of a statement is an answer.
  return http === 500 && outcome === "refused" ? status : http;
}

function toSqlResult({ cols, rows, affected_row_count, last_insert_rowid }: StatementResult): SqlResult {
  if (cols.length > 0)
    return { columns: cols.map(({ name }) => name), values: rows.map((row) => row.map(toValue)) };
  return {
    ...(last_insert_rowid !== null && { last_insert_id: BigInt(last_insert_rowid) }),
    ...(affected_row_count > 0 && { rows_affected: affected_row_count }),
  };
}

function toValue(cell: HranaValue): unknown {
  switch (cell.type) {
    case "integer":
      return BigInt(cell.value);
    case "float":
      return [cell.value];
    case "text":
      return cell.value;
    case "blob":
      return Uint8Array.fromBase64(cell.base64);
    default:
      return null;
  }
}
