import { once } from "node:events";
import { type JsonValue, writeJson } from "../../platform/encoding/write-json.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import { printData } from "../command.ts";
import { formatResult, type SqlMode, type SqlResult } from "../sql-mode.ts";
import { querySnapshot } from "./local-sqlite.ts";
import type { SqlClient } from "./sql-client.ts";
import type { SqlRequest } from "./sql-script.ts";

/** Where `trivet sql` sends its statements, and how it prints their results. */
export interface SqlShell {
  readonly client: SqlClient;
  readonly mode: SqlMode;
  /** True if the API's responses are printed as they are. */
  readonly isJson: boolean;
}

/** Runs a request and prints its results. Rejects with the errors of `SqlClient.run`. */
export async function runAndPrint(shell: SqlShell, request: SqlRequest, signal?: AbortSignal): Promise<void> {
  try {
    const { results, text } = await shell.client.run(request, signal);
    if (shell.isJson) printData([text.trimEnd()]);
    else printResults(results.slice(request.repeated), shell.mode);
  } catch (cause) {
    const [sql = "", ...more] = request.statements;
    if (!isTrivetError(cause, "result-too-large") || more.length > 0) throw cause;
    if (shell.mode.endsWith("csv")) return printAll(querySnapshot(sql, shell.client.apis), shell.mode);
    throw new TrivetError(cause.code, `${cause.message} Use --mode csv to get the full result.`, { cause });
  }
}

/** Prints results that have not come from `runAndPrint`, in the same form. */
export function printOwn(shell: SqlShell, results: readonly SqlResult[]): void {
  if (shell.isJson) printData([writeJson({ results } as JsonValue)]);
  else printResults(results, shell.mode);
}

export function printResults(results: readonly SqlResult[], mode: SqlMode): void {
  printData(results.flatMap((result) => formatResult(result, mode)));
}

/** Prints a result of any size, in its batches. Only CSV continues seamlessly. A table needs its column widths in advance, so it starts anew. */
export async function printAll(
  batches: Iterable<SqlResult> | AsyncIterable<SqlResult>,
  mode: SqlMode,
): Promise<void> {
  let titles = 0;
  for await (const result of batches) {
    if (!printData(formatResult(result, mode).slice(titles))) await once(process.stdout, "drain");
    titles = mode.endsWith("csv") ? 1 : 0;
  }
}
