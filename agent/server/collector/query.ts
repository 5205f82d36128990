import { existsSync } from "node:fs";
import type { DatabaseSync } from "node:sqlite";
import { printAll } from "../../cli/sql/sql-shell.ts";
import type { SQL_MODES, SqlResult } from "../../cli/sql-mode.ts";
import { DEFAULT_FILE, readSqliteFile } from "../database/sqlite-file.ts";
import { maybeBecomeService } from "./service.ts";

const ROWS_AT_ONCE = 2_000;

export interface QueryRequest {
  readonly sql: string;
  /** The default is the file in this directory, or else that of the installed service. */
  readonly file: string | undefined;
  readonly mode: (typeof SQL_MODES)[number];
}

/** Runs `trivet fleet sql`. */
export async function query(request: QueryRequest): Promise<void> {
  if (request.file === undefined && !existsSync(DEFAULT_FILE)) maybeBecomeService();
  await readSqliteFile(request.file ?? DEFAULT_FILE, (file) =>
    printAll(readResults(file, request.sql), request.mode),
  );
}

/** Yields the rows of a query in one or more batches. */
function* readResults(file: DatabaseSync, sql: string): Generator<SqlResult, void> {
  const statement = file.prepare(sql);
  const columns = statement.columns().map(({ name }) => name);
  let values: unknown[][] = [];
  for (const row of statement.iterate()) {
    if (values.length === ROWS_AT_ONCE) {
      yield { columns, values };
      values = [];
    }
    // Integers are bigints, so a number is a real.
    values.push(Object.values(row).map((value) => (typeof value === "number" ? [value] : value)));
  }
  yield { columns, values };
}
