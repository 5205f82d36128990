import { hash } from "node:crypto";
import { CAPTURED_ROW_BYTES_MAX } from "../data/limits.ts";
import type { Column, Reference } from "../data/row-change.ts";
import { ROWS_TOPIC } from "../data/stream.ts";
import type { SqliteConnection } from "../engine/sqlite-connection.ts";
import { asciiLowerCase, quoteName, quoteText, tokenizeSql } from "../sql/sql-tokens.ts";

/**
 * Generates the SQL that turns a table's changes into stream messages. It uses triggers, because this build of SQLite has no update hooks.
 * The triggers are TEMP, so they stay out of the user's schema and backups, and SQLite runs them before the user's triggers.
 *
 * A REPLACE deletes conflicting rows without running a trigger. Turning on `recursive_triggers` would fix that, but would break the common
 * trigger that sets an `updated_at` column. So a BEFORE trigger records each conflicting row as a "note" in the table `NOTES`. The notes
 * are deleted at the end of the command. That fires another trigger, which reports each noted row that no longer exists. A note about
 * the new row's own key turns its insert into an update. Otherwise head office could not tell a corrected sale from a new one with that key.
 */

export interface TableShape {
  readonly name: string;
  readonly columns: readonly (Column & { readonly isGenerated: boolean })[];
  /** The columns of the primary key, with the collation and sort order of its index. */
  readonly key: readonly IndexPart[];
  readonly references: readonly Reference[];
  /** The columns that identify one row. This is the rowid if the table has one, because such a table allows NULL in its primary key. */
  readonly identity: readonly IndexPart[];
  /** True if the key may have NULL, and the messages about such a row have its rowid. Any number of rows may share that key. */
  readonly sendsRowid: boolean;
  /** For each unique index and the rowid, a condition that is true for the row that conflicts with `NEW`. The primary key's is last. */
  readonly conflicts: readonly string[];
}

interface IndexPart {
  /** The column's name, or "" if this part of the index is an expression. */
  readonly column: string;
  /** The SQL for the column with the index's collation. A comparison without it could not use the index. */
  readonly sql: string;
  readonly collation: string;
  readonly isDescending: boolean;
}

export const NOTES = "_trivet_conflicts";
/** With more columns, the triggers would exceed SQLite's limit on the depth of an expression. */
export const COLUMNS_MAX = 400;
export const KEY_COLUMNS_MAX = 16;
export const CREATE_NOTES = `CREATE TEMP TABLE IF NOT EXISTS ${NOTES} (topic, payload, ${Array.from({ length: KEY_COLUMNS_MAX }, (_, nth) => `k${nth}`)})`;
const ROWID = partOf("_rowid_");
/** The first format in which messages may have a rowid, or collations. */
const KEYS_FORMAT = 2;

/** Describes the table `wanted`. Returns null unless it is an ordinary user table with a primary key, and is within the column limits. */
export function readShape(connection: SqliteConnection, wanted: string, format: number): TableShape | null {
  const [[name, isWithoutRowid] = []] = connection.readRows(
    `SELECT name, wr FROM pragma_table_list(${quoteText(wanted)}) WHERE schema = 'main' AND type = 'table' AND name NOT GLOB '_trivet_*'`,
  );
  if (name === undefined) return null;
  const found = connection.readRows(
    `SELECT name, pk, iif("notnull", dflt_value, NULL), type, hidden, "notnull" FROM pragma_table_xinfo(${quoteText(name)})`,
  );
  const indexes = connection
    .readRows(
      `SELECT l.name, origin, sql FROM pragma_index_list(${quoteText(name)}) AS l
        LEFT JOIN main.sqlite_schema AS s ON s.name = l.name AND type = 'index' WHERE "unique" ORDER BY l.name`,
    )
    .map(([index = "", origin, sql = ""]) => ({ origin, sql, parts: readParts(connection, index) }));
  // An INTEGER PRIMARY KEY is the rowid, and has no index.
  const keyIndex = indexes.find(({ origin }) => origin === "pk");
  const key = keyIndex?.parts ?? found.flatMap(([column = "", pk]) => (pk === "0" ? [] : partOf(column)));
  if (key.length === 0 || key.length > KEY_COLUMNS_MAX || found.length > COLUMNS_MAX) return null;
  // REPLACE stores the default instead of a NULL in a NOT NULL column, but only after the BEFORE triggers. So apply the default here.
  const newValues = new Map(
    found.map(([column = "", , fallback = ""]) => {
      const value = fieldOf("NEW", column);
      return [column, /^['\d-]/.test(fallback) ? `ifnull(${value}, (${fallback}\n))` : value];
    }),
  );
  const hasRowid = isWithoutRowid === "0";
  const conflictOf = (index: (typeof indexes)[number]): string => conflictIn(index, aliasOf(name), newValues);
  const conflicts = [
    ...indexes.filter((index) => index !== keyIndex).map(conflictOf),
    ...(hasRowid ? [isSame([ROWID], "NEW")] : []),
    ...(keyIndex ? [conflictOf(keyIndex)] : []),
  ];
  const columns = found.map(([column = "", , , type = "", hidden]) => ({
    name: column,
    type,
    isGenerated: hidden !== "0",
  }));
  const references = readReferences(connection, name).map((each) =>
    format >= KEYS_FORMAT ? withCollations(connection, each) : each,
  );
  const isNullable = found.some(([, pk, , , , notNull]) => pk !== "0" && notNull === "0");
  const sendsRowid = format >= KEYS_FORMAT && hasRowid && keyIndex !== undefined && isNullable;
  return { name, columns, key, references, identity: hasRowid ? [ROWID] : key, sendsRowid, conflicts };
}

function readReferences(connection: SqliteConnection, name: string): readonly Reference[] {
  const parts = connection.readRows(
    `SELECT id, seq, "table", "from", ifnull("to", '') FROM pragma_foreign_key_list(${quoteText(name)}) ORDER BY id, seq`,
  );
  return parts
    .filter(([, seq]) => seq === "0")
    .map(([id, , table = ""]) => {
      const own = parts.filter(([each]) => each === id);
      return {
        columns: own.map(([, , , from = ""]) => from),
        table,
        to: own.flatMap(([, , , , to]) => to || []),
      };
    });
}

/** Adds the collations of the parent's index. If several indexes fit, it adds none, because no PRAGMA says which one SQLite uses. */
function withCollations(connection: SqliteConnection, reference: Reference): Reference {
  const { table, to } = reference;
  const parts = connection.readRows(
    `SELECT l.name, lower(x.name), upper(coll) FROM pragma_index_list(${quoteText(table)}) AS l, pragma_index_xinfo(l.name) AS x
      WHERE ${to.length > 0 ? '"unique" AND NOT partial' : "origin = 'pk'"} AND key ORDER BY l.name, seqno`,
  );
  const fitting = [...Map.groupBy(parts, ([index]) => index).values()].flatMap((own) => {
    const found =
      to.length > 0 ? to.map((name) => own.find(([, column]) => column === asciiLowerCase(name))) : own;
    return found.length === own.length && found.every(Boolean) ? [found.map((part) => `${part?.[2]}`)] : [];
  });
  const [collations = []] = fitting.length === 1 ? fitting : [];
  return collations.every((name) => name === "BINARY") ? reference : { ...reference, collations };
}

function readParts(connection: SqliteConnection, index: string): readonly IndexPart[] {
  return connection
    .readRows(`SELECT name, coll, "desc" FROM pragma_index_xinfo(${quoteText(index)}) WHERE key`)
    .map(([column = "", collation, isDescending]) => partOf(column, collation, isDescending === "1"));
}

function partOf(column: string, name = "BINARY", isDescending = false): IndexPart {
  const collation = `COLLATE ${quoteName(name)}`;
  return { column, sql: `${quoteName(column)} ${collation}`, collation, isDescending };
}

/**
 * Returns the condition that matches the row that conflicts with `NEW` in one unique index. `sql` is the index's definition, and is empty
 * for a UNIQUE or PRIMARY KEY constraint.
 */
function conflictIn(
  { sql, parts }: { readonly sql: string; readonly parts: readonly IndexPart[] },
  alias: string,
  newValues: ReadonlyMap<string, string>,
): string {
  const { terms, where } = parseIndex(sql);
  // Apply a partial index's WHERE clause to the new row too, because an indexed expression may fail for a row that the index excludes.
  const fromNew = `FROM (SELECT ${[...newValues].map(([column, value]) => `${value} AS ${quoteName(column)}`)}) AS ${alias} WHERE ${where || 1}`;
  const conditions = parts.map(({ column, sql: own, collation }, nth) =>
    newValues.has(column)
      ? `${own} = ${newValues.get(column)}`
      : `(${terms[nth]}) ${collation} = (SELECT ${terms[nth]} ${fromNew})`,
  );
  return [...(where ? [`(${where})`] : []), ...conditions].join(" AND ");
}

/**
 * Returns the table's alias in a trigger. The alias is normally the table's own name, because a partial index may refer to that name. A
 * table called "old" or "new" gets another alias, so that it does not hide the trigger's OLD or NEW row.
 */
function aliasOf(table: string): string {
  return /^(?:old|new)$/i.test(table) ? "t" : quoteName(table);
}

function isSame(parts: readonly IndexPart[], row: Row): string {
  return parts.map(({ column, sql }) => `${sql} = ${fieldOf(row, column)}`).join(" AND ");
}

/** Returns the source text of the indexed expressions and of the WHERE clause. No PRAGMA reports those. */
function parseIndex(sql: string): { readonly terms: readonly string[]; readonly where: string } {
  const tokens = tokenizeSql(sql);
  const written = (from: number, to: number): string =>
    from < to ? tokens.slice(from, to).written(to - from) : "";
  const terms: string[] = [];
  for (let at = 0, start = 0, depth = 0; at < tokens.length; at++) {
    if (tokens.isOperator(at, "(") && depth++ === 0) start = at + 1;
    const isLast = tokens.isOperator(at, ")") && --depth === 0;
    if (!isLast && !(depth === 1 && tokens.isOperator(at, ","))) continue;
    const hasOrder = tokens.kind(at - 1) === "word" && /^(?:asc|desc)$/i.test(tokens.text(at - 1));
    terms.push(written(start, hasOrder ? at - 1 : at));
    if (isLast) return { terms, where: written(at + 2, tokens.length) };
    start = at + 1;
  }
  return { terms, where: "" };
}

/** Returns the topic for a table's messages. Characters that are special in MQTT topics are percent-encoded. */
export function topicOf(table: string): string {
  return ROWS_TOPIC + table.replace(/[+#/%]/g, encodeURIComponent);
}

/** Returns the table's triggers, each as the text after CREATE TRIGGER. The AFTER INSERT text changes only if a reset would. */
export function defineTriggers(shape: TableShape): readonly string[] {
  const { name, columns, key, references, identity, conflicts } = shape;
  const table = `main.${quoteName(name)}`;
  const topic = quoteText(topicOf(name));
  const from = `FROM ${table} AS ${aliasOf(name)} WHERE`;
  const trigger = (when: string, body: string, on = table): string =>
    `${quoteName(`_trivet_${when} ${name}`)} ${when} ON ${on} BEGIN ${body} END`;
  const append = (payload: string): string =>
    `INSERT INTO _trivet_stream (topic, payload) VALUES (${topic}, ${payload});`;
  // Compare each column twice. The index's collation lets SQLite use the index, and BINARY detects that a key 'a' was replaced by 'A'.
  const isGone = (values: readonly string[]): string => {
    const isKept = key.map(
      ({ column, sql }, nth) => `${sql} = ${values[nth]} AND ${partOf(column).sql} = ${values[nth]}`,
    );
    return `NOT EXISTS (SELECT 1 ${from} ${isKept.join(" AND ")})`;
  };
  const slots = key.map((_, nth) => `k${nth}`);
  // These triggers read the table again, because a foreign key cascade runs first and may have changed, deleted or inserted the row.
  const updated = `SELECT ${message(shape, "'update'", "OLD", null)} ${from} ${isSame(identity, "NEW")}`;
  // Only the newest note can be about this row. A search through all notes would make a REPLACE of many rows quadratic.
  const isNoted = key.map(({ column }, nth) => `k${nth} = ${fieldOf("NEW", column)}`).join(" AND ");
  const replaces = `(SELECT topic = ${topic} AND ${isNoted} FROM ${NOTES} ORDER BY rowid DESC LIMIT 1)`;
  const note = (conflict: string): string =>
    `INSERT INTO ${NOTES} (topic, payload, ${slots}) SELECT ${topic}, json_insert(${deletion(shape, null)}, '$.replaced', json('true')), ${key.map(({ sql }) => sql)} ${from} ${conflict};`;
  // Mention every column, because SQLite computes the generated columns of NEW from only the columns that a trigger mentions.
  const mention = `SELECT ${columns.map((column) => fieldOf("NEW", column.name))};`;
  const others = conflicts.map((conflict) => note(`${conflict} AND NOT (${isSame(identity, "OLD")})`));
  // NULL equals nothing, so `isGone` holds for any row that has it in its key.
  const isRowidGone = shape.sendsRowid
    ? ` AND NOT EXISTS (SELECT 1 ${from} ${ROWID.sql} = OLD.payload ->> 'rowid' AND (${key.map(({ sql }) => sql)}) IS (${slots.map((slot) => `OLD.${slot}`)}))`
    : "";
  const inserted = message(shape, `iif(${replaces}, 'update', 'insert')`, "NEW", "NEW");
  return [
    trigger("AFTER INSERT", `/* ${hash("sha256", JSON.stringify(references))} */ ${append(inserted)}`),
    trigger("AFTER UPDATE", append(`coalesce((${updated}), ${deletion(shape, "OLD")})`)),
    trigger(
      "AFTER DELETE",
      append(deletion(shape, "OLD")),
      `${table} WHEN ${isGone(key.map(({ column }) => fieldOf("OLD", column)))}`,
    ),
    trigger(
      "BEFORE DELETE",
      append("OLD.payload"),
      `${NOTES} WHEN OLD.topic = ${topic} AND ${isGone(slots.map((slot) => `OLD.${slot}`))}${isRowidGone}`,
    ),
    trigger("BEFORE INSERT", conflicts.map(note).join(" ")),
    trigger("BEFORE UPDATE", [mention, ...others].join(" ")),
  ];
}

/**
 * Returns a query that reads the table in `identity` order. Each result row holds a snapshot message as a blob, followed by the row's
 * cursor. That has two values for each `identity` column: the column's value, and whether it is text. Text is passed as a blob, because it
 * may not be UTF-8.
 *
 * To resume after a row, bind its cursor for the first `depth` columns. The query then selects the rows that match in the first
 * `depth - 1` columns and sort later in the last. Unlike a single comparison of whole keys, this condition can use any index.
 */
export function selectRows(shape: TableShape, depth: number): string {
  const { name, identity } = shape;
  const where = identity.slice(0, depth).map(({ sql, isDescending }, nth) => {
    const value = `?${2 * nth + 1}`;
    const isText = `?${2 * nth + 2}`;
    return `${sql} ${nth < depth - 1 ? "=" : isDescending ? "<" : ">"} iif(${isText}, CAST(${value} AS TEXT), ${value})`;
  });
  const order = identity
    .slice(Math.max(0, depth - 1))
    .map(({ sql, isDescending }) => `${sql} ${isDescending ? "DESC" : "ASC"}`);
  const cursor = identity.map(
    ({ sql }) => `iif(typeof(${sql}) = 'text', CAST(${sql} AS BLOB), ${sql}), typeof(${sql}) = 'text'`,
  );
  return `SELECT CAST(${message(shape, "'snapshot'", null, null)} AS BLOB), ${cursor} FROM main.${quoteName(name)} WHERE ${where.join(" AND ") || 1} ORDER BY ${order}`;
}

/** Returns a query for the "add column" message of a column that was just added. All rows have the same value in it. */
export function selectAddition(table: string, added: Column): string {
  const value = `(SELECT ${jsonOf(quoteName(added.name), CAPTURED_ROW_BYTES_MAX)} FROM main.${quoteName(table)} LIMIT 1)`;
  const column = `json(${quoteText(JSON.stringify(added))})`;
  return `SELECT CAST(json_object('op', 'add column', 'column', ${column}, 'value', ${value}) AS BLOB)`;
}

/** Returns a query that has a result if a row has NULL in its key. */
export function selectNullKey(shape: TableShape): string {
  return `SELECT 1 FROM main.${quoteName(shape.name)} WHERE ${hasNullKey(shape, null)} LIMIT 1`;
}

/** The row that generated SQL refers to: "OLD" or "NEW" in a trigger, or null for the current row of a query. */
type Row = string | null;

/** `op` is SQL. */
function message(shape: TableShape, op: string, keyRow: Row, row: Row): string {
  const columns = shape.columns.map(({ name }) => name);
  const key = shape.key.map(({ column }) => column);
  const size = columns.map((column) => `ifnull(octet_length(${fieldOf(row, column)}), 0)`).join(" + ");
  // A row that is too large keeps its key and its small values, so that a photo does not hide the amount of a sale.
  const share = Math.floor(CAPTURED_ROW_BYTES_MAX / columns.length);
  const cut = objectOf(row, columns, (column) => (key.includes(column) ? null : share));
  const json = `json_object('op', ${op}, 'key', ${objectOf(keyRow, key)}, 'row', iif(${size} <= ${CAPTURED_ROW_BYTES_MAX}, ${objectOf(row, columns)}, ${cut}))`;
  return withRowids(shape, json, keyRow === row ? { rowid: row } : { rowid: keyRow, newRowid: row });
}

function deletion(shape: TableShape, row: Row): string {
  const key = shape.key.map(({ column }) => column);
  return withRowids(shape, `json_object('op', 'delete', 'key', ${objectOf(row, key)})`, { rowid: row });
}

/** Adds a field to the object `json` for each of the `rows` that has NULL in its key. Unlike `json_insert`, this does not parse the object. */
function withRowids(shape: TableShape, json: string, rows: Readonly<Record<string, Row>>): string {
  if (!shape.sendsRowid) return json;
  const fields = Object.entries(rows).map(
    ([name, row]) =>
      `iif(${hasNullKey(shape, row)}, '"${name}":' || ${fieldOf(row, ROWID.column)} || ',', '')`,
  );
  return `'{' || ${fields.join(" || ")} || substr(${json}, 2)`;
}

function hasNullKey({ key }: TableShape, row: Row): string {
  return key.map(({ column }) => `${fieldOf(row, column)} IS NULL`).join(" OR ");
}

/** Returns the SQL for a JSON object of `columns`. */
function objectOf(
  row: Row,
  columns: readonly string[],
  bytesMax: (column: string) => number | null = () => null,
): string {
  return `json_object(${columns.map((column) => `${quoteText(column)}, ${jsonOf(fieldOf(row, column), bytesMax(column))}`)})`;
}

/**
 * Returns the SQL for a `RowValue`, which is omitted if it exceeds `bytesMax`. Blobs are hex-encoded, because `json_object` rejects them.
 * Text gets `|| ''` appended, because `json_object` would otherwise embed the output of a JSON function as JSON instead of as a string.
 */
function jsonOf(value: string, bytesMax: number | null): string {
  const whole = `CASE typeof(${value}) WHEN 'blob' THEN json_object('hex', hex(${value})) WHEN 'text' THEN ${value} || '' ELSE ${value} END`;
  const size = `octet_length(${value})`;
  return bytesMax === null ? whole : `iif(${size} > ${bytesMax}, json_object('omitted', ${size}), ${whole})`;
}

function fieldOf(row: Row, column: string): string {
  return row === null ? quoteName(column) : `${row}.${quoteName(column)}`;
}
