/**
 * A request for a statement's columns travels as a query. So it takes the path of any read, also through an open transaction, and a node that
 * does not know it merely explains the statement.
 */
const PREFIX = "EXPLAIN /* describe */ ";

/** Returns the query whose result has the columns of `sql`, and no rows. */
export function describeSql(sql: string): string {
  return PREFIX + sql;
}

/** The inverse of `describeSql`. Returns null for any other statement. */
export function parseDescribe(sql: string): string | null {
  return sql.startsWith(PREFIX) ? sql.slice(PREFIX.length) : null;
}
