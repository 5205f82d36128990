import type { Column, RowChange } from "../../../core/store/data/row-change.ts";
import { invariant } from "../../../platform/invariant.ts";
import { OWN_COLUMNS } from "../columns/columns.ts";
import type { Cells } from "../database.ts";
import { addHistory, PAGE_ROWS } from "../history.ts";
import { addReferences, referencesOf } from "../keys/reference-index.ts";
import { followLargeValues, keepReplacedValues } from "../large-values/large-cells.ts";
import { applyChanges, type QueuedChange } from "../rows/apply-changes.ts";
import { isDouble } from "../rows/doubles.ts";
import type { Job, Pass } from "../rows/job.ts";
import type { Source } from "../rows/source.ts";
import type { StoredRow } from "../rows/stored-row.ts";
import { addUndone, findUndone } from "../rows/undone.ts";
import { encodeVersion } from "./row-cells.ts";
import { SqlTable, type Writing } from "./sql-table.ts";

/**
 * A table at head office with the rows of all sites, for the time of one transaction. It collects changes, and writes them in bulk. Every
 * change goes through `write`, which keeps the old version in the history. A method that takes a `Job` may be interrupted.
 */
export class FleetTable extends SqlTable {
  readonly #queue: QueuedChange[] = [];
  /** See `enter`. */
  readonly #sources = new Map<string, Source>();

  /** Resolves with "taken" if something else has this name. A site must not be able to write to the company's other tables. */
  static async open(writing: Writing, name: string): Promise<FleetTable | "missing" | "taken"> {
    if (/^(?:trivet|pg|sqlite)_/.test(name)) return "taken";
    const columns = await writing.transaction.columnsOf(name);
    if (columns === null) return "missing";
    const isOurs = Object.keys(OWN_COLUMNS).every((column) => columns.has(column));
    return isOurs ? new FleetTable(writing, name, columns) : "taken";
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

  /** Call this before any of a site's rows are written, because `write` needs its lineage and its foreign keys. Returns `source`. */
  enter(source: Source): Source {
    this.#sources.set(source.site, source);
    return source;
  }

  override async addColumns(columns: readonly Column[], countMax: number, job: Job): Promise<number> {
    if (countMax <= 0 || columns.every((column) => this.hasColumn(column))) return 0;
    await this.flush();
    return super.addColumns(columns, countMax, job);
  }

  /** Queues a change until the next `flush`, which it calls if the queue is full. */
  async add(source: Source, change: RowChange): Promise<void> {
    if (this.#queue.push([source, change]) >= PAGE_ROWS) await this.flush();
  }

  /** Applies the queued changes. */
  async flush(): Promise<void> {
    if (this.#queue.length === 0) return;
    await applyChanges(this, this.#queue.splice(0));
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

  /** Stores or deletes the rows, and updates all that is derived from them. */
  async write(rows: readonly StoredRow[]): Promise<void> {
    await this.#keepHistory(rows);
    await this.#keepUndone(rows);
    await keepReplacedValues(this, rows);
    for (const row of rows) this.#notifySource(row);
    await this.#deleteVacated(rows);
    await this.put(rows.flatMap((row) => (row.isDeleted ? [] : { ...row, storedAt: this.writing.now })));
    await this.index(rows);
    await followLargeValues(this, rows, (site) => this.#sourceOf(site));
  }

  /** Records what the tombstones among `rows` refer to. */
  index(rows: readonly StoredRow[]): Promise<void> {
    const entries = rows.flatMap((row) => referencesOf(this.#sourceOf(row.site), row));
    for (const entry of entries) this.writing.onWritten(`${entry[0]}`, entry);
    return addReferences(this.transaction, entries);
  }

  #sourceOf(site: string): Source {
    const source = this.#sources.get(site);
    invariant(source !== undefined, "a site has not entered the table");
    return source;
  }

  #notifySource(row: StoredRow): void {
    const source = this.#sourceOf(row.site);
    const wasMarked = row.stored !== null && isDouble(row.stored);
    const isMarked = !row.isDeleted && isDouble(row);
    if (isMarked !== wasMarked) source.onDoubles(isMarked ? 1 : -1, row);
    source.onWritten(row);
  }

  /** Deletes the stored versions of the rows that are deleted, or have another key now. */
  async #deleteVacated(rows: readonly StoredRow[]): Promise<void> {
    await this.transaction.queryEach(
      (v) => `DELETE FROM ${this.sqlName} WHERE (site, _key, _born) IN (SELECT * FROM ${v})`,
      ["text", "text", "integer"],
      rows.flatMap(({ site, key, born, isDeleted, stored }) =>
        stored !== null && (isDeleted || stored.key !== key) ? [[site, stored.key, `${born}`]] : [],
      ),
    );
  }

  async #keepHistory(rows: readonly StoredRow[]): Promise<void> {
    const replaced = rows.flatMap(({ stored }) => stored ?? []);
    const versions = replaced.map((row) => ({ ...row, name: this.name, content: encodeVersion(row) }));
    for (const { site, content } of versions) this.writing.onWritten(site, [content]);
    await addHistory(this.transaction, versions, this.writing.now);
  }

  async #keepUndone(rows: readonly StoredRow[]): Promise<void> {
    const entries: Cells[] = [];
    for (const row of rows) {
      const entry = findUndone(this.name, row, this.#sourceOf(row.site), this.writing.now);
      if (entry === null) continue;
      this.writing.onWritten(row.site, entry);
      entries.push(entry);
    }
    await addUndone(this.transaction, entries);
  }
}
