import { SqliteError } from "../data/statement-error.ts";
import { quoteText } from "../sql/sql-tokens.ts";
import type { SqliteConnection } from "./sqlite-connection.ts";

/** The indexes whose entries SQLite computes: those that are partial, or have an expression (-2) or a virtual generated column (2). */
const COMPUTED = `SELECT DISTINCT t.name, i.name
  FROM sqlite_schema AS t, pragma_index_list(t.name) AS i, pragma_index_info(i.name) AS c
  WHERE t.type = 'table' AND t.rootpage > 0
    AND (i.partial OR c.cid = -2 OR c.cid IN (SELECT cid FROM pragma_table_xinfo(t.name) WHERE hidden = 2))`;

/**
 * Returns the names of indexes that another version of SQLite has computed differently. A query that uses one misses rows. SQLite stops
 * after 100 findings in a table, so check again once these are rebuilt.
 */
export function findStaleIndexes(database: SqliteConnection): readonly string[] {
  database.run("PRAGMA ignore_check_constraints = ON");
  const byTable = Map.groupBy(database.readRows(COMPUTED), ([table = ""]) => table);
  return [...byTable].flatMap(([table, indexes]) => {
    const findings = checkTable(database, table);
    const names = indexes.map(([, name = ""]) => name);
    return names.filter((name) => findings.some((finding) => finding.endsWith(` index ${name}`)));
  });
}

function checkTable(database: SqliteConnection, table: string): readonly string[] {
  try {
    return database.readRows(`PRAGMA integrity_check(${quoteText(table)})`).flat();
  } catch (error) {
    if (!(error instanceof SqliteError) || error.isEnvironmental) throw error;
    // One of the user's expressions fails on a row. That is the same on every node, and no rebuild would mend it.
    return [];
  }
}
