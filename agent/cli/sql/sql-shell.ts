import { once } from "node:events";
import { isSqlReal } from "../../core/store/data/codecs.ts";
import { isReadOnly } from "../../core/store/sql/sql-check.ts";
import { type JsonValue, writeJson } from "../../platform/encoding/write-json.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { printData } from "../command.ts";
import { formatResult, type SqlMode, type SqlResult, toJsonValue } from "../sql-mode.ts";
import type { HranaConnection } from "./hrana-connection.ts";
import { querySnapshot } from "./local-sqlite.ts";
import type { SqlClient } from "./sql-client.ts";

/** Where `trivet sql` sends its statements, and how it prints their results. */
export interface SqlShell {
  readonly client: SqlClient;
  readonly connection: HranaConnection;
  readonly mode: SqlMode;
  /** True if the results are printed as the HTTP API would respond. */
  readonly isJson: boolean;
}

/** Runs one statement, and prints its result. Rejects with the errors of `HranaConnection.runOne`. */
export async function runAndPrint(shell: SqlShell, sql: string, signal?: AbortSignal): Promise<void> {
  const { results, error } = await shell.connection.run([sql], signal);
  if (error === null) return printResults(shell, results);
  if (error.code !== "result-too-large" || shell.connection.isInTransaction || !isReadOnly(sql)) throw error;
  if (shell.mode.endsWith("csv") && !shell.isJson)
    return printAll(querySnapshot(sql, shell.client.apis), shell.mode);
  throw new TrivetError(error.code, `${error.message} Use --mode csv to get the full result.`, {
    cause: error,
  });
}

/** Prints the results of one request. */
export function printResults({ mode, isJson }: SqlShell, results: readonly SqlResult[]): void {
  if (isJson) printData([writeJson({ results: results.map(toApiResult) })]);
  else printData(results.flatMap((result) => formatResult(result, mode)));
}

/** Prints a result of any size, in its batches. */
export async function printAll(
  batches: Iterable<SqlResult> | AsyncIterable<SqlResult>,
  mode: SqlMode,
): Promise<void> {
  let rowsBefore = 0;
  const print = async (batch: SqlResult, isLast: boolean): Promise<void> => {
    if (!printData(formatResult(batch, mode, { rowsBefore, isLast }))) await once(process.stdout, "drain");
    rowsBefore += batch.values?.length ?? 0;
  };
  let previous: SqlResult | null = null;
  for await (const batch of batches) {
    if (previous !== null) await print(previous, false);
    previous = batch;
  }
  if (previous !== null) await print(previous, true);
}

function toApiResult({ columns, values = [], ...changes }: SqlResult): JsonValue {
  if (columns === undefined) return changes;
  return {
    columns,
    types: columns.map((_, column) => typeOf(values.map((row) => row[column]))),
    values: values.length > 0 ? values.map((row) => row.map(toJsonValue)) : undefined,
  };
}

/** Returns the type that covers a column's values. */
function typeOf(values: readonly unknown[]): string {
  const other = values.find((value) => typeof value === "string" || value instanceof Uint8Array);
  if (other !== undefined) return typeof other === "string" ? "text" : "blob";
  const hasReal = values.some(isSqlReal);
  if (values.some((value) => typeof value === "bigint")) return hasReal ? "numeric" : "integer";
  return hasReal ? "real" : "";
}
