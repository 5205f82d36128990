import {
  type Column,
  keyOf,
  type PlainValue,
  type Row,
  type RowChange,
  toPlain,
} from "../../../core/store/data/row-change.ts";
import { quoteName, quoteText } from "../../../core/store/sql/sql-tokens.ts";
import { invariant } from "../../../platform/invariant.ts";
import { type Cells, type ColumnType, type Transaction, VALUE_TYPES } from "../database.ts";
import { addHistory, PAGE_ROWS, takeRowsAt } from "../history.ts";
import { addReferences, referencesOf } from "../keys/reference-index.ts";
import { columnNameOf, columnTypeOf, isJunk, isMisfit, OWN_COLUMNS } from "./columns.ts";
import type { Job, Pass, RowPlace } from "./job.ts";
import { decodeVersion, encodeVersion, fromCells, type TypedColumns, toCells } from "./row-cells.ts";
import { RowSet } from "./row-set.ts";
import type { Source } from "./source.ts";
import type { RowVersion, StoredRow } from "./stored-row.ts";
import { addUndone, findUndone } from "./undone.ts";

/** PostgreSQL allows 1,600 columns in a table, and SQLite 2,000. */
const COLUMNS_MAX = 1_000;
/** The size of a step of `rollBackSome`. */
const [DELETED_ROWS, RESTORED_PAGES] = [20_000, 10];
/** The condition for the rows that the site has now. */
export const IS_CURRENT = "gone_at IS NULL AND purged_at IS NULL";

/** What the tables of one transaction share. */
export interface Writing {
  readonly transaction: Transaction;
  readonly now: string;
  /** Called for each row that is written for a site, also to the history. */
  readonly onWritten: (site: string, cells: Cells) => void;
}

/**
 * A table at head office with the rows of all sites, for the time of one transaction. It collects changes, and writes them in bulk. Every
 * change goes through `write`, which keeps the old version in the history. A method that takes a `Job` may be interrupted.
 */
export class FleetTable {
  /** The name as SQL. */
  readonly sqlName: string;
  readonly #name: string;
  readonly #writing: Writing;
  readonly #transaction: Transaction;
  /** The sites' columns. One whose type a person has changed to something unknown is null, and is treated as if it were missing. */
  readonly #columns: Map<string, ColumnType | null>;
  /** The number of the sites' columns that the table was created with. They come before the collector's own. */
  readonly #firstCount: number;
  #queue: (readonly [Source, RowChange])[] = [];
  /** See `enter`. */
  readonly #sources = new Map<string, Source>();

  private constructor(writing: Writing, name: string, columns: ReadonlyMap<string, ColumnType | null>) {
    this.sqlName = quoteName(name);
    this.#name = name;
    this.#writing = writing;
    this.#transaction = writing.transaction;
    this.#columns = new Map([...columns].filter(([column]) => !Object.hasOwn(OWN_COLUMNS, column)));
    this.#firstCount = [...columns.keys()].indexOf("gone_at") - 1;
  }

  /** Resolves with "taken" if something else has this name. A site must not be able to write to the company's other tables. */
  static async open(writing: Writing, name: string): Promise<FleetTable | "missing" | "taken"> {
    if (/^(?:trivet|pg|sqlite)_/.test(name)) return "taken";
    const columns = await writing.transaction.columnsOf(name);
    if (columns === null) return "missing";
    const isOurs = Object.keys(OWN_COLUMNS).every((column) => columns.has(column));
    return isOurs ? new FleetTable(writing, name, columns) : "taken";
  }

  /** Creates a table with the site's `columns`, unless another collector has just done that. */
  static async create(transaction: Transaction, name: string, columns: readonly Column[]): Promise<void> {
    const { site, ...rest } = OWN_COLUMNS;
    const types = new Map<string, ColumnType>([
      ["site", site],
      ...columns.map((column) => [columnNameOf(column.name), columnTypeOf(column.type)] as const),
      ...Object.entries(rest),
    ]);
    const definitions = [...types].map(
      ([column, type]) => `${quoteName(column)} ${transaction.dialect.types[type]}`,
    );
    await transaction.lockSchema();
    await transaction.query(
      `CREATE TABLE IF NOT EXISTS ${quoteName(name)} (${definitions}, PRIMARY KEY (site, _key, _born))`,
    );
    await transaction.query(`INSERT INTO trivet_table VALUES (${quoteText(name)}) ON CONFLICT DO NOTHING`);
  }

  /** Resolves with the tables that the collector has created, and that still exist. */
  static async all(writing: Writing): Promise<readonly FleetTable[]> {
    const tables: FleetTable[] = [];
    for (const [name] of await writing.transaction.query("SELECT name FROM trivet_table ORDER BY name")) {
      const table = await FleetTable.open(writing, `${name}`);
      if (table instanceof FleetTable) tables.push(table);
    }
    return tables;
  }

  /** The names of the sites' columns. */
  get columnNames(): readonly string[] {
    return [...this.#columns.keys()];
  }

  /** The names of those that were added after the table's creation. */
  get addedNames(): readonly string[] {
    return this.columnNames.slice(this.#firstCount);
  }

  /** Returns null if the column is missing. */
  typeOf(column: string): ColumnType | null {
    return this.#columns.get(column) ?? null;
  }

  /** Call this before any of a site's rows are written, because `write` needs its history and its foreign keys. Returns `source`. */
  enter(source: Source): Source {
    this.#sources.set(source.site, source);
    return source;
  }

  /** Adds the `columns` that the table lacks, but at most `countMax`. Resolves with the number that it has added. */
  async addColumns(columns: readonly Column[], countMax: number, job: Job): Promise<number> {
    const { addColumn, lockSchema, columnsOf } = this.#transaction;
    const { types } = this.#transaction.dialect;
    const isMissing = (column: Column): boolean => !this.#columns.has(columnNameOf(column.name));
    if (countMax <= 0 || !columns.some(isMissing)) return 0;
    await this.flush();
    await lockSchema();
    // Another collector may have added some in the meantime.
    for (const [column, type] of (await columnsOf(this.#name)) ?? [])
      if (!Object.hasOwn(OWN_COLUMNS, column)) this.#columns.set(column, type);
    let count = 0;
    for (const column of columns) {
      if (!isMissing(column) || count >= countMax || this.#columns.size >= COLUMNS_MAX) continue;
      const [added, type] = [columnNameOf(column.name), columnTypeOf(column.type)];
      await addColumn(this.#name, added, type);
      // The database may have used a more general type.
      this.#columns.set(added, VALUE_TYPES.find((each) => types[each] === types[type]) ?? type);
      count += 1;
      if (job.maybeInterrupt("columns")) break;
    }
    return count;
  }

  /** Queues a change until the next `flush`, which it calls if the queue is full. */
  async add(source: Source, change: RowChange): Promise<void> {
    if (this.#queue.push([source, change]) >= PAGE_ROWS) await this.flush();
  }

  /** Applies the queued changes, with one statement each to read, delete and write their rows. */
  async flush(): Promise<void> {
    if (this.#queue.length === 0) return;
    const changes = this.#queue.map(([source, change]) => {
      const key = keyOf(change.key, change.key);
      return { source, change, key, newKey: change.op === "update" ? keyOf(change.row, change.key) : key };
    });
    this.#queue = [];
    const keys = changes.flatMap(({ source, key, newKey }) =>
      [key, newKey].map((each) => [source.site, each] as const),
    );
    const rows = new RowSet(await this.#load(keys), this.#writing.now);
    for (const { source, change, key, newKey } of changes) {
      if (change.op === "delete")
        rows.delete(change.replaced ? { ...source, keepsPurged: false } : source, key);
      else rows.put(source, change.op, [key, newKey], this.#toValues(source, change.row));
    }
    await this.write([...rows.changed]);
  }

  /** Writes rows that a restore has made current again. They take their keys back. */
  async reinstate(source: Source, returned: readonly StoredRow[]): Promise<void> {
    const births = new Set(returned.map(({ born }) => born));
    const found = await this.#load(returned.map(({ site, key }) => [site, key]));
    const rows = new RowSet(
      found.filter(({ born }) => !births.has(born)),
      this.#writing.now,
    );
    for (const row of returned) rows.reinstate(source, row);
    await this.write([...rows.changed]);
  }

  /** Takes one step in returning the site's rows to what they were at `time`. Resolves with false if nothing was left to do. */
  async rollBackSome(site: string, time: string): Promise<boolean> {
    const newer = `SELECT site, _key, _born FROM ${this.sqlName} WHERE site = ${quoteText(site)} AND _stored_at >= '${time}'`;
    const deleted = await this.#transaction.query(
      `DELETE FROM ${this.sqlName} WHERE (site, _key, _born) IN (${newer} LIMIT ${DELETED_ROWS}) RETURNING 1`,
    );
    if (deleted.length === DELETED_ROWS) return true;
    // This stays within one step, because each step begins with a scan of the site's rows.
    for (let page = 0; page < RESTORED_PAGES; page++) {
      const versions = await takeRowsAt(this.#transaction, site, this.#name, time);
      if (versions === null) return false;
      await this.#put(versions.map(decodeVersion));
    }
    return true;
  }

  /** Replaces each of the site's rows that meet `condition` with the result of `change`, unless that is null. */
  rewrite(
    job: Job,
    pass: Pass,
    source: Source,
    condition: string,
    change: (row: StoredRow) => StoredRow | null,
  ): Promise<void> {
    return this.visit(job, pass, source, condition, (rows) =>
      this.write(rows.flatMap((row) => change(row) ?? [])),
    );
  }

  /** Calls `act` for each page of the site's rows that meet `condition`. */
  async visit(
    job: Job,
    pass: Pass,
    { site }: Source,
    condition: string,
    act: (rows: readonly StoredRow[]) => Promise<void>,
  ): Promise<void> {
    const start = job.begin(pass);
    if (start === null) return;
    await this.flush();
    for await (const rows of this.pages(site, condition, start)) {
      await act(rows);
      const last = rows[PAGE_ROWS - 1];
      if (last && job.maybeInterrupt(pass, [last.key, last.born])) return;
    }
  }

  async *pages(
    site: string,
    condition: string,
    start: RowPlace = ["", 0],
  ): AsyncGenerator<readonly StoredRow[]> {
    for (let [key, born] = start; ;) {
      const found = await this.#transaction.query(
        `SELECT ${this.#selection} FROM ${this.sqlName} AS t WHERE site = ${quoteText(site)} AND (_key, _born) > (${quoteText(key)}, ${born})
          AND (${condition}) ORDER BY t._key, t._born LIMIT ${PAGE_ROWS}`,
      );
      const page = this.#toRows(found);
      yield page;
      const last = page[PAGE_ROWS - 1];
      if (last === undefined) return;
      ({ key, born } = last);
    }
  }

  /** Reads those of the site's rows at `places` that exist. */
  async readAt(site: string, places: readonly RowPlace[]): Promise<readonly StoredRow[]> {
    const found = await this.#transaction.queryEach(
      (v) =>
        `SELECT ${this.#selection} FROM ${v} JOIN ${this.sqlName} AS t ON t.site = v.c0 AND t._key = v.c1 AND t._born = v.c2`,
      ["text", "text", "integer"],
      [...new Map(places.map(([key, born]) => [`${born} ${key}`, [site, key, `${born}`]])).values()],
    );
    return this.#toRows(found);
  }

  async write(rows: readonly StoredRow[]): Promise<void> {
    const { now, onWritten } = this.#writing;
    const replaced = rows.flatMap(({ stored }) => stored ?? []);
    const versions = replaced.map((row) => ({ ...row, name: this.#name, content: encodeVersion(row) }));
    for (const { site, content } of versions) onWritten(site, [content]);
    await addHistory(this.#transaction, versions, now);
    await this.#keepUndone(rows);
    await this.#transaction.queryEach(
      (v) => `DELETE FROM ${this.sqlName} WHERE (site, _key, _born) IN (SELECT * FROM ${v})`,
      ["text", "text", "integer"],
      rows.flatMap(({ site, key, born, isDeleted, stored }) =>
        stored !== null && (isDeleted || stored.key !== key) ? [[site, stored.key, `${born}`]] : [],
      ),
    );
    await this.#put(rows.flatMap((row) => (row.isDeleted ? [] : { ...row, storedAt: now })));
    await this.index(rows);
  }

  /** Records what the purged and gone ones among `rows` refer to. */
  index(rows: readonly StoredRow[]): Promise<void> {
    const entries = rows.flatMap((row) => referencesOf(this.#sourceOf(row), row));
    for (const entry of entries) this.#writing.onWritten(`${entry[0]}`, entry);
    return addReferences(this.#transaction, entries);
  }

  /** The site cannot correct a row that it no longer has. So for such a `former` row, only a value that another type would show counts. */
  reportMisfits({ layout, onMisfit }: Source, values: StoredRow["values"], row: "current" | "former"): void {
    for (const [name, value] of values) {
      const [type, declared] = [this.#columns.get(name), layout.types.get(name)];
      if (type && row === "former" && isJunk(value, declared ?? type)) continue;
      if (!type || isMisfit(value, type, declared)) onMisfit(name);
    }
  }

  /** The sites' columns that the collector reads and writes. */
  get #usable(): TypedColumns {
    return [...this.#columns].flatMap(([name, type]) => (type === null ? [] : [[name, type] as const]));
  }

  get #selection(): string {
    return [...Object.entries(OWN_COLUMNS), ...this.#usable].map(([name]) => `t.${quoteName(name)}`).join();
  }

  #sourceOf({ site }: StoredRow): Source {
    const source = this.#sources.get(site);
    invariant(source !== undefined, "a site has not entered the table");
    return source;
  }

  #toRows(found: readonly Cells[]): readonly StoredRow[] {
    const columns = this.#usable;
    return found.map((cells) => fromCells(cells, columns));
  }

  #toValues(source: Source, row: Row): StoredRow["values"] {
    const values = new Map<string, PlainValue>();
    for (const [name, value] of Object.entries(row))
      if (value !== null) values.set(source.layout.columnOf(name), toPlain(value));
    this.reportMisfits(source, values, "current");
    return values;
  }

  /** Reads the rows with these keys that a message may refer to, or displace. */
  async #load(keys: readonly (readonly [site: string, key: string])[]): Promise<readonly StoredRow[]> {
    const found = await this.#transaction.queryEach(
      (v) => `SELECT ${this.#selection} FROM ${v} JOIN ${this.sqlName} AS t ON t.site = v.c0 AND t._key = v.c1
        WHERE t._displaced IS NULL OR (t.gone_at IS NOT NULL AND t._exact = 0)`,
      ["text", "text"],
      [...new Map(keys.map((pair) => [pair.join(" "), pair])).values()],
    );
    return this.#toRows(found);
  }

  async #keepUndone(rows: readonly StoredRow[]): Promise<void> {
    const entries: Cells[] = [];
    for (const row of rows) {
      const entry = findUndone(this.#name, row, this.#sourceOf(row), this.#writing.now);
      if (entry === null) continue;
      this.#writing.onWritten(row.site, entry);
      entries.push(entry);
    }
    await addUndone(this.#transaction, entries);
  }

  async #put(rows: readonly RowVersion[]): Promise<void> {
    const columns = this.#usable;
    const all = [...Object.entries(OWN_COLUMNS), ...columns];
    const names = all.map(([name]) => quoteName(name));
    // Without `WHERE true`, SQLite would parse `ON` as part of a join. The alias lets a table be called `excluded`.
    await this.#transaction.queryEach(
      (v) => `INSERT INTO ${this.sqlName} AS t (${names}) SELECT * FROM ${v} WHERE true
        ON CONFLICT (site, _key, _born) DO UPDATE SET ${names.map((name) => `${name} = excluded.${name}`)}`,
      all.map(([, type]) => type),
      rows.map((row) => {
        const cells = toCells(row, columns);
        this.#writing.onWritten(row.site, cells);
        return cells;
      }),
    );
  }
}
