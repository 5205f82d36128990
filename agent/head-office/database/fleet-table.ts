import {
  bucketOf,
  Checksums,
  type Column,
  keyOf,
  type PlainValue,
  type Row,
  type RowChange,
  type RowValue,
  toPlain,
} from "../../core/store/data/row-change.ts";
import { quoteName, quoteText } from "../../core/store/sql/sql-tokens.ts";
import { parseJsonObject } from "../../platform/encoding/codec.ts";
import {
  approximate,
  columnNameOf,
  columnTypeOf,
  fromCell,
  isMisfit,
  OWN_COLUMNS,
  toCell,
} from "./columns.ts";
import type { Cells, ColumnType, Transaction } from "./database.ts";
import { followEvents, RowSet, type Source, type Span, type StoredRow } from "./row-set.ts";

/** PostgreSQL allows 1,600 columns in a table, and SQLite 2,000. */
const COLUMNS_MAX = 1_000;
const PAGE_ROWS = 2_000;
/** The condition for the rows that the site has now. */
const IS_CURRENT = "gone_at IS NULL AND purged_at IS NULL";

/** A table at head office with the rows of all sites, for the time of one transaction. It collects changes, and writes them in bulk. */
export class FleetTable {
  readonly #transaction: Transaction;
  readonly #plainName: string;
  /** The name as SQL. */
  readonly #name: string;
  readonly #now: string;
  /** The sites' columns. One whose type a person has changed to something unknown is null, and is treated as if it were missing. */
  readonly #columns: Map<string, ColumnType | null>;
  #queue: (readonly [Source, RowChange])[] = [];
  readonly #columnNames = new Map<string, string>();

  private constructor(
    transaction: Transaction,
    name: string,
    columns: ReadonlyMap<string, ColumnType | null>,
    now: string,
  ) {
    this.#transaction = transaction;
    this.#plainName = name;
    this.#name = quoteName(name);
    this.#columns = new Map([...columns].filter(([column]) => !Object.hasOwn(OWN_COLUMNS, column)));
    this.#now = now;
  }

  /** Resolves with "taken" if something else has this name. A site must not be able to write to the company's other tables. */
  static async open(
    transaction: Transaction,
    name: string,
    now: string,
  ): Promise<FleetTable | "missing" | "taken"> {
    if (/^(?:trivet|pg|sqlite)_/.test(name)) return "taken";
    const columns = await transaction.columnsOf(name);
    if (columns === null) return "missing";
    const isOurs = Object.keys(OWN_COLUMNS).every((column) => columns.has(column));
    return isOurs ? new FleetTable(transaction, name, columns, now) : "taken";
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
  }

  get columnCount(): number {
    return this.#columns.size;
  }

  /** Adds the `columns` that the table lacks, but at most `countMax`. Resolves with the number that it has added. */
  async addColumns(columns: readonly Column[], countMax: number): Promise<number> {
    const { addColumn, lockSchema, columnsOf } = this.#transaction;
    const isMissing = (column: Column): boolean => !this.#columns.has(columnNameOf(column.name));
    if (countMax <= 0 || !columns.some(isMissing)) return 0;
    await this.flush();
    await lockSchema();
    // Another collector may have added some in the meantime.
    for (const [column, type] of (await columnsOf(this.#plainName)) ?? [])
      if (!Object.hasOwn(OWN_COLUMNS, column)) this.#columns.set(column, type);
    let count = 0;
    for (const column of columns) {
      if (!isMissing(column) || count >= countMax || this.#columns.size >= COLUMNS_MAX) continue;
      const [added, type] = [columnNameOf(column.name), columnTypeOf(column.type)];
      await addColumn(this.#plainName, added, type);
      this.#columns.set(added, type);
      count += 1;
    }
    return count;
  }

  /** Queues a change until the next `flush`. */
  add(source: Source, change: RowChange): void {
    this.#queue.push([source, change]);
  }

  /** Applies the queued changes, with one statement each to read, delete and write their rows. */
  async flush(): Promise<void> {
    const changes = this.#queue.map(([source, change]) => {
      const key = keyOf(change.key, change.key);
      return { source, change, key, newKey: change.op === "update" ? keyOf(change.row, change.key) : key };
    });
    this.#queue = [];
    const keys = changes.flatMap(({ source, key, newKey }) =>
      [key, newKey].map((each) => [source.site, each] as const),
    );
    const rows = new RowSet(await this.#load(keys), this.#now);
    for (const { source, change, key, newKey } of changes) {
      if (change.op === "delete")
        rows.delete(change.replaced ? { ...source, keepsPurged: false } : source, key);
      else rows.put(source, change.op, [key, newKey], this.#toValues(source, change.row));
    }
    await this.#write([...rows.changed]);
  }

  /** Sets a column in all current rows of a site. Resolves with false if the column cannot hold the value. */
  async fill(site: string, column: string, value: RowValue): Promise<boolean> {
    const name = columnNameOf(column);
    const type = this.#columns.get(name);
    const cell = type ? toCell(toPlain(value), type) : undefined;
    if (!type || cell === undefined) return false;
    await this.flush();
    await this.#transaction.queryEach(
      (v) =>
        `UPDATE ${this.#name} SET ${quoteName(name)} = (SELECT c0 FROM ${v}) WHERE site = ${quoteText(site)} AND ${IS_CURRENT}`,
      [type],
      [[cell]],
    );
    return true;
  }

  /**
   * Marks a site's rows as gone unless they were born or revived within `history`, and the others as purged only if that happened within
   * it. If `isUnknown`, the site has restored a file without a position, so any of its rows may turn up again.
   */
  async followHistory(site: string, history: readonly Span[], isUnknown: boolean): Promise<void> {
    await this.flush();
    const within = (column: string): string =>
      `(${history.map(([first, last]) => `${column} BETWEEN ${first} AND ${last}`).join(" OR ")})`;
    const update = (change: string, condition: string) =>
      this.#transaction.query(
        `UPDATE ${this.#name} SET ${change} WHERE site = ${quoteText(site)} AND ${condition}`,
      );
    await update(`gone_at = '${this.#now}'`, `gone_at IS NULL AND NOT ${within("_born")}`);
    await update("gone_at = NULL", `gone_at IS NOT NULL AND ${within("_born")}`);
    const isPurgeUndone = `purged_at IS NOT NULL AND gone_at IS NULL AND NOT ${within("_changed")}`;
    for await (const rows of this.#pages(site, `(_events IS NOT NULL OR (${isPurgeUndone}))`))
      await this.#write(rows.map((row) => followEvents(row, history, this.#now)));
    if (isUnknown) await update("_exact = 0", "gone_at IS NOT NULL AND _exact = 1");
  }

  /** Removes the site's current rows that a snapshot did not have. The snapshot began at the position `since`. */
  async sweep({ site, position, keepsPurged }: Source, since: number): Promise<void> {
    await this.flush();
    const remove = keepsPurged
      ? `UPDATE ${this.#name} SET purged_at = '${this.#now}', _changed = ${position}`
      : `DELETE FROM ${this.#name}`;
    await this.#transaction.query(
      `${remove} WHERE site = ${quoteText(site)} AND ${IS_CURRENT} AND _changed NOT BETWEEN ${since} AND ${position}`,
    );
  }

  /**
   * Call this after the snapshot of a restore that has undone a change of the key. The rows that had arrived again under the other key are
   * gone since `restoredAt`. Those that the backup has under its own `key` would count twice, and are removed.
   */
  async removeRekeyed({ site }: Source, key: readonly string[], restoredAt: string): Promise<void> {
    if (!key.every((column) => this.#columns.get(column))) return;
    const [names, rows] = [
      key.map(quoteName),
      `FROM ${this.#name} WHERE site = ${quoteText(site)} AND _exact = 0`,
    ];
    await this.#transaction.query(
      `DELETE ${rows} AND gone_at >= '${restoredAt}' AND (${names}) IN (SELECT ${names} ${rows} AND ${IS_CURRENT})`,
    );
  }

  /** Moves the odd values of purged and gone rows into their columns, whose types a person may have changed. No snapshot has these rows. */
  async refit(source: Source): Promise<void> {
    for await (const rows of this.#pages(source.site, `_odd IS NOT NULL AND NOT (${IS_CURRENT})`)) {
      for (const { values } of rows) this.#reportMisfits(source, values);
      await this.#write(rows);
    }
  }

  /**
   * Reads a site's current rows as they are stored now, and computes their checksums over `columns`. `untouched` counts the rows in `buckets`
   * about which no message has arrived since the position `since`.
   */
  async check(
    { site, position }: Source,
    { columns, buckets, since }: { columns: readonly string[]; buckets: readonly number[]; since: number },
  ): Promise<{ readonly rows: number; readonly sums: readonly number[]; readonly untouched: number }> {
    await this.flush();
    const [checksums, names] = [new Checksums(), columns.map(columnNameOf)];
    let [rows, untouched] = [0, 0];
    for await (const page of this.#pages(site, IS_CURRENT)) {
      for (const { key, changed, values } of page) {
        checksums.add(
          key,
          names.map((name) => values.get(name) ?? null),
        );
        if ((changed <= since || changed > position) && buckets.includes(bucketOf(key))) untouched += 1;
      }
      rows += page.length;
    }
    return { rows, sums: checksums.sums, untouched };
  }

  async *#pages(site: string, condition: string): AsyncGenerator<readonly StoredRow[]> {
    for (let after = "'', 0"; ; ) {
      const found = await this.#transaction.query(
        `SELECT ${this.#selection} FROM ${this.#name} AS t WHERE site = ${quoteText(site)} AND (_key, _born) > (${after})
          AND ${condition} ORDER BY t._key, t._born LIMIT ${PAGE_ROWS}`,
      );
      const page = found.map((cells) => this.#toRow(cells));
      yield page;
      const last = page[PAGE_ROWS - 1];
      if (last === undefined) return;
      after = `${quoteText(last.key)}, ${last.born}`;
    }
  }

  /** The columns that the collector reads and writes, with its own first. */
  get #layout(): readonly (readonly [name: string, type: ColumnType])[] {
    const usable = [...this.#columns].flatMap(([name, type]) =>
      type === null ? [] : [[name, type] as const],
    );
    return [...Object.entries(OWN_COLUMNS), ...usable];
  }

  get #selection(): string {
    return this.#layout.map(([name]) => `t.${quoteName(name)}`).join();
  }

  #toValues(source: Source, row: Row): StoredRow["values"] {
    const values = new Map<string, PlainValue>();
    for (const [column, value] of Object.entries(row)) {
      if (value === null) continue;
      const name = this.#columnNames.get(column) ?? columnNameOf(column);
      this.#columnNames.set(column, name);
      values.set(name, toPlain(value));
    }
    this.#reportMisfits(source, values);
    return values;
  }

  #reportMisfits({ onMisfit }: Source, values: StoredRow["values"]): void {
    for (const [name, value] of values) {
      const type = this.#columns.get(name);
      if (!type || isMisfit(value, type)) onMisfit(name);
    }
  }

  /** Reads the rows with these keys that a message may refer to. */
  async #load(keys: readonly (readonly [site: string, key: string])[]): Promise<readonly StoredRow[]> {
    const found = await this.#transaction.queryEach(
      (v) => `SELECT ${this.#selection} FROM ${v} JOIN ${this.#name} AS t ON t.site = v.c0 AND t._key = v.c1
        WHERE (t.gone_at IS NULL AND t.purged_at IS NULL) OR (t.gone_at IS NOT NULL AND t._exact = 0)`,
      ["text", "text"],
      [...new Map(keys.map((pair) => [pair.join(" "), pair])).values()],
    );
    return found.map((cells) => this.#toRow(cells));
  }

  #toRow([
    site,
    goneAt = null,
    purgedAt = null,
    odd,
    key,
    born,
    exact,
    changed,
    events,
    ...cells
  ]: Cells): StoredRow {
    const columns = this.#layout.slice(Object.keys(OWN_COLUMNS).length);
    const typed = columns.map(([name, type], nth) => [name, fromCell(cells[nth] ?? null, type)] as const);
    const others = Object.entries(parseJsonObject(`${odd ?? "{}"}`) ?? {}) as [string, PlainValue][];
    return {
      ...{
        site: `${site}`,
        key: `${key}`,
        born: Number(born),
        isExact: exact === "1",
        changed: Number(changed),
      },
      ...{ goneAt, purgedAt, events: JSON.parse(`${events ?? "[]"}`), isDeleted: false, storedKey: `${key}` },
      values: new Map([...typed.filter(([, value]) => value !== null), ...others]),
    };
  }

  async #write(rows: readonly StoredRow[]): Promise<void> {
    const { queryEach } = this.#transaction;
    const layout = this.#layout;
    const columns = layout.slice(Object.keys(OWN_COLUMNS).length);
    const toCells = ({
      site,
      goneAt,
      purgedAt,
      key,
      born,
      isExact,
      changed,
      events,
      values,
    }: StoredRow): Cells => {
      const odd = new Map(values);
      const cells = columns.map(([name, type]) => {
        const value = values.get(name) ?? null;
        const cell = toCell(value, type);
        if (cell === undefined) return approximate(value, type);
        odd.delete(name);
        return cell;
      });
      const oddText = odd.size > 0 ? JSON.stringify(Object.fromEntries(odd)) : null;
      const bookkeeping = [
        `${born}`,
        isExact ? "1" : "0",
        `${changed}`,
        events.length > 0 ? JSON.stringify(events) : null,
      ];
      return [site, goneAt, purgedAt, oddText, key, ...bookkeeping, ...cells];
    };
    await queryEach(
      (v) => `DELETE FROM ${this.#name} WHERE (site, _key, _born) IN (SELECT * FROM ${v})`,
      ["text", "text", "integer"],
      rows.flatMap(({ site, key, born, isDeleted, storedKey }) =>
        storedKey !== null && (isDeleted || storedKey !== key) ? [[site, storedKey, `${born}`]] : [],
      ),
    );
    const names = layout.map(([name]) => quoteName(name));
    // Without `WHERE true`, SQLite would parse `ON` as part of a join. The alias lets a table be called `excluded`.
    await queryEach(
      (v) => `INSERT INTO ${this.#name} AS t (${names}) SELECT * FROM ${v} WHERE true
        ON CONFLICT (site, _key, _born) DO UPDATE SET ${names.map((name) => `${name} = excluded.${name}`)}`,
      layout.map(([, type]) => type),
      rows.filter(({ isDeleted }) => !isDeleted).map(toCells),
    );
  }
}
