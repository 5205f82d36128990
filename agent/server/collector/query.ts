import { existsSync } from "node:fs";
import type { DatabaseSync } from "node:sqlite";
import { EXIT_CODE, type FlagSpec, type ParsedArguments, parseChoice } from "../../cli/command.ts";
import { printAll } from "../../cli/sql/sql-shell.ts";
import { SQL_MODES, type SqlResult } from "../../cli/sql-mode.ts";
import { DEFAULT_FILE, readSqliteFile } from "../database/sqlite-file.ts";
import { maybeBecomeService } from "./service.ts";

const ROWS_AT_ONCE = 2_000;

export const QUERY_FLAGS: readonly FlagSpec[] = [
  {
    name: "file",
    placeholder: "FILE",
    doc: `the collector's SQLite file (default ${DEFAULT_FILE}, or else that of the installed service)`,
  },
  { name: "mode", placeholder: SQL_MODES.join("|"), doc: "output format (default table)" },
];

/** Runs `trivet fleet sql`. */
export async function query(args: ParsedArguments): Promise<number> {
  const mode = parseChoice(args, "mode", SQL_MODES) ?? "table";
  if (!args.has("file") && !existsSync(DEFAULT_FILE)) maybeBecomeService();
  await readSqliteFile(args.text("file") ?? DEFAULT_FILE, (file) =>
    printAll(readResults(file, args.operand), mode),
  );
  return EXIT_CODE.done;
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
