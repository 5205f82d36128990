import type { DatabaseFile } from "../engine/database-file.ts";
import { tokenizeSql } from "../sql/sql-tokens.ts";
import type { PlainTable, SchemaTraits } from "../store.ts";
import type { Capture } from "../stream/capture.ts";

const TABLES = `SELECT lower(t.name), t.sql, count(c.cid),
    lower(t.name) IN (SELECT lower(tbl_name) FROM sqlite_schema WHERE type = 'trigger') OR total(i.partial OR c.cid = -2)
  FROM sqlite_schema AS t LEFT JOIN pragma_index_list(t.name) AS i LEFT JOIN pragma_index_info(i.name) AS c
  WHERE t.type = 'table' AND t.sql IS NOT NULL
  GROUP BY t.name`;
const ACTING_ON_DELETE = `SELECT DISTINCT k."table"
  FROM sqlite_schema AS t, pragma_foreign_key_list(t.name) AS k
  WHERE t.type = 'table' AND k.on_delete IN ('CASCADE', 'SET NULL', 'SET DEFAULT')`;

/** A stream message counts as 6 * 2 copies of a value, because JSON may escape one byte as six, and a message may contain a key twice. */
const STREAM_COPIES = 12;

export function readSchemaTraits(file: DatabaseFile, { topics: captured }: Capture): SchemaTraits {
  const plainTables = new Map<string, PlainTable>();
  let hasVirtualTable = false;
  let hasSequences = false;
  file.read(TABLES, [], (row) => {
    const name = String(row.readColumn(0));
    const sql = String(row.readColumn(1));
    const indexedColumns = Number(row.readColumn(2));
    const hasTriggerOrIndexExpression = row.readColumn(3) !== 0;
    const isVirtual = /^CREATE VIRTUAL TABLE /i.test(sql);
    hasVirtualTable ||= isVirtual;
    hasSequences ||= name === "sqlite_sequence";
    const copies = 1 + indexedColumns + (captured.get(name) ? STREAM_COPIES : 0);
    if (!isVirtual && !hasTriggerOrIndexExpression && !runsCode(sql))
      plainTables.set(name, { copies, defaultBytes: Buffer.byteLength(sql) });
    return true;
  });
  const actingOnDelete: string[] = [];
  file.read(ACTING_ON_DELETE, [], (row) => actingOnDelete.push(String(row.readColumn(0)).toLowerCase()) > 0);
  return { plainTables, actingOnDelete, hasSequences, hasVirtualTable, captured };
}

/** True if the table has a CHECK, a generated column, a computed default, or ON CONFLICT REPLACE. */
function runsCode(createTable: string): boolean {
  const tokens = tokenizeSql(createTable);
  const isCode = (at: number): boolean => {
    const word = tokens.kind(at) === "word" ? tokens.text(at).toUpperCase() : "";
    return word === "DEFAULT" ? tokens.isOperator(at + 1, "(") : ["AS", "CHECK", "REPLACE"].includes(word);
  };
  return tokens.findIndex(isCode) >= 0;
}
