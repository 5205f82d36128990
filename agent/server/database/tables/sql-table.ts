import type { Column } from "../../../core/store/data/row-change.ts";
import { quoteName, quoteText } from "../../../core/store/sql/sql-tokens.ts";
import { columnNameOf, columnTypeOf, OWN_COLUMNS } from "../columns/columns.ts";
import { type Cells, type ColumnType, type Transaction, VALUE_TYPES } from "../database.ts";
import { PAGE_ROWS } from "../history.ts";
import { isOmittedIn, mayBeLarge, omittedIn } from "../large-values/omitted.ts";
import type { Job, RowPlace } from "../rows/job.ts";
import type { RowVersion, StoredRow } from "../rows/stored-row.ts";
import { fromCells, type TypedColumns, toCells } from "./row-cells.ts";

/** PostgreSQL allows 1,600 columns in a table, and SQLite 2,000. */
const COLUMNS_MAX = 1_000;

/** A cell, or the size of one that has stayed within the database. */
export type Sized = { readonly length: number } | null;

/** What the tables of one transaction share. */
export interface Writing {
  readonly transaction: Transaction;
  readonly now: string;
  /** Called for each row that is written for a site, also to the history. */
  readonly onWritten: (site: string, cells: readonly Sized[]) => void;
}

/** A `FleetTable`, as the code that it calls sees it. */
export interface WritableTable extends SqlTable {
  write(rows: readonly StoredRow[]): Promise<void>;
}

/** Returns the condition for one row. */
export function isAt(site: string, [key, born]: RowPlace): string {
  return `site = ${quoteText(site)} AND _key = ${quoteText(key)} AND _born = ${born}`;
}

/** Creates a table with the site's `columns`, unless another collector has just done that. */
export async function createTable(
  transaction: Transaction,
  name: string,
  columns: readonly Column[],
): Promise<void> {
  const { site, ...rest } = OWN_COLUMNS;
  const types = new Map<string, ColumnType>([
    ["site", site],
    ...columns.map((column) => [columnNameOf(column.name), columnTypeOf(column.type)] as const),
    ...Object.entries(rest),
  ]);
  await transaction.lockSchema();
  await transaction.query(`CREATE TABLE IF NOT EXISTS ${defineTable(transaction, name, types)}`);
  await transaction.query(`INSERT INTO trivet_table VALUES (${quoteText(name)}) ON CONFLICT DO NOTHING`);
}

/** Returns the SQL after CREATE TABLE. */
export function defineTable(
  { dialect }: Transaction,
  name: string,
  types: ReadonlyMap<string, ColumnType>,
): string {
  const definitions = [...types].map(([column, type]) => `${quoteName(column)} ${dialect.types[type]}`);
  return `${quoteName(name)} (${definitions}, PRIMARY KEY (site, _key, _born))`;
}

/** The columns of a table with the rows of all sites, and the SQL that reads and stores those rows. It keeps no undo log: `FleetTable` does. */
export class SqlTable {
  /** The name as SQL. */
  readonly sqlName: string;
  readonly name: string;
  readonly transaction: Transaction;
  readonly writing: Writing;
  /** The sites' columns. One whose type a person has changed to something unknown is null, and is treated as if it were missing. */
  readonly #columns: Map<string, ColumnType | null>;
  /** The number of the sites' columns that the table was created with. They come before the collector's own. */
  readonly #firstCount: number;

  constructor(writing: Writing, name: string, columns: ReadonlyMap<string, ColumnType | null>) {
    this.sqlName = quoteName(name);
    this.name = name;
    this.writing = writing;
    this.transaction = writing.transaction;
    this.#columns = new Map([...columns].filter(([column]) => !Object.hasOwn(OWN_COLUMNS, column)));
    this.#firstCount = [...columns.keys()].indexOf("gone_at") - 1;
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

  /** True also if the column has an unknown type. */
  hasColumn({ name }: Column): boolean {
    return this.#columns.has(columnNameOf(name));
  }

  /** Adds the `columns` that the table lacks, but at most `countMax`. Resolves with the number that it has added. */
  async addColumns(columns: readonly Column[], countMax: number, job: Job): Promise<number> {
    const { addColumn, lockSchema, columnsOf } = this.transaction;
    const { types } = this.transaction.dialect;
    await lockSchema();
    // Another collector may have added some in the meantime.
    for (const [column, type] of (await columnsOf(this.name)) ?? [])
      if (!Object.hasOwn(OWN_COLUMNS, column)) this.#columns.set(column, type);
    let count = 0;
    for (const column of columns) {
      if (this.hasColumn(column) || count >= countMax || this.#columns.size >= COLUMNS_MAX) continue;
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

  /** Reads the rows with these keys that a message may refer to, or take the key from. */
  async readByKey(keys: readonly (readonly [site: string, key: string])[]): Promise<readonly StoredRow[]> {
    const found = await this.transaction.queryEach(
      (v) => `SELECT ${this.#selection} FROM ${v} JOIN ${this.sqlName} AS t ON t.site = v.c0 AND t._key = v.c1
        WHERE t._displaced IS NULL OR (t.gone_at IS NOT NULL AND t._exact = 0)`,
      ["text", "text"],
      [...new Map(keys.map((pair) => [pair.join(" "), pair])).values()],
    );
    return this.#toRows(found);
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
        this.writing.onWritten(row.site, cells);
        return cells;
      }),
    );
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

  #toRows(found: readonly Cells[]): readonly StoredRow[] {
    const columns = this.#usable;
    return found.map((cells) => fromCells(cells, columns));
  }
}
