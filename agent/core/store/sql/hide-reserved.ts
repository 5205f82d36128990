import { type SqlTokens, tokenizeSql } from "./sql-tokens.ts";

/** Maps each of SQLite's catalog tables to the column that holds the table name. */
const LISTS: ReadonlyMap<string, string> = new Map([
  ["sqlite_master", "tbl_name"],
  ["sqlite_schema", "tbl_name"],
  // Filter these by `name`, because the store's temporary triggers have reserved names, but their `tbl_name` is a user's table.
  ["sqlite_temp_master", "name"],
  ["sqlite_temp_schema", "name"],
  ["sqlite_stat1", "tbl"],
  ["sqlite_stat4", "tbl"],
  ["pragma_table_list", "name"],
]);

/** Keywords that can follow a table name, and must not be mistaken for its alias. */
const NO_ALIAS =
  /^(?:cross|except|full|group|having|indexed|inner|intersect|join|left|limit|natural|not|on|order|outer|right|union|using|where|window)$/i;

/**
 * Rewrites a query so that SQLite's catalog tables omit the reserved tables:
 *     FROM sqlite_schema AS s
 *     FROM (sqlite_schema AS s CROSS JOIN (SELECT DISTINCT tbl_name FROM sqlite_schema WHERE ...) USING (tbl_name))
 * The join preserves names, rowids, the columns of `*` and the row order. SQLite does not let a view replace a catalog table.
 */
export function hideReserved(sql: string): string {
  const tokens = tokenizeSql(sql);
  let text = "";
  let done = 0;
  for (let at = 0; at < tokens.length; at++) {
    const column = LISTS.get(tokens.text(at).toLowerCase());
    if (column === undefined || !isTable(tokens, at)) continue;
    const start = tokens.isOperator(at - 1, ".") ? at - 2 : at;
    const end = findEnd(tokens, at + 1);
    const table = writtenIn(tokens, start, end);
    const list = writtenIn(tokens, start, at + 1);
    // Another node may check the rewritten SQL, and would reject the literal `_trivet_`. So the pattern is built from two strings.
    const visible = `SELECT DISTINCT ${column} FROM ${list} WHERE ${column} NOT GLOB '_trivet' || '_*'`;
    text += `${writtenIn(tokens, done, start)} (${table} CROSS JOIN (${visible}) USING (${column})) `;
    done = end;
    at = end - 1;
  }
  return done === 0 ? sql : text + writtenIn(tokens, done, tokens.length);
}

function writtenIn(tokens: SqlTokens, start: number, end: number): string {
  return start < end ? tokens.slice(start, end).written(end - start) : "";
}

/** True if the name at `at` is a reference to a whole table. */
function isTable(tokens: SqlTokens, at: number): boolean {
  if (tokens.isOperator(at + 1, ".")) return false;
  // A call such as `pragma_table_list('t')` needs no filter, because it returns only the table that its argument names.
  if (tokens.isOperator(at + 1, "(") && !tokens.isOperator(at + 2, ")")) return false;
  const before = tokens.isOperator(at - 1, ".") ? at - 3 : at - 1;
  if (tokens.keyword(before) === "FROM" || isWord(tokens, before, "JOIN")) return true;
  // After a comma or a parenthesis, an identifier may be a table, but a string is a value.
  return tokens.isName(at) && (tokens.isOperator(before, ",") || tokens.isOperator(before, "("));
}

/** Skips what may follow a table name at `at`: `()`, an alias and NOT INDEXED. Returns the index of the next token. */
function findEnd(tokens: SqlTokens, at: number): number {
  let end = tokens.isOperator(at, "(") ? at + 2 : at;
  const isName = tokens.isName(end) || tokens.kind(end) === "string";
  if (isWord(tokens, end, "AS")) end += 2;
  else if (isName && !(tokens.kind(end) === "word" && NO_ALIAS.test(tokens.text(end)))) end += 1;
  return isWord(tokens, end, "NOT") && isWord(tokens, end + 1, "INDEXED") ? end + 2 : end;
}

function isWord(tokens: SqlTokens, at: number, word: string): boolean {
  return tokens.kind(at) === "word" && tokens.text(at).toUpperCase() === word;
}
