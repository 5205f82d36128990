import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import type { PreparedStatement } from "../../store/engine/prepared-statement.ts";
import { SqliteConnection } from "../../store/engine/sqlite-connection.ts";
import { loadSqliteWasm } from "../../store/engine/sqlite-wasm.ts";
import type { ApiAddress } from "../api-flags.ts";
import type { CommandIo } from "../command.ts";
import { removeAtEnd } from "../remove-at-end.ts";
import { fetchBackup } from "../whole-database.ts";
import { fetchTimeZone } from "./fetch-time-zone.ts";
import type { SqlAnswer } from "./sql-mode.ts";

const ROWS_AT_ONCE = 2_000;

/**
 * Runs a query whose result is too large for an agent's memory, on a freshly downloaded backup. Yields the rows in order, in one
 * or more batches. Rejects with the errors of `fetchBackup` and SQLite.
 */
export async function* querySnapshot(
  sql: string,
  apis: readonly ApiAddress[],
  io: CommandIo,
): AsyncGenerator<SqlAnswer, void> {
  const directory = await mkdtemp(join(tmpdir(), "trivet-"));
  const keep = removeAtEnd(directory);
  try {
    const path = join(directory, "copy.db");
    await fetchBackup(apis, { isSql: false, isOwn: false }, path, io);
    const wasm = await loadSqliteWasm();
    wasm.timeZone = await fetchTimeZone(apis);
    const connection = new SqliteConnection(wasm, path, "read-only");
    const statement = connection.prepare(sql);
    for (let isMore = statement !== null; statement !== null && isMore; ) {
      const answer = readSome(statement);
      isMore = answer.values.length === ROWS_AT_ONCE;
      yield answer;
    }
  } finally {
    keep();
    await rm(directory, { recursive: true, force: true });
  }
}

/** Reads one batch of rows in the format of the API. */
function readSome(statement: PreparedStatement): SqlAnswer & { readonly values: readonly unknown[][] } {
  const values: unknown[][] = [];
  let types: readonly string[] = [];
  while (values.length < ROWS_AT_ONCE && statement.step()) {
    const columns = Array.from({ length: statement.columnCount }, (_, column) => column);
    const found = columns.map((column) => statement.readColumnType(column));
    types = found.map((type, column) => mixed(types[column] ?? "null", type));
    values.push(columns.map((column) => toJson(statement.readColumn(column))));
  }
  return { columns: statement.readColumnNames(), types, values };
}

/** Merges two column types. A column with both 2.5 and 5 is `numeric`, so that 5 is not printed as 5.0. */
function mixed(before: string, now: string): string {
  if (before === "null") return now;
  return now === "null" || now === before ? before : "numeric";
}

function toJson(value: unknown): unknown {
  return value instanceof Uint8Array ? Buffer.from(value).toString("base64") : value;
}
