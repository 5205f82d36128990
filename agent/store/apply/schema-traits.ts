import { SQLITE_ERROR, SqliteError } from "../data/statement-error.ts";
import type { DatabaseFile } from "../engine/database-file.ts";
import type { PreparedStatement } from "../engine/prepared-statement.ts";
import { countConcatenations, hasCostlyExpression, PASSES_MAX } from "../sql/sql-costs.ts";
import { quoteName, type SqlTokens } from "../sql/sql-tokens.ts";
import { tokenizeSql } from "../sql/tokenize-sql.ts";
import type { TableTraits } from "../sql/write-bound.ts";
import type { TriggerCost } from "../store.ts";

/** What the schema says that the text of a write does not show. */
export interface SchemaTraits {
  readonly triggerCost: TriggerCost;
  readonly hasVirtualTable: boolean;
  readonly tables: ReadonlyMap<string, TableTraits>;
}

const VIRTUAL = /^CREATE VIRTUAL TABLE /i;

/** Column of EXPLAIN QUERY PLAN. */
const PLAN_DETAIL = 3;

/** Reads the whole schema. */
export function readSchemaTraits(file: DatabaseFile): SchemaTraits {
  let [hasTriggerCost, hasVirtualTable, replaces] = [false, false, false];
  file.read("SELECT type, sql FROM sqlite_schema WHERE type <> 'view' AND sql IS NOT NULL", [], (row) => {
    const [type, sql] = [row.readColumn(0), String(row.readColumn(1))];
    const tokens = tokenizeSql(sql);
    const isVirtual = VIRTUAL.test(sql);
    hasVirtualTable ||= isVirtual;
    // A full-text table may read its content from elsewhere, which may be a view.
    hasTriggerCost ||= type === "trigger" || (isVirtual && readsOtherContent(sql)) || isCostly(tokens);
    replaces ||= replacesOnConflict(tokens);
    return true;
  });
  const tables = readTableTraits(file);
  if (hasTriggerCost) return { triggerCost: "of-any-write", hasVirtualTable, tables };
  const scans = parentTables(file).some((table) => scansForChildren(file, table));
  const ofScans = replaces ? "of-any-write" : "of-removals";
  return { triggerCost: scans ? ofScans : "none", hasVirtualTable, tables };
}

/** Of a constraint, a default, a generated column, an index. */
function isCostly(tokens: SqlTokens): boolean {
  return hasCostlyExpression(tokens) || countConcatenations(tokens) > PASSES_MAX;
}

/** Those that a foreign key names, whether they are there or not. */
function parentTables(file: DatabaseFile): readonly string[] {
  const tables: string[] = [];
  const sql =
    "SELECT DISTINCT k.\"table\" FROM sqlite_schema AS t, pragma_foreign_key_list(t.name) AS k WHERE t.type = 'table'";
  file.read(sql, [], (row) => {
    tables.push(String(row.readColumn(0)));
    return true;
  });
  return tables;
}

/**
 * True if SQLite looks through all of a child table for each row that leaves `table`. Only its planner can tell: an index is of no
 * use to it where collation or affinity of the two columns differ.
 */
function scansForChildren(file: DatabaseFile, table: string): boolean {
  let scans = 0;
  const plan = `EXPLAIN QUERY PLAN DELETE FROM ${quoteName(table)}`;
  try {
    file.read(plan, [], (row) => {
      if (String(row.readColumn(PLAN_DETAIL)).startsWith("SCAN ")) scans += 1;
      return true;
    });
  } catch (error) {
    // The table is not there, or has no such key: then nothing is written to it either.
    if (error instanceof SqliteError && error.primaryCode === SQLITE_ERROR) return false;
    throw error;
  }
  // The first one is over the table itself.
  return scans > 1;
}

/** While it is read. */
interface Draft {
  copies: number;
  defaultLength: number;
  readonly keys: string[][];
  readonly indexes: string[][];
  actsOnDelete: boolean;
  actsOnUpdate: boolean;
  readonly isOpaque: boolean;
  /** Where texts compare otherwise than by their bytes, a key that no two rows share may still be equal to more than one. */
  readonly isCollated: boolean;
}

type Drafts = ReadonlyMap<string, Draft>;

const TABLES = `SELECT lower(t.name), t.sql, l.wr
  FROM sqlite_schema AS t JOIN pragma_table_list AS l ON l.schema = 'main' AND l.name = t.name
  WHERE t.type = 'table' AND t.sql IS NOT NULL`;
const COLUMNS = `SELECT lower(t.name), lower(c.name), c.pk, length(c.dflt_value), c.hidden
  FROM sqlite_schema AS t, pragma_table_xinfo(t.name) AS c
  WHERE t.type = 'table' AND t.sql IS NOT NULL`;
/** A row for each column of a key; those of one index follow one another. */
const INDEXES = `SELECT lower(t.name), lower(c.name), c.seqno, l."unique", c.coll = 'BINARY', l.partial
  FROM sqlite_schema AS t, pragma_index_list(t.name) AS l, pragma_index_xinfo(l.name) AS c
  WHERE t.type = 'table' AND t.sql IS NOT NULL AND c.key
  ORDER BY t.name, l.seq, c.seqno`;
const PARENTS = `SELECT lower(k."table"), k.on_delete, k.on_update
  FROM sqlite_schema AS t, pragma_foreign_key_list(t.name) AS k
  WHERE t.type = 'table'`;
/** What a foreign key may do besides refusing. */
const ACTIONS: ReadonlySet<unknown> = new Set(["CASCADE", "SET NULL", "SET DEFAULT"]);
/** Of `hidden` in `pragma_table_xinfo`: a generated column that is stored. */
const STORED = 3;

/** Of all tables in the file. Reads the whole schema. */
function readTableTraits(file: DatabaseFile): ReadonlyMap<string, TableTraits> {
  const tables = readTables(file);
  readColumns(file, tables);
  readIndexes(file, tables);
  file.read(PARENTS, [], (row) => {
    const parent = tables.get(tableOf(row));
    if (parent === undefined) return true;
    parent.actsOnDelete ||= ACTIONS.has(row.readColumn(1));
    parent.actsOnUpdate ||= ACTIONS.has(row.readColumn(2));
    return true;
  });
  return tables;
}

function tableOf(row: PreparedStatement): string {
  return String(row.readColumn(0));
}

function readTables(file: DatabaseFile): Map<string, Draft> {
  const tables = new Map<string, Draft>();
  file.read(TABLES, [], (row) => {
    const sql = String(row.readColumn(1));
    const hasRowid = row.readColumn(2) === 0;
    tables.set(tableOf(row), {
      copies: 1,
      defaultLength: 0,
      keys: hasRowid ? [["rowid"]] : [],
      indexes: [],
      actsOnDelete: false,
      actsOnUpdate: false,
      isOpaque: VIRTUAL.test(sql) || replacesOnConflict(tokenizeSql(sql)),
      isCollated: /\bCOLLATE\b/i.test(sql),
    });
    return true;
  });
  return tables;
}

function readColumns(file: DatabaseFile, tables: Drafts): void {
  const primary = new Map<Draft, string[]>();
  file.read(COLUMNS, [], (row) => {
    const table = tables.get(tableOf(row));
    const column = String(row.readColumn(1));
    if (table === undefined) return true;
    table.defaultLength += Number(row.readColumn(3));
    if (row.readColumn(4) === STORED) table.copies += 1;
    // It hides the one that every row has.
    if (column === "rowid") table.keys.length = 0;
    if (row.readColumn(2) !== 0) primary.set(table, [...(primary.get(table) ?? []), column]);
    return true;
  });
  for (const [table, key] of primary) if (!table.isCollated) table.keys.push(key);
}

function readIndexes(file: DatabaseFile, tables: Drafts): void {
  let columns: string[] = [];
  file.read(INDEXES, [], (row) => {
    const table = tables.get(tableOf(row));
    if (table === undefined) return true;
    const [column, isFirst] = [row.readColumn(1), row.readColumn(2) === 0];
    if (isFirst) {
      table.copies += 1;
      columns = [];
      const findsAll = row.readColumn(5) === 0 && !table.isCollated;
      if (findsAll) table.indexes.push(columns);
      if (findsAll && row.readColumn(3) === 1) table.keys.push(columns);
    }
    // An expression has no name.
    const isPlain = typeof column === "string" && row.readColumn(4) === 1;
    columns.push(isPlain ? column : NEVER_EQUATED);
    return true;
  });
}

/** No column has this name. */
const NEVER_EQUATED = "\0";

/** With ON CONFLICT REPLACE in its constraint, a table loses rows to a plain INSERT. */
function replacesOnConflict(tokens: SqlTokens): boolean {
  return (
    tokens.findIndex((at) => tokens.keyword(at - 1) === "CONFLICT" && tokens.keyword(at) === "REPLACE") >= 0
  );
}

/** FTS5 takes any beginning of the word `content` for it. */
const CONTENT_OPTION = /[(,]\s*c\w*\s*=\s*/i;

/** True if the rows of the full-text index that `sql` makes are not its own: those of another table, or none. */
function readsOtherContent(sql: string): boolean {
  return CONTENT_OPTION.test(sql);
}

/**
 * How the rows of a virtual table are made again: by writing them, or by its command `rebuild`. Null if by neither: an index that keeps
 * no content, whose rows nobody can tell, and a table that only shows those of another.
 */
export function refillOf(sql: string): "rows" | "rebuild" | null {
  if (!/\bfts5\s*\(/i.test(sql)) return null;
  const content = sql.split(CONTENT_OPTION)[1];
  if (content === undefined) return "rows";
  return /^(?:''|"")/.test(content) ? null : "rebuild";
}
