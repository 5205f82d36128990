import type { ResultLimits } from "./limits.ts";
import { StatementError } from "./statement-error.ts";
import type { SqlParameter, SqlParameters, SqlStatement, SqlValue, StatementResult } from "./types.ts";

/** Tracks the size of one request's results. Throws a `StatementError` `result-too-large` once they exceed a limit. */
export class ResultBudget {
  readonly #limits: ResultLimits;
  #rows = 0;
  #bytes = 0;

  constructor(limits: ResultLimits) {
    this.#limits = limits;
  }

  get isExceeded(): boolean {
    return this.#rows > this.#limits.rows || this.#bytes > this.#limits.bytes;
  }

  spendRow(): void {
    this.#rows += 1;
    if (this.#rows > this.#limits.rows) refuse(`${this.#limits.rows} rows`);
  }

  spendValue(value: SqlValue): void {
    this.#bytes += valueBytes(value);
    if (this.#bytes > this.#limits.bytes) refuse(`${this.#limits.bytes} bytes`);
  }
}

function refuse(limit: string): never {
  throw new StatementError(
    "result-too-large",
    `The result exceeds the limit of ${limit}. Select less data, for example with LIMIT.`,
  );
}

/** Returns the size that limits count for a value: the bytes of a UTF-8 text or blob, and 8 for a number or NULL. */
export function valueBytes(value: SqlParameter): number {
  if (typeof value === "string") return Buffer.byteLength(value);
  return value instanceof Uint8Array ? value.byteLength : 8;
}

/** Returns the sum of `valueBytes` over a result's rows. */
export function rowBytes(result: StatementResult): number {
  let bytes = 0;
  for (const row of result.kind === "rows" ? result.values : [])
    for (const value of row) bytes += valueBytes(value);
  return bytes;
}

/** Returns the total size of the SQL and the parameters. */
export function requestBytes(statements: readonly SqlStatement[]): number {
  return statements.reduce(
    (sum, { sql, parameters }) => sum + Buffer.byteLength(sql) + parameterBytes(parameters),
    0,
  );
}

export function parameterBytes(parameters: SqlParameters): number {
  let bytes = 0;
  for (const value of Object.values<SqlParameter>(parameters)) bytes += valueBytes(value);
  return bytes;
}
