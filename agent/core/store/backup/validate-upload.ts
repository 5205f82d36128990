import { readSync, renameSync } from "node:fs";
import { PAGE_BYTES, QUERY_MEMORY_MAX, VALUE_BYTES_MAX } from "../data/limits.ts";
import { COPIES, COPY_PREFIX } from "../data/published.ts";
import { unpackedPath } from "../data/saved-objects.ts";
import {
  errorResult,
  SQLITE_NOMEM,
  SqliteError,
  StatementError,
  toErrorResult,
} from "../data/statement-error.ts";
import { type SqliteConnection, withReadOnly, withUnjournaled } from "../engine/sqlite-connection.ts";
import type { SqliteWasm } from "../engine/sqlite-wasm.ts";
import { withFile } from "../engine/sync-files.ts";
import { extractKeySpace, IS_SAVED_TABLE, listParts } from "../keyvalue/saved-key-space.ts";
import { quoteName } from "../sql/sql-tokens.ts";
import type { BackupPart } from "../store.ts";
import { ORIGIN_TABLE } from "../stream/timelines.ts";
import { createTables, listStoredTables } from "./add-database.ts";
import { requireDatabase } from "./database-loader.ts";
import { findInconsistency, hasOwnLayout, requireWorking } from "./defects.ts";
import { copyUserData, renameReservedIndex } from "./export-database.ts";
import { IS_OBJECTS_TABLE, unpackObjects } from "./saved-objects.ts";

/** A job that checks whether a database can be loaded, and prepares it for sending. */
export interface ValidateOptions {
  readonly kind: "validate";
  /** The database. The job replaces it with a compacted copy that holds only the user's data. */
  readonly path: string;
  /** A temporary file, which may remain if the job fails. */
  readonly tempPath: string;
  /** The file that receives the key space, as a separate database. */
  readonly keysPath: string;
  /** The part to load. If undefined, all parts that the database has are loaded, and its objects are unpacked to `unpackedPath`. */
  readonly only: BackupPart | undefined;
}

export interface Loadable {
  readonly parts: readonly BackupPart[];
  /** True if the tables are from a backup of a site, and may have its defects. */
  readonly isOwn: boolean;
}

/** The statements that create the database's schema, or the reason why it cannot be loaded. */
export type ValidateResult =
  | ({ readonly kind: "loadable"; readonly schema: readonly string[] } & Loadable)
  | { readonly kind: "error"; readonly code: string; readonly message: string };

/** A restore leaves these in a site that had the index of `renameReservedIndex`, because it keeps all tables with reserved names. */
const LEFT_SHADOWS = "'_trivet_config', '_trivet_content', '_trivet_data', '_trivet_docsize', '_trivet_idx'";

/** Selects the schema, omitting SQLite's and Trivet's own tables so that a quarantined `app.db` can be restored as it is. */
const SCHEMA = `SELECT sql FROM sqlite_schema WHERE sql IS NOT NULL AND NOT (type = 'table' AND (${IS_SAVED_TABLE} OR ${IS_OBJECTS_TABLE}
  OR name = 'sqlite_sequence' OR name GLOB 'sqlite_stat[1-4]' OR name GLOB '${COPY_PREFIX}*' OR name IN ('${COPIES}', '_trivet_meta', '_trivet_sessions', '_trivet_load', '_trivet_stream', '_trivet_readers', '_trivet_retained', '_trivet_wills', '_trivet_outbox', '_trivet_usage', '_trivet_scans', '${ORIGIN_TABLE}', ${LEFT_SHADOWS})))`;

/** Validates an uploaded database and rewrites it in the layout of `app.db`. A defect that is missed here reaches every node. */
export function validateUpload(
  wasm: SqliteWasm,
  { path, tempPath, keysPath, only }: ValidateOptions,
): ValidateResult {
  wasm.memoryLimit = QUERY_MEMORY_MAX;
  try {
    refuseUtf16(path);
    const found = withReadOnly(wasm, path, (source) => {
      requireDatabase(source);
      const parts = listParts(source).filter((part) => part === (only ?? part));
      if (parts.includes("etcd")) withUnjournaled(wasm, keysPath, (keys) => extractKeySpace(keys, source));
      if (only === undefined) unpackObjects(source, unpackedPath(path));
      if (!parts.includes("sql")) return { schema: [], parts, isOwn: false };
      // Try the schema on an empty database first. VACUUM would also fail on a bad statement, but would not say which one.
      withUnjournaled(wasm, ":memory:", (empty) => createTables(empty, source));
      const isOwn = hasOwnLayout(source);
      // Reopen the file for writing, because VACUUM ignores these PRAGMAs on a read-only connection.
      const schema = withUnjournaled(wasm, path, (writable) => {
        renameReservedIndex(writable);
        for (const pragma of [`page_size = ${PAGE_BYTES}`, "auto_vacuum = INCREMENTAL"])
          writable.run(`PRAGMA ${pragma}`);
        copyUserData(writable, tempPath);
        return readSchemaToCheck(writable);
      });
      withUnjournaled(wasm, tempPath, (copy) => {
        requireSafe(copy, isOwn);
        // CREATE TABLE accepts foreign keys that SQLite cannot check.
        if (!isOwn) requireWorking(copy, { skipsUncheckable: true });
      });
      return { schema, parts, isOwn };
    });
    // Rename only after closing the database, because Windows cannot replace an open file.
    if (found.parts.includes("sql")) renameSync(tempPath, path);
    return { kind: "loadable", ...found };
  } catch (error) {
    if (!(error instanceof SqliteError) || error.primaryCode !== SQLITE_NOMEM) return toErrorResult(error);
    return errorResult("too-expensive", "This node does not have enough memory to validate the file.");
  }
}

/**
 * `checkStatement` refuses any word that may name a PRAGMA function, and ALTER TABLE could bring such words into the schema of release
 * 0.1.0. They get a prefix here if they are harmless: SQLite has no such function, or the statement cannot read a table.
 */
function readSchemaToCheck(database: SqliteConnection): readonly string[] {
  const functions = new Set(database.readRows("PRAGMA pragma_list").map(([name]) => `pragma_${name}`));
  return database.readRows(SCHEMA).map(([sql = ""]) => {
    const mayRead = !/^CREATE (?:TABLE|INDEX|UNIQUE INDEX) /.test(sql);
    return sql.replace(/\bpragma_\w*/gi, (word) =>
      mayRead && functions.has(word.toLowerCase()) ? word : `_${word}`,
    );
  });
}

/** The header offset of the 4-byte text encoding, which is 2 or 3 for UTF-16 (SQLite's file format, section 1.3.13). */
const ENCODING_AT = 56;

/** Rejects a UTF-16 database, because this build of SQLite would misread its text as UTF-8. */
function refuseUtf16(path: string): void {
  const found = Buffer.alloc(4);
  withFile(path, "r", (file) => readSync(file, found, { position: ENCODING_AT }));
  if (![2, 3].includes(found.readUInt32BE())) return;
  throw new StatementError(
    "not-loadable",
    "The file uses UTF-16. Convert it to UTF-8: sqlite3 FILE .dump | sqlite3 NEW-FILE",
  );
}

/** Rejects what would harm the nodes. An index that does not match its table would stop every node at the first write that touches it. */
function requireSafe(database: SqliteConnection, isOwn: boolean): void {
  database.run("PRAGMA ignore_check_constraints = ON");
  for (const table of listStoredTables(database)) {
    const problem = findInconsistency(database, table);
    if (problem === null) continue;
    // A site can hold such a table, for example with a generated column that fails for old rows. Only its indexes must be right.
    if (isOwn) database.run(`REINDEX main.${quoteName(table)}`);
    else
      throw new StatementError(
        "not-loadable",
        `Table ${table} is inconsistent: ${problem}. If an index is at fault, run: sqlite3 FILE REINDEX`,
      );
  }
  const oversized = database.readValue(`SELECT name FROM dbstat WHERE mx_payload > ${VALUE_BYTES_MAX}`);
  if (oversized !== undefined)
    throw new StatementError(
      "not-loadable",
      `A row in ${oversized} exceeds the limit of ${VALUE_BYTES_MAX / 2 ** 20} MiB.`,
    );
}
