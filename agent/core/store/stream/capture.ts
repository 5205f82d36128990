import { isDeepStrictEqual } from "node:util";
import { FIRST_FORMAT } from "../../../platform/encoding/format.ts";
import { COPY_PREFIX, GUARD_PREFIX } from "../data/published.ts";
import type { Column, TableChange } from "../data/row-change.ts";
import { StatementError, toErrorResult } from "../data/statement-error.ts";
import { NOTHING_CHANGED, type StatementResult, type StreamRequest } from "../data/types.ts";
import type { DatabaseFile } from "../engine/database-file.ts";
import { asciiLowerCase, quoteName, quoteText } from "../sql/sql-tokens.ts";
import {
  COLUMNS_MAX,
  CREATE_NOTES,
  defineTriggers,
  KEY_COLUMNS_MAX,
  NOTES,
  readShape,
  selectAddition,
  selectNullKey,
  type TableShape,
  topicOf,
} from "./capture-sql.ts";
import { trackColumns, writeColumnIds } from "./column-ids.ts";
import type { StreamTable } from "./stream-table.ts";
import { TableScans } from "./table-scans.ts";
import type { Origin } from "./timelines.ts";

const FORMATS =
  "SELECT tbl_name, sql FROM sqlite_temp_schema WHERE name GLOB '_trivet_AFTER INSERT *' ORDER BY name";
const TRIGGERS =
  "SELECT name, substr(sql, length('CREATE TRIGGER ') + 1) FROM sqlite_temp_schema WHERE type = 'trigger'";
const DELETE_NOTES = `DELETE FROM ${NOTES}`;
const TABLES_MAX = 100;

type CaptureRequest = Exclude<StreamRequest, { readonly kind: "step" | "fork" | "split" }>;

/**
 * Keeps the triggers of `capture-sql.ts` consistent with the schema. This class caches nothing about the triggers between commands. They
 * are created in the transaction that needs them, so a rollback restores them together with the tables.
 */
export class Capture {
  /** The tables to capture, in lower case. Some may not exist yet. */
  tables: readonly string[];
  readonly scans: TableScans;
  readonly #file: DatabaseFile;
  readonly #stream: StreamTable;
  /** The tables that the current command has dropped or renamed. If the command rebuilds one, the rows copied back are not reported. */
  readonly #muted = new Set<string>();

  constructor(file: DatabaseFile, stream: StreamTable) {
    this.#file = file;
    this.#stream = stream;
    this.scans = new TableScans(file, stream);
    this.tables = JSON.parse(String(file.readMeta("captured") ?? "[]"));
    if (this.isOn) this.#syncTriggers();
  }

  get isOn(): boolean {
    return this.tables.length > 0;
  }

  /** The SQL that formats each captured table's messages, by the table's name. */
  get formats(): ReadonlyMap<string, string> {
    return new Map(this.#file.connection.readRows(FORMATS).map(([table = "", sql = ""]) => [table, sql]));
  }

  /** See `SchemaTraits.captured`. */
  get topics(): ReadonlyMap<string, string | null> {
    const topics = new Map<string, string | null>(this.tables.map((table) => [table, null]));
    for (const table of this.isOn ? this.formats.keys() : [])
      topics.set(asciiLowerCase(table), topicOf(table));
    return topics;
  }

  /** Reports the rows that a REPLACE has deleted, and the tables that were rebuilt. Call this at the end of each SQL command. */
  endCommand(timeMs: number): void {
    if (!this.isOn) return;
    this.#file.run(DELETE_NOTES);
    if (this.#muted.size === 0) return;
    this.#muted.clear();
    this.#renew(this.formats, timeMs);
  }

  /**
   * Runs `change`, which may change the schema. Then appends a reset for each captured table that has appeared, disappeared or changed its
   * columns, unless it has only gained one. If this method throws, the caller must roll back. The triggers of the table named by `altered`
   * are removed first, because they would block a DROP COLUMN.
   */
  followSchema<T>(timeMs: number, altered: string | null, change: () => T): T {
    if (!this.isOn) return change();
    const file = this.#file;
    const before = this.formats;
    const version = file.readNumber("PRAGMA schema_version");
    const shape = altered === null ? null : this.#shapeOf(altered);
    if (altered !== null)
      this.#dropTriggers((name) => asciiLowerCase(name.replace(/^\S+ \S+ /, "")) === asciiLowerCase(altered));
    const result = change();
    if (altered === null && file.readNumber("PRAGMA schema_version") === version) return result;
    const rowid = file.connection.lastInsertRowid;
    const after = this.#renew(
      before,
      timeMs,
      (table) => table === shape?.name && this.#followAlter(shape, timeMs),
    );
    for (const table of before.keys()) if (!after.has(table)) this.#muted.add(asciiLowerCase(table));
    file.internals.resetCounters(file.connection, rowid);
    return result;
  }

  /** Signals to readers that rows have changed in ways that no other message reports, and begins a snapshot of each table that exists. */
  reset(tables: Iterable<string>, timeMs: number): void {
    for (const table of new Set(tables)) {
      const shape = this.#shapeOf(table);
      const { columns, dropped } = shape ? this.#track(shape, false) : { columns: [], dropped: [] };
      const reset: TableChange = {
        op: "reset",
        columns,
        key: shape?.key.map(({ column }) => column) ?? [],
        ...(dropped.length > 0 && { dropped }),
        ...(shape?.references.length && { references: shape.references }),
        ...(shape && this.#isPublished(shape.name) && { published: true }),
      };
      this.#stream.append(topicOf(table), JSON.stringify(reset), timeMs);
      if (shape === null) this.scans.cancel(table);
      else this.scans.beginSnapshot(table);
    }
  }

  /**
   * Takes the columns' ids from a restored backup. Also captures the tables that it names, unless this site has chosen its own. Otherwise
   * the first sales would be missed.
   */
  inherit({ captured: tables, columnIds }: Origin): void {
    writeColumnIds(this.#file, columnIds);
    if (this.#file.readMeta("captured") !== null || tables.length === 0) return;
    this.#setTables(tables.filter((table) => !table.includes("\0")).slice(0, TABLES_MAX));
    this.#syncTriggers();
  }

  /** Follows the cluster to a newer format. A table that has NULL in a key gets a reset, so that readers learn those rows' rowids. */
  upgrade(format: number, timeMs: number): void {
    if (format <= this.format) return;
    this.#file.writeMeta("format", format);
    if (!this.isOn) return;
    this.#syncTriggers();
    const hasNullKey = (table: string): boolean => {
      const shape = this.#shapeOf(table);
      return (
        shape?.sendsRowid === true && this.#file.connection.readValue(selectNullKey(shape)) !== undefined
      );
    };
    this.reset([...this.formats.keys()].filter(hasNullKey), timeMs);
  }

  /** Applies a request. If it fails, nothing changes and the error is returned as the result. */
  run(request: CaptureRequest, timeMs: number): StatementResult {
    const { tables } = this;
    try {
      return this.#atomically(() => this.#run(request, timeMs));
    } catch (error) {
      this.tables = tables;
      return toErrorResult(error);
    }
  }

  /** The cluster's format. */
  get format(): number {
    return Number(this.#file.readMeta("format") ?? FIRST_FORMAT);
  }

  #run(request: CaptureRequest, timeMs: number): StatementResult {
    if (request.kind === "configure") {
      if (request.tables !== null) this.#choose(request.tables, timeMs);
      this.#stream.limit(request);
      return NOTHING_CHANGED;
    }
    const table = asciiLowerCase(request.table);
    if (request.kind !== "capture") return this.#scan(request, timeMs);
    this.#choose(
      request.isOn ? [...this.tables, table] : this.tables.filter((each) => each !== table),
      timeMs,
    );
    if (!request.isOn || this.topics.get(table)) return NOTHING_CHANGED;
    throw new StatementError(
      "not-capturable",
      `Cannot capture ${request.table}: it must be an ordinary table of at most ${COLUMNS_MAX} columns, with a primary key of at most ${KEY_COLUMNS_MAX}.`,
    );
  }

  #choose(names: readonly string[], timeMs: number): void {
    this.#setTables(names);
    // A table that is no longer captured gets no reset, because its rows have not changed.
    const kept = [...this.formats].filter(([table]) => this.tables.includes(asciiLowerCase(table)));
    for (const table of this.scans.tables) if (!this.tables.includes(table)) this.scans.cancel(table);
    this.#renew(new Map(kept), timeMs);
  }

  #setTables(names: readonly string[]): void {
    this.tables = [...new Set(names.map(asciiLowerCase))].sort();
    if (this.tables.length > TABLES_MAX)
      throw new StatementError("not-capturable", `At most ${TABLES_MAX} tables can be captured.`);
    this.#file.writeMeta("captured", JSON.stringify(this.tables));
  }

  /** Returns null unless the table has its triggers. */
  #shapeOf(table: string): TableShape | null {
    return this.topics.get(asciiLowerCase(table))
      ? readShape(this.#file.connection, table, this.format)
      : null;
  }

  /** A published table gets its guards only after its first rows. Until then, it is empty and has a copy. */
  #isPublished(table: string): boolean {
    const name = asciiLowerCase(table);
    const found = this.#file.connection.readValue(`SELECT 1 FROM main.sqlite_schema
      WHERE name GLOB '${GUARD_PREFIX}*' AND lower(tbl_name) = ${quoteText(name)}
        OR name = ${quoteText(COPY_PREFIX + name)} AND NOT EXISTS (SELECT 1 FROM main.${quoteName(table)})`);
    return found !== undefined;
  }

  #scan(
    request: Extract<CaptureRequest, { kind: "reset" | "check" | "scan" }>,
    timeMs: number,
  ): StatementResult {
    const shape = this.#shapeOf(request.table);
    if (shape === null)
      throw new StatementError("not-capturable", `The table ${request.table} is not being captured.`);
    if (request.kind === "scan")
      return { kind: "rows", columns: [], types: [], values: [[this.scans.advance(shape, timeMs)]] };
    if (request.kind === "reset") this.reset([shape.name], timeMs);
    else this.scans.beginCheck(shape.name, request.buckets);
    return NOTHING_CHANGED;
  }

  /** Brings the ids of the table's columns up to date. Returns the columns as messages describe them, and the ids of the dropped ones. */
  #track(shape: TableShape, isAltered: boolean): { columns: readonly Column[]; dropped: readonly string[] } {
    const names = shape.columns.map(({ name }) => asciiLowerCase(name));
    const ids = trackColumns(this.#file, asciiLowerCase(shape.name), names, isAltered);
    const columns = shape.columns.map(({ name, type }, nth) => {
      const { id, replaces } = ids.columns[nth] ?? {};
      return { name, type, id: id === names[nth] ? undefined : id, replaces };
    });
    return { columns, dropped: ids.dropped.map(({ id }) => id) };
  }

  /** Follows an ALTER TABLE. Returns true if it has only added an ordinary column, which an "add column" message then reports. */
  #followAlter({ name, columns, references }: TableShape, timeMs: number): boolean {
    const shape = this.#shapeOf(name);
    if (shape === null) return false;
    const added = this.#track(shape, true).columns[columns.length];
    if (!added || shape.columns.at(-1)?.isGenerated || !isDeepStrictEqual(shape.references, references))
      return false;
    const payload = this.#file.connection.readValue(selectAddition(name, added));
    this.#stream.append(topicOf(name), payload as Uint8Array, timeMs);
    return true;
  }

  /**
   * Updates the triggers, and returns the new formats. Appends a reset for each table whose format differs from `before`, unless `report`
   * returns true for it.
   */
  #renew(
    before: ReadonlyMap<string, string>,
    timeMs: number,
    report: (table: string) => boolean = () => false,
  ): ReadonlyMap<string, string> {
    this.#syncTriggers();
    const after = this.formats;
    const tables = [...new Set([...before.keys(), ...after.keys()])];
    this.reset(
      tables.filter((table) => before.get(table) !== after.get(table) && !report(table)),
      timeMs,
    );
    return after;
  }

  /**
   * Creates and drops triggers to match the schema. If any trigger of a table is missing or outdated, all of that table's triggers are
   * replaced, so that the outcome is the same as on a node that has just started.
   */
  #syncTriggers(): void {
    const { connection } = this.#file;
    const shapes = this.tables.flatMap(
      (table) => (this.#muted.has(table) ? null : readShape(connection, table, this.format)) ?? [],
    );
    const present = new Set(connection.readRows(TRIGGERS).map(([, text]) => text));
    const wanted = shapes.map(defineTriggers);
    const isIntact = (texts: readonly string[]): boolean => texts.every((text) => present.has(text));
    const kept = new Set(wanted.filter(isIntact).flat());
    this.#dropTriggers((_, text) => !kept.has(text));
    connection.run(CREATE_NOTES);
    for (const texts of wanted.filter((each) => !isIntact(each))) {
      try {
        this.#atomically(() => {
          for (const text of texts) connection.run(`CREATE TEMP TRIGGER ${text}`);
        });
      } catch (error) {
        // Skip a table whose triggers exceed an SQLite limit. `toErrorResult` rethrows errors local to this box, such as a disk error.
        toErrorResult(error);
      }
    }
  }

  #dropTriggers(isStale: (name: string, text: string) => boolean): void {
    const { connection, statements } = this.#file;
    statements.clear();
    for (const [name = "", text = ""] of connection.readRows(TRIGGERS))
      if (isStale(name, text)) connection.run(`DROP TRIGGER temp.${quoteName(name)}`);
  }

  #atomically<T>(act: () => T): T {
    const { connection } = this.#file;
    connection.run("SAVEPOINT capture");
    try {
      const result = act();
      connection.run("RELEASE capture");
      return result;
    } catch (error) {
      if (connection.inTransaction)
        for (const verb of ["ROLLBACK TO", "RELEASE"]) connection.run(`${verb} capture`);
      throw error;
    }
  }
}
