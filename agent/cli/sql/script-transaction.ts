import { clearsSequences, createsSequences, isDump } from "../../core/datastore/services/write-plan.ts";
import { joinInserts } from "../../core/datastore/split-script.ts";
import { STATEMENTS_MAX } from "../../core/store/data/limits.ts";
import { checkStatement } from "../../core/store/sql/sql-check.ts";
import { parseControl } from "../../core/store/sql/transaction-sql.ts";
import type { HranaConnection } from "./hrana-connection.ts";
import type { ScriptStatement } from "./read-script.ts";

/** Leaves room for the statements that are added here, and for the PRAGMAs in effect. */
const OWN_STATEMENTS_MAX = STATEMENTS_MAX - 16;

/** The script's own transactions become savepoints, because several may have to commit together. */
const AS_SAVEPOINT = new Map([
  ["begin", ["SAVEPOINT script"]],
  ["commit", ["RELEASE script"]],
  ["rollback", ["ROLLBACK TO script", "RELEASE script"]],
]);

/** Returns the transaction that applies a part of a script as a whole. An added statement has the line of its neighbour. */
export async function planTransaction(
  part: readonly ScriptStatement[],
  connection: HranaConnection,
  areKeysOff: boolean,
): Promise<readonly ScriptStatement[]> {
  const own = await withoutMissingSequences(
    part.length > OWN_STATEMENTS_MAX ? joinInserts(part) : part,
    connection,
  );
  // The script has opened a transaction with SAVEPOINT.
  if (connection.isInTransaction) return own;
  const body = own.flatMap(({ sql, line }) =>
    (AS_SAVEPOINT.get(parseControl(sql)?.kind ?? "") ?? [sql]).map((each) => ({ sql: each, line })),
  );
  // A dump may have rows before those that they refer to. Some tools rely on SQLite's default for that, which is not to check.
  const isLax =
    !areKeysOff &&
    isDump(
      own,
      own.map(({ sql }) => checkStatement(sql)),
    );
  const before = isLax ? ["PRAGMA foreign_keys = OFF", "BEGIN"] : ["BEGIN"];
  const after = isLax ? ["COMMIT", "PRAGMA foreign_keys = ON"] : ["COMMIT"];
  return [
    ...before.map((sql) => ({ sql, line: part[0]?.line ?? 0 })),
    ...body,
    ...after.map((sql) => ({ sql, line: part.at(-1)?.line ?? 0 })),
  ];
}

/** A dump clears `sqlite_sequence` if its database has ever had an AUTOINCREMENT table. The cluster may never have had one. */
async function withoutMissingSequences(
  statements: readonly ScriptStatement[],
  connection: HranaConnection,
): Promise<readonly ScriptStatement[]> {
  const others = statements.filter(
    ({ sql }) => !(/sqlite_sequence/i.test(sql) && clearsSequences(checkStatement(sql))),
  );
  if (others.length === statements.length || createsSequences(statements)) return statements;
  const { values = [] } = await connection.runOne("PRAGMA table_info(sqlite_sequence)");
  return values.length > 0 ? statements : others;
}
