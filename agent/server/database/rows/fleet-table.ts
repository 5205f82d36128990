import {
  type Column,
  type PlainValue,
  type Row,
  type RowChange,
  toPlain,
} from "../../../core/store/data/row-change.ts";
import { quoteName, quoteText } from "../../../core/store/sql/sql-tokens.ts";
import { invariant } from "../../../platform/invariant.ts";
import { type Cells, type ColumnType, type Transaction, VALUE_TYPES } from "../database.ts";
import { addHistory, PAGE_ROWS, takeRowsAt } from "../history.ts";
import { addReferences, hasLaterReferrer, referencesOf } from "../keys/reference-index.ts";
import { keysOf, showKeys } from "../keys/row-key.ts";
import { approximate, columnNameOf, columnTypeOf, isJunk, isMisfit, OWN_COLUMNS, toCell } from "./columns.ts";
import { isDouble, type Sourced } from "./doubles.ts";
import type { Job, Pass, RowPlace } from "./job.ts";
import { keepOldValues, takeOldValue } from "./old-values.ts";
import {
  addWishes,
  forgetValues,
  isOmittedIn,
  mayBeLarge,
  omittedIn,
  omittedSize,
  toWishes,
} from "./omitted.ts";
import { addEntries, deleteEarlierEntries, hasEntry, toEntryCells } from "./pairs.ts";
import { markPairs, toEntries } from "./renumbered.ts";
import { isRichType } from "./rich-types.ts";
import { decodeVersion, encodeVersion, fromCells, type TypedColumns, toCells } from "./row-cells.ts";
import { RowSet } from "./row-set.ts";
import type { Source } from "./source.ts";
import { type Content, isCurrent, type RowVersion, type StoredRow } from "./stored-row.ts";
import { addUndone, findUndone } from "./undone.ts";

/** PostgreSQL allows 1,600 columns in a table, and SQLite 2,000. */
const COLUMNS_MAX = 1_000;
/** The size of a step of `rollBackSome`. */
const DELETED_ROWS = 20_000;
const RESTORED_PAGES = 10;
const RESTORED_VALUES = 10;
/** The condition for the rows that the site has now. */
export const IS_CURRENT = "gone_at IS NULL AND purged_at IS NULL";

/** A cell, or the size of one that has stayed within the database. */
export type Sized = { readonly length: number } | null;

/** What the tables of one transaction share. */
export interface Writing {
  readonly transaction: Transaction;
  readonly now: string;
  /** Called for each row that is written for a site, also to the history. */
  readonly onWritten: (site: string, cells: readonly Sized[]) => void;
}

/** Returns the condition for one row. */
export function isAt(site: string, [key, born]: RowPlace): string {
  return `site = ${quoteText(site)} AND _key = ${quoteText(key)} AND _born = ${born}`;
}

function lastOfEachSite(sources: readonly Source[]): Iterable<Source> {
  return new Map(sources.map((source) => [source.site, source])).values();
}

/**
 * A table at head office with the rows of all sites, for the time of one transaction. It collects changes, and writes them in bulk. Every
 * change goes through `write`, which keeps the old version in the history. A method that takes a `Job` may be interrupted.
 */
export class FleetTable {
  /** The name as SQL. */
  readonly sqlName: string;
  readonly name: string;
  readonly transaction: Transaction;
  readonly #writing: Writing;
  /** The sites' columns. One whose type a person has changed to something unknown is null, and is treated as if it were missing. */
  readonly #columns: Map<string, ColumnType | null>;
  /** The number of the sites' columns that the table was created with. They come before the collector's own. */
  readonly #firstCount: number;
  #queue: (readonly [Source, RowChange])[] = [];
  /** See `enter`. */
  readonly #sources = new Map<string, Source>();

  private constructor(writing: Writing, name: string, columns: ReadonlyMap<string, ColumnType | null>) {
    this.sqlName = quoteName(name);
    this.name = name;
    this.#writing = writing;
    this.transaction = writing.transaction;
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
    await transaction.lockSchema();
    await transaction.query(`CREATE TABLE IF NOT EXISTS ${FleetTable.define(transaction, name, types)}`);
    await transaction.query(`INSERT INTO trivet_table VALUES (${quoteText(name)}) ON CONFLICT DO NOTHING`);
  }

  /** Returns the SQL after CREATE TABLE. */
  static define({ dialect }: Transaction, name: string, types: ReadonlyMap<string, ColumnType>): string {
    const definitions = [...types].map(([column, type]) => `${quoteName(column)} ${dialect.types[type]}`);
    return `${quoteName(name)} (${definitions}, PRIMARY KEY (site, _key, _born))`;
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
    const { addColumn, lockSchema, columnsOf } = this.transaction;
    const { types } = this.transaction.dialect;
    const isMissing = (column: Column): boolean => !this.#columns.has(columnNameOf(column.name));
    if (countMax <= 0 || !columns.some(isMissing)) return 0;
    await this.flush();
    await lockSchema();
    // Another collector may have added some in the meantime.
    for (const [column, type] of (await columnsOf(this.name)) ?? [])
      if (!Object.hasOwn(OWN_COLUMNS, column)) this.#columns.set(column, type);
    let count = 0;
    for (const column of columns) {
      if (!isMissing(column) || count >= countMax || this.#columns.size >= COLUMNS_MAX) continue;
      const added = columnNameOf(column.name);
      const type = columnTypeOf(column.type);
      await addColumn(this.name, added, type);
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
    const changes = this.#queue.map(([source, change]) => ({ source, change, keys: keysOf(change) }));
    this.#queue = [];
    const wanted = changes.flatMap(({ source, keys }) =>
      keys.map(({ text }) => [source.site, text] as const),
    );
    const rows = new RowSet(await this.#load(wanted), this.#writing.now);
    const lastChanges = new Map<StoredRow, readonly [Source, Exclude<RowChange, { op: "delete" }>]>();
    for (const { source, change, keys } of changes) {
      if (change.op === "delete")
        rows.delete(change.replaced ? { ...source, keepsPurged: false } : source, keys[0]);
      else
        lastChanges.set(rows.put(source, change.op, keys, this.#toContent(source, change.row)), [
          source,
          change,
        ]);
    }
    await this.write([...rows.changed]);
    const wishes = [...lastChanges].flatMap(([row, [source, change]]) =>
      isCurrent(row) && !row.isDeleted ? toWishes(source, change, row, (column) => this.typeOf(column)) : [],
    );
    for (const wish of wishes) this.#writing.onWritten(`${wish[0]}`, wish);
    await addWishes(this.transaction, wishes);
    await this.#markRenumbered(rows);
    for (const source of lastOfEachSite(changes.map(({ source }) => source))) {
      await this.#checkRichKeys(source);
      await this.#checkRestoredParents(source, rows.added);
    }
  }

  /** Call this if the site's table may have lost columns. The rows of its transaction must be compared without them. */
  async renewDigests(source: Source, job: Job): Promise<void> {
    if (!source.keepsPurged || source.transaction === source.position) return;
    await this.visit(job, "digest", source, hasEntry(source), async (rows) => {
      const entries = rows.flatMap((row) => toEntries(isCurrent(row) ? "insert" : "purge", [source, row]));
      await this.addEntries(entries.map((entry) => toEntryCells(source, entry)));
      await markPairs(this, source, entries);
    });
  }

  /** Writes rows that a restore has made current again. They take their keys back. */
  async reinstate(source: Source, returned: readonly StoredRow[]): Promise<void> {
    const births = new Set(returned.map(({ born }) => born));
    const found = await this.#load(returned.map(({ site, key }) => [site, key]));
    const rows = new RowSet(
      found.filter(({ born }) => !births.has(born)),
      this.#writing.now,
    );
    // The values have lost their types, but a snapshot follows.
    for (const row of returned)
      rows.reinstate(source, row, this.#showKeys(source, Object.fromEntries(row.values)));
    await this.write([...rows.changed]);
  }

  /** Takes one step in returning the site's rows to what they were at `time`. Resolves with false if nothing was left to do. */
  async rollBackSome(site: string, time: string): Promise<boolean> {
    // A row with a large value stays until its old version is back, because only the table has that value.
    if (await this.#deleteSome(site, time, `coalesce(_odd, '') NOT LIKE '%{"omitted":%'`)) return true;
    // This stays within one step, because each step begins with a scan of the site's rows.
    for (let page = 0; ; page++) {
      if (page === RESTORED_PAGES) return true;
      const versions = await takeRowsAt(this.transaction, site, this.name, time);
      if (versions === null) break;
      await this.put(versions.map(decodeVersion));
    }
    for (let count = 0; ; count++) {
      if (count === RESTORED_VALUES) return true;
      const old = await takeOldValue(this.transaction, site, this.name, time);
      if (old === null) break;
      await this.setCell({ site, onMisfit: () => undefined }, old.place, old.column, old.value);
    }
    return this.#deleteSome(site, time, "true");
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
      const found = await this.transaction.query(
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
    const found = await this.transaction.queryEach(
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
    const versions = replaced.map((row) => ({ ...row, name: this.name, content: encodeVersion(row) }));
    for (const { site, content } of versions) onWritten(site, [content]);
    await addHistory(this.transaction, versions, now);
    await this.#keepUndone(rows);
    await this.#keepReplacedValues(rows);
    for (const row of rows) {
      const change =
        Number(!row.isDeleted && isDouble(row)) - Number(row.stored !== null && isDouble(row.stored));
      if (change !== 0) this.#sourceOf(row).onDoubles(change, row);
      this.#sourceOf(row).onWritten(row);
    }
    await this.transaction.queryEach(
      (v) => `DELETE FROM ${this.sqlName} WHERE (site, _key, _born) IN (SELECT * FROM ${v})`,
      ["text", "text", "integer"],
      rows.flatMap(({ site, key, born, isDeleted, stored }) =>
        stored !== null && (isDeleted || stored.key !== key) ? [[site, stored.key, `${born}`]] : [],
      ),
    );
    await this.put(rows.flatMap((row) => (row.isDeleted ? [] : { ...row, storedAt: now })));
    await this.index(rows);
    await this.#followLargeValues(rows);
  }

  /** True if the row's column is not NULL. */
  async hasCell(site: string, place: RowPlace, column: string): Promise<boolean> {
    if (!this.typeOf(column)) return false;
    const sql = `SELECT 1 FROM ${this.sqlName} WHERE ${isAt(site, place)} AND ${quoteName(column)} IS NOT NULL`;
    return (await this.transaction.query(sql)).length > 0;
  }

  /** Call this before the large values in this column of these rows are replaced. See `old-values.ts`. */
  async keepValues(
    column: string,
    rows: readonly (readonly [site: string, place: RowPlace])[],
  ): Promise<void> {
    const type = this.typeOf(column);
    if (type === null) return;
    const { now, onWritten } = this.#writing;
    const kept = await keepOldValues(this.transaction, { name: this.name, column, type }, rows, now);
    for (const [site, length] of kept) onWritten(site, [{ length }]);
  }

  /** Puts a large value into its column, if the row has one there. See `omitted.ts`. */
  async setCell(
    { site, onMisfit }: Pick<Source, "site" | "onMisfit">,
    place: RowPlace,
    column: string,
    value: PlainValue,
  ): Promise<void> {
    const type = this.typeOf(column);
    const cell = type && (toCell(value, type) ?? approximate(value, type));
    if (cell === null) onMisfit(column);
    if (type === null) return;
    await this.transaction.queryEach(
      (v) =>
        `UPDATE ${this.sqlName} AS t SET ${quoteName(column)} = v.c0 FROM ${v} WHERE ${isAt(site, place)} AND ${isOmittedIn("t", column)}`,
      [type],
      [[cell]],
    );
  }

  /** Records what the purged and gone ones among `rows` refer to. */
  index(rows: readonly StoredRow[]): Promise<void> {
    const entries = rows.flatMap((row) => referencesOf(this.#sourceOf(row), row));
    for (const entry of entries) this.#writing.onWritten(`${entry[0]}`, entry);
    return addReferences(this.transaction, entries);
  }

  /** The site cannot correct a row that it no longer has. So for such a `former` row, only a value that another type would show counts. */
  reportMisfits({ layout, onMisfit }: Source, values: StoredRow["values"], row: "current" | "former"): void {
    for (const [name, value] of values) {
      const type = this.#columns.get(name);
      const declared = layout.types.get(name);
      if (type && row === "former" && isJunk(value, declared ?? type)) continue;
      if (!type || isMisfit(value, type, declared)) onMisfit(name);
    }
  }

  /** The sites' columns that the collector reads and writes. */
  get #usable(): TypedColumns {
    return [...this.#columns].flatMap(([name, type]) => (type === null ? [] : [[name, type] as const]));
  }

  get #selection(): string {
    const own = Object.keys(OWN_COLUMNS).map((name) => `t.${name}`);
    const others = this.#usable.map(([name, type]) => {
      const cell = `t.${quoteName(name)}`;
      return mayBeLarge(type) ? `CASE WHEN ${isOmittedIn("t", name)} THEN NULL ELSE ${cell} END` : cell;
    });
    return [...own, ...others].join();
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

  #toContent(source: Source, row: Row): Content {
    const values = new Map<string, PlainValue>();
    for (const [name, value] of Object.entries(row))
      if (value !== null) values.set(source.layout.columnOf(name), toPlain(value));
    this.reportMisfits(source, values, "current");
    return { values, shown: this.#showKeys(source, row) };
  }

  #showKeys(source: Source, row: Row): StoredRow["shown"] {
    return showKeys(source, row, (column) => this.typeOf(column));
  }

  /** Deletes a step's share of the rows that meet `condition` and were stored since `time`. Resolves with true if more may be left. */
  async #deleteSome(site: string, time: string, condition: string): Promise<boolean> {
    const newer = `SELECT site, _key, _born FROM ${this.sqlName} WHERE site = ${quoteText(site)} AND _stored_at >= '${time}' AND ${condition}`;
    const deleted = await this.transaction.query(
      `DELETE FROM ${this.sqlName} WHERE (site, _key, _born) IN (${newer} LIMIT ${DELETED_ROWS}) RETURNING 1`,
    );
    return deleted.length === DELETED_ROWS;
  }

  /** Keeps the large values that writing `rows` will remove. */
  async #keepReplacedValues(rows: readonly StoredRow[]): Promise<void> {
    const replaced = rows.flatMap(({ stored, isDeleted, key, values }) => {
      if (stored === null) return [];
      const isLost = (column: string): boolean =>
        isDeleted ||
        key !== stored.key ||
        omittedSize(values.get(column)) !== omittedSize(stored.values.get(column));
      return omittedIn(stored)
        .filter(isLost)
        .map((column) => ({ column, stored }));
    });
    for (const [column, found] of Map.groupBy(replaced, (each) => each.column))
      await this.keepValues(
        column,
        found.map(({ stored }) => [stored.site, [stored.key, stored.born]]),
      );
  }

  /** Call this once the rows are written. It removes large values that are outdated, and stops waiting for those that the site no longer has. */
  async #followLargeValues(rows: readonly StoredRow[]): Promise<void> {
    const { queryEach } = this.transaction;
    const columnsOf = (row: StoredRow) =>
      new Set([...omittedIn(row), ...(row.stored ? omittedIn(row.stored) : [])]);
    const values = rows.flatMap((row) => [...columnsOf(row)].map((column) => ({ row, column })));
    for (const [column, found] of Map.groupBy(values, (each) => each.column)) {
      const sizeIn = (row: RowVersion): number | null => omittedSize(row.values.get(column));
      const all = found.map(({ row }) => row);
      const isKept = (row: StoredRow): boolean => !row.isDeleted && sizeIn(row) !== null;
      const ended = all.filter((row) => !isKept(row) || !isCurrent(row));
      await forgetValues(
        this.transaction,
        ended.map((row) => [row.site, this.#sourceOf(row).table, `${row.born}`, column]),
      );
      if (!this.typeOf(column)) continue;
      const runAt = (chosen: readonly StoredRow[], sql: (where: string) => string) =>
        queryEach(
          (v) => sql(`WHERE (site, _key, _born) IN (SELECT * FROM ${v})`),
          ["text", "text", "integer"],
          chosen.map(({ site, key, born }) => [site, key, `${born}`]),
        );
      const outdated = all.filter((row) => isKept(row) && row.stored && sizeIn(row.stored) !== sizeIn(row));
      await runAt(outdated, (where) => `UPDATE ${this.sqlName} SET ${quoteName(column)} = NULL ${where}`);
      const left = ended.filter((row) => isKept(row) && (row.stored === null || isCurrent(row.stored)));
      const lacking = await runAt(
        left,
        (where) => `SELECT site FROM ${this.sqlName} ${where} AND ${quoteName(column)} IS NULL`,
      );
      for (const [site] of lacking) this.#sources.get(`${site}`)?.onValueMissing(column);
    }
  }

  /** Marks the rows that may have returned under another key. Call this once `rows` are written. */
  async #markRenumbered({ purged, inserted }: RowSet): Promise<void> {
    const purges = purged.filter(([source, row]) => row.purgedAt !== null && row.changed === source.position);
    const inserts = inserted.filter(([source]) => source.keepsPurged);
    const changes = [
      ...purges.map((each) => ({ source: each[0], entries: toEntries("purge", each) })),
      ...inserts.map((each) => ({ source: each[0], entries: toEntries("insert", each) })),
    ].toSorted((one, other) => one.source.position - other.source.position);
    const latest = [...lastOfEachSite(changes.map(({ source }) => source))];
    const transactions = Map.groupBy(changes, ({ source }) => `${source.transaction} ${source.site}`);
    const purging = new Set(purges.map(([source]) => source));
    const unpaired: Cells[] = [];
    for (const group of transactions.values()) {
      const last = group.at(-1)?.source;
      const entries = group.flatMap((change) => change.entries);
      if (last === undefined) continue;
      const cells = entries.map((entry) => toEntryCells(last, entry));
      if (last.followsPurge || purging.has(last)) {
        await this.addEntries(cells);
        await markPairs(this, last, entries);
      } else if (latest.includes(last)) {
        // Most transactions only insert. Of those, only a site's latest can still go on to purge.
        unpaired.push(...cells);
      }
    }
    await this.addEntries(unpaired);
    await deleteEarlierEntries(this.transaction, latest);
  }

  /** Writes to `trivet_purge`. */
  addEntries(entries: readonly Cells[]): Promise<void> {
    for (const entry of entries) this.#writing.onWritten(`${entry[0]}`, entry);
    return addEntries(this.transaction, entries);
  }

  /** A restore may bring back a parent that head office has deleted. Its key may have meant another row since, whose children are kept. */
  async #checkRestoredParents(source: Source, added: readonly Sourced[]): Promise<void> {
    const { site, table, relations, isRestoring, keepsPurged, isPublished } = source;
    if (!isRestoring || keepsPurged || isPublished || relations.to(table).length === 0) return;
    const restored = added.flatMap(([, row]) => (row.site === site && !row.isExact ? row : []));
    if (await hasLaterReferrer(this.transaction, source, restored)) source.onAmbiguous();
  }

  /** PostgreSQL stores all ways to write one time, boolean or JSON alike, and these types have no spare values for a substitute. */
  async #checkRichKeys({ site, table, layout, relations, onAmbiguous }: Source): Promise<void> {
    const types = layout.key.map((column) => this.typeOf(column));
    if (relations.to(table).length === 0 || types.includes(null)) return;
    if (!types.some((type) => type && isRichType(type))) return;
    const names = layout.key.map(quoteName);
    const found = await this.transaction.query(
      `SELECT 1 FROM ${this.sqlName} WHERE site = ${quoteText(site)} AND ${IS_CURRENT} AND (${names}) IS NOT NULL
        GROUP BY ${names} HAVING count(*) > 1 LIMIT 1`,
    );
    if (found.length > 0) onAmbiguous();
  }

  /** Reads the rows with these keys that a message may refer to, or displace. */
  async #load(keys: readonly (readonly [site: string, key: string])[]): Promise<readonly StoredRow[]> {
    const found = await this.transaction.queryEach(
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
      const entry = findUndone(this.name, row, this.#sourceOf(row), this.#writing.now);
      if (entry === null) continue;
      this.#writing.onWritten(row.site, entry);
      entries.push(entry);
    }
    await addUndone(this.transaction, entries);
  }

  /** Stores the rows as they are, without any history. */
  async put(rows: readonly RowVersion[]): Promise<void> {
    const columns = this.#usable;
    const all = [...Object.entries(OWN_COLUMNS), ...columns];
    const names = all.map(([name]) => quoteName(name));
    const large = new Set(rows.flatMap(omittedIn));
    const updates = all.map(([name]) => {
      const cell = quoteName(name);
      const kept = `CASE WHEN ${isOmittedIn("excluded", name)} THEN t.${cell} ELSE excluded.${cell} END`;
      return `${cell} = ${large.has(name) ? kept : `excluded.${cell}`}`;
    });
    // Without `WHERE true`, SQLite would parse `ON` as part of a join. The alias lets a table be called `excluded`.
    await this.transaction.queryEach(
      (v) => `INSERT INTO ${this.sqlName} AS t (${names}) SELECT * FROM ${v} WHERE true
        ON CONFLICT (site, _key, _born) DO UPDATE SET ${updates}`,
      all.map(([, type]) => type),
      rows.map((row) => {
        const cells = toCells(row, columns);
        this.#writing.onWritten(row.site, cells);
        return cells;
      }),
    );
  }
}
