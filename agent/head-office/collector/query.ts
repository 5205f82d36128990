import { existsSync } from "node:fs";
import { EXIT_CODE, type FlagSpec, type ParsedArguments, parseChoice } from "../../cli/command.ts";
import { readResults } from "../../cli/sql/local-sqlite.ts";
import { printAll } from "../../cli/sql/sql-shell.ts";
import { SQL_MODES } from "../../cli/sql-mode.ts";
import { SqliteError } from "../../core/store/data/statement-error.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { DEFAULT_FILE, readSqliteFile } from "../database/sqlite-file.ts";
import { maybeBecomeService } from "./service.ts";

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
  try {
    await readSqliteFile(args.text("file") ?? DEFAULT_FILE, (file) =>
      printAll(readResults(file, args.operand), mode),
    );
    return EXIT_CODE.done;
  } catch (cause) {
    throw cause instanceof SqliteError ? new TrivetError("sql-error", cause.message, { cause }) : cause;
  }
}
