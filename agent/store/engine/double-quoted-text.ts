import { SqliteError, StatementError } from "../data/statement-error.ts";
import { quoteName } from "../sql/sql-tokens.ts";
import type { SqliteConnection } from "./sqlite-connection.ts";

const PROGRAMS =
  "SELECT type, name FROM sqlite_schema WHERE type IN ('view', 'trigger') ORDER BY length(name) DESC";
/** Renaming a table makes SQLite resolve all views and triggers, and report the first one that is invalid. */
const PROBE = ["CREATE TABLE _trivet_probe (a)", "ALTER TABLE _trivet_probe RENAME TO _trivet_probed"];

/**
 * Throws a `StatementError` if a view or trigger has a double-quoted string. Most SQLite builds accept one if no column has that name. This
 * build does not, so every write that fires the trigger would fail. Other errors are ignored, because they are not specific to it.
 */
export function refuseDoubleQuotedText(connection: SqliteConnection): void {
  const programs = connection.readRows(PROGRAMS);
  if (programs.length === 0) return;
  connection.run("SAVEPOINT probe");
  try {
    for (;;) {
      const problem = findSchemaError(connection);
      const isIn = ([type, name]: readonly string[]): boolean =>
        problem?.startsWith(`error in ${type} ${name}: `) ?? false;
      const [type, name = ""] = programs.find(isIn) ?? [];
      if (problem === null || type === undefined) return;
      const [, text] = /no such column: (".*") - should this be a string literal/s.exec(problem) ?? [];
      if (text !== undefined) throw refusal(`${type} ${quoteName(name)}`, text);
      connection.run(`DROP ${type} IF EXISTS ${quoteName(name)}`);
    }
  } finally {
    connection.run("ROLLBACK TO probe");
    connection.run("RELEASE probe");
  }
}

function findSchemaError(connection: SqliteConnection): string | null {
  connection.run("SAVEPOINT rename");
  try {
    for (const sql of PROBE) connection.run(sql);
    return null;
  } catch (error) {
    if (!(error instanceof SqliteError) || error.isEnvironmental) throw error;
    return error.message;
  } finally {
    connection.run("ROLLBACK TO rename");
    connection.run("RELEASE rename");
  }
}

function refusal(program: string, text: string): StatementError {
  return new StatementError(
    "sql-error",
    `The ${program} would always fail: ${text} is in double quotes, which are only for identifiers. Use single quotes for strings.`,
  );
}
