import type { Integer } from "../../../platform/encoding/protobuf.ts";
import type { KeyValue } from "../data/kv-messages.ts";
import { StatementError } from "../data/statement-error.ts";
import type { SqliteConnection } from "../engine/sqlite-connection.ts";
import type { BackupPart } from "../store.ts";
import { readKv, revisionQuery } from "./mvcc-store.ts";

/** The highest revision that a backup may have. It is half of the largest revision that the MVCC store supports. */
const REVISION_MAX = 2 ** 42;

/**
 * The tables in which a backup stores the current keys and leases, without history. Later releases must be able to read old backups, so
 * these tables must never change. `_trivet_etcd` has one row, whose `has_sql` is 0 if the backup omits the user's tables.
 */
const TABLES = {
  _trivet_etcd: [`revision INTEGER CHECK (revision BETWEEN 1 AND ${REVISION_MAX})`, "has_sql INTEGER"],
  _trivet_etcd_leases: ["id INTEGER PRIMARY KEY", "ttl INTEGER CHECK (ttl BETWEEN 1 AND 9000000000)"],
  _trivet_etcd_keys: [
    "key BLOB UNIQUE CHECK (length(key) > 0)",
    "mod_revision INTEGER",
    "create_revision INTEGER CHECK (create_revision BETWEEN 1 AND mod_revision)",
    "version INTEGER CHECK (version BETWEEN 1 AND mod_revision)",
    "lease INTEGER",
    "value BLOB",
  ],
} as const;
type Table = keyof typeof TABLES;
const NAMES = Object.keys(TABLES) as readonly Table[];

/** An SQL condition on `sqlite_schema` that selects the tables in which a backup stores the key space. */
export const IS_SAVED_TABLE = `name IN (${NAMES.map((name) => `'${name}'`)})`;

const IS_CONSISTENT = `SELECT count(*) = 1 AND NOT EXISTS (SELECT 1 FROM _trivet_etcd_keys
  WHERE mod_revision > (SELECT revision FROM _trivet_etcd) OR (lease <> 0 AND lease NOT IN (SELECT id FROM _trivet_etcd_leases)))
  FROM _trivet_etcd`;

/** Copies the key space into a backup. `source` is a `state.db`, or another backup. */
export function saveKeySpace(backup: SqliteConnection, source: SqliteConnection, hasSql: boolean): void {
  const queries: Record<Table, string> = {
    _trivet_etcd: `SELECT (${revisionQuery("kv")}), 0`,
    // An expired lease that still has keys is restored with a TTL of one second.
    _trivet_etcd_leases: "SELECT id, max(ttl, 1) FROM _trivet_lease",
    _trivet_etcd_keys: "SELECT key, revision, created, version, lease, value FROM _trivet_kv ORDER BY key",
  };
  fill(backup, source, hasSavedKeySpace(source) ? selectAll : (table) => queries[table]);
  backup.run(`UPDATE _trivet_etcd SET has_sql = ${Number(hasSql)}`);
}

function hasSavedKeySpace(backup: SqliteConnection): boolean {
  return backup.readValue(`SELECT 1 FROM sqlite_schema WHERE ${IS_SAVED_TABLE}`) !== undefined;
}

export function listParts(backup: SqliteConnection): readonly BackupPart[] {
  if (!hasSavedKeySpace(backup)) return ["sql"];
  return backup.readValue("SELECT has_sql FROM _trivet_etcd") === 0 ? ["etcd"] : ["sql", "etcd"];
}

/** Copies a backup's key space into an empty database. Throws a `StatementError` for an invalid row, as the backup may have been edited. */
export function extractKeySpace(target: SqliteConnection, backup: SqliteConnection): void {
  fill(target, backup, selectAll);
  if (target.readValue(IS_CONSISTENT) === 1) return;
  throw new StatementError(
    "constraint",
    "The backup's etcd keys are inconsistent with its revision or leases.",
  );
}

export function readSavedRevision(backup: SqliteConnection): number {
  return Number(backup.readValue("SELECT revision FROM _trivet_etcd"));
}

export function* readSavedLeases(backup: SqliteConnection): Generator<readonly [id: Integer, ttl: number]> {
  for (const row of backup.eachRow(selectAll("_trivet_etcd_leases")))
    yield [row.readColumn(0) as Integer, Number(row.readColumn(1))];
}

export function* readSavedKeys(backup: SqliteConnection): Generator<KeyValue> {
  for (const row of backup.eachRow(selectAll("_trivet_etcd_keys"))) yield readKv(row, 1);
}

function selectAll(table: Table): string {
  return `SELECT ${TABLES[table].map((column) => column.split(" ")[0])} FROM ${table}`;
}

function fill(target: SqliteConnection, source: SqliteConnection, query: (table: Table) => string): void {
  target.run("BEGIN");
  for (const table of NAMES) {
    const columns = TABLES[table].map((column) => `${column} NOT NULL`);
    target.run(`CREATE TABLE ${table} (${columns.join(", ")}) STRICT`);
    target.insertRows(table, source.eachRow(query(table)));
  }
  target.run("COMMIT");
}
