import { PIPELINE_PATH } from "../../core/api/http/api-response.ts";
import { parseScopedPragma } from "../../core/store/sql/pragma-check.ts";
import { parseControl } from "../../core/store/sql/transaction-sql.ts";
import { parseErrorCode } from "../../platform/errors.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { errorFromResponse } from "../api-client.ts";
import type { SqlResult } from "../sql-mode.ts";
import type { SqlClient } from "./sql-client.ts";

/** The parts of Hrana's response that are used here. */
interface HranaResponse {
  readonly baton: string | null;
  readonly results: readonly {
    readonly response?: { readonly result?: BatchResult; readonly is_autocommit?: boolean };
  }[];
}

interface BatchResult {
  readonly step_results: readonly (StatementResult | null)[];
  readonly step_errors: readonly ({ readonly message: string; readonly trivet_code: string } | null)[];
}

interface StatementResult {
  readonly cols: readonly { readonly name: string }[];
  readonly rows: readonly (readonly HranaValue[])[];
  readonly affected_row_count: number;
}

interface HranaValue {
  readonly type: "null" | "integer" | "float" | "text" | "blob";
  readonly value?: string | number;
  readonly base64?: string;
}

/** Runs SQL over Hrana, as a libSQL driver does, so that a transaction can span requests. */
export class HranaConnection {
  isInTransaction = false;
  readonly #client: SqlClient;
  #baton: string | null = null;
  #hasPragmas = false;

  constructor(client: SqlClient) {
    this.#client = client;
  }

  /** True if `sql` depends on this connection's state, or changes it. Other statements are better sent by `SqlClient`, which can retry. */
  isNeededFor(sql: string): boolean {
    return (
      this.isInTransaction ||
      this.#hasPragmas ||
      parseControl(sql) !== null ||
      parseScopedPragma(sql) !== null
    );
  }

  /** Runs statements in one request, until one fails. Rejects with that statement's error, or like `requestApi`. */
  async run(statements: readonly string[], signal?: AbortSignal): Promise<readonly SqlResult[]> {
    const steps = statements.map((sql, nth) => ({
      stmt: { sql },
      condition: nth === 0 ? null : { type: "ok", step: nth - 1 },
    }));
    const [batch, autocommit] = await this.#send(
      [{ type: "batch", batch: { steps } }, { type: "get_autocommit" }],
      signal,
    );
    this.isInTransaction = autocommit?.response?.is_autocommit === false;
    this.#hasPragmas ||= statements.some((sql) => parseScopedPragma(sql)?.isDefault === false);
    const { step_results: results = [], step_errors: errors = [] } = batch?.response?.result ?? {};
    const error = errors.find(Boolean);
    if (error) throw new TrivetError(parseErrorCode(error.trivet_code), error.message);
    return results.flatMap((result) => (result === null ? [] : toSqlResult(result)));
  }

  /** Rolls back the open transaction, if there is one. Never rejects, because the leader also rolls back a transaction that is left open. */
  async rollBack(): Promise<void> {
    if (!this.isInTransaction) return;
    await this.run(["ROLLBACK"]).catch(() => {
      [this.#baton, this.isInTransaction] = [null, false];
    });
  }

  async #send(requests: readonly object[], signal?: AbortSignal): Promise<HranaResponse["results"]> {
    const response = await this.#client.post(PIPELINE_PATH, {
      body: { baton: this.#baton, requests },
      retry: "never",
      signal,
    });
    if (response.status !== 200) throw errorFromResponse(response);
    const { baton, results }: HranaResponse = JSON.parse(response.text);
    this.#baton = baton;
    return results;
  }
}

function toSqlResult({ cols, rows, affected_row_count: count }: StatementResult): SqlResult {
  if (cols.length === 0) return count === 0 ? {} : { rows_affected: count };
  const typeOf = (column: number): string => {
    const [type = "", ...others] = new Set(
      rows.map((row) => row[column]?.type).filter((each) => each !== "null"),
    );
    return others.length > 0 ? "numeric" : type.replace("float", "real");
  };
  const toValue = ({ type, value, base64 }: HranaValue) =>
    type === "integer" ? BigInt(value ?? 0) : (value ?? base64 ?? null);
  return {
    columns: cols.map(({ name }) => name),
    types: cols.map((_, column) => typeOf(column)),
    values: rows.map((row) => row.map(toValue)),
  };
}
