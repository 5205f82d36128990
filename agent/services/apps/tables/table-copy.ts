import type { SqlService } from "../../../core/datastore/sql-service.ts";
import { COPIES, COPY_PREFIX } from "../../../core/store/data/published.ts";
import type { SqlStatement } from "../../../core/store/data/types.ts";
import { quoteName } from "../../../core/store/sql/sql-tokens.ts";
import { isTrivetError } from "../../../platform/trivet-error.ts";
import { type Blob, invalid, type List } from "../../../protocol/apps/release.ts";
import { readPatchHeader, unpackRows } from "../../../protocol/apps/rows-blob.ts";
import { internal, transact } from "./internal-sql.ts";
import { type Write, walkSlices } from "./slices.ts";

/** The rows of one write, as JSON. A sale waits for at most one such write. */
const BATCH_LENGTH = 64 * 1024;
/** The values that one write counts. */
const COUNTED_VALUES = 60_000;
/** A site that is further behind fetches the full blob. */
const PATCHES_MAX = 10;

const CREATE_COPIES = `CREATE TABLE IF NOT EXISTS ${COPIES} (name TEXT PRIMARY KEY, state TEXT NOT NULL) STRICT, WITHOUT ROWID`;

/** Resolves with a blob whose hash has been checked. */
export type Fetch = (blob: Blob) => Promise<Buffer>;

/** A blob to apply, and the hash of the full blob whose rows the copy has afterwards. */
interface Stage {
  readonly sha256: string;
  readonly bytes: Buffer;
  readonly to: string;
}

/**
 * A reserved table that is brought to a published table's next version in small writes, while apps go on reading the present one. It stays
 * afterwards, as the base for the next patch. A restore does not touch reserved tables, so the site also recovers from one without its uplink.
 *
 * Its state is the hash of the full blob whose rows it has. While a blob is being applied, the state is that blob's hash and the number of its
 * lines that are done. Every write requires the state that this box has last seen, so another box may take over at any time.
 */
export class TableCopy {
  /** The published table's name, in lower case. */
  readonly table: string;
  /** The copy's name, as SQL. */
  readonly name: string;
  /** The name, as SQL, of the table that `compareRows` fills and the switch drops. No other table's copy can have it. */
  readonly changedKeys: string;
  readonly #sql: Pick<SqlService, "execute">;
  #state: string;

  private constructor(sql: Pick<SqlService, "execute">, table: string, state: string) {
    this.table = table;
    this.name = COPY_PREFIX + table;
    this.changedKeys = `${COPY_PREFIX}_keys_${table}`;
    this.#sql = sql;
    this.#state = state;
  }

  /** Resolves with a table's copy, which may still be empty. Rejects like `transact`. */
  static async open(sql: Pick<SqlService, "execute">, name: string): Promise<TableCopy> {
    const table = name.toLowerCase();
    const state = await transact(sql, [
      internal(CREATE_COPIES),
      internal(`INSERT OR IGNORE INTO ${COPIES} VALUES (?, '')`, table),
      internal(`SELECT state FROM ${COPIES} WHERE name = ?`, table),
    ]);
    return new TableCopy(sql, table, String(state));
  }

  /** The statements that delete the copy. */
  get removal(): readonly SqlStatement[] {
    return [
      internal(`DROP TABLE IF EXISTS ${this.name}`),
      internal(`DROP TABLE IF EXISTS ${this.changedKeys}`),
      internal(`DELETE FROM ${COPIES} WHERE name = ?`, this.table),
    ];
  }

  /** Returns a statement that fails its transaction if another box has changed the copy, or if the SQL `condition` is false. */
  fence(condition: string, next = this.#state): SqlStatement {
    const sql = `UPDATE ${COPIES} SET state = ? WHERE (name, state) = (?, ?) AND ${condition}`;
    return { expect: 1, ...internal(sql, next, this.table, this.#state) };
  }

  /** Asks for the blobs that `load` will need, and leaves the copy as it is. Rejects like `fetch`. */
  async prefetch(list: List, fetch: Fetch): Promise<void> {
    if (this.#state === list.full.sha256) return;
    if ((await this.#findPatches(list, fetch).catch(() => [])).length === 0) await fetch(list.full);
  }

  /** Makes the copy equal to `list`, with patches if it can. Rejects like `fetch` and `transact`. */
  async load(list: List, fetch: Fetch): Promise<void> {
    const { sha256 } = list.full;
    if (this.#state === sha256) return;
    // The full blob is the answer to any trouble with a patch, such as one that has been pruned from the registry.
    try {
      for (const step of await this.#findPatches(list, fetch).catch(() => [])) await this.#apply(list, step);
    } catch (error) {
      if (!isTrivetError(error, "release-failed")) throw error;
    }
    if (this.#state !== sha256)
      await this.#apply(list, { sha256, bytes: await fetch(list.full), to: sha256 });
  }

  /** Follows the patches back to the copy's state. Resolves with none if they do not get there, or are no smaller than the full blob. */
  async #findPatches({ full, patch: newest }: List, fetch: Fetch): Promise<readonly Stage[]> {
    const steps: Stage[] = [];
    if (this.#state === "" || this.#linesDone(full.sha256) > 0) return [];
    for (let patch = newest, to = full.sha256, bytesLeft = full.bytes; patch !== null;) {
      bytesLeft -= patch.bytes;
      if (bytesLeft <= 0 || steps.length === PATCHES_MAX) break;
      const bytes = await fetch(patch);
      const { from, previous } = await readPatchHeader(bytes);
      steps.unshift({ sha256: patch.sha256, bytes, to });
      if (from === this.#state || this.#linesDone(patch.sha256) > 0) return steps;
      patch = previous;
      to = from;
    }
    return [];
  }

  async #apply(list: List, { sha256, bytes, to }: Stage): Promise<void> {
    const done = this.#linesDone(sha256);
    if (done === 0 && sha256 === list.full.sha256) await this.#write(`${sha256} 0`, this.#recreate(list));
    let batch: string[] = [];
    let length = 0;
    let nth = 0;
    for await (const line of unpackRows(bytes)) {
      if (++nth <= done) continue;
      batch.push(line);
      length += line.length + 1;
      if (length < BATCH_LENGTH) continue;
      await this.#write(`${sha256} ${nth}`, this.#change(list, batch));
      batch = [];
      length = 0;
    }
    await this.#write(`${sha256} ${nth}`, this.#change(list, batch));
    if (to === list.full.sha256) await this.#requireRows(list);
    await this.#write(to, []);
  }

  async #requireRows(list: List): Promise<void> {
    const write: Write = (statements) => this.#write(this.#state, statements);
    const sliceRows = Math.ceil(COUNTED_VALUES / list.columns.length);
    const rows = await walkSlices(write, { table: this.name, order: list.key.map(quoteName), sliceRows });
    if (rows !== list.rows) throw invalid(`${this.table} has ${rows} rows instead of ${list.rows}`);
  }

  #linesDone(sha256: string): number {
    const [blob, lines = 0] = this.#state.split(" ");
    return blob === sha256 ? Number(lines) : 0;
  }

  async #write(next: string, statements: readonly SqlStatement[]): ReturnType<typeof transact> {
    const rows = await transact(this.#sql, [this.fence("1", next), ...statements]);
    this.#state = next;
    return rows;
  }

  #recreate({ columns, key }: List): readonly SqlStatement[] {
    const definitions = columns.map(
      ({ name, type }) => `${quoteName(name)} ${type === "BOOLEAN" ? "INTEGER" : type}`,
    );
    return [
      internal(`DROP TABLE IF EXISTS ${this.name}`),
      internal(
        `CREATE TABLE ${this.name} (${definitions}, PRIMARY KEY (${key.map(quoteName)})) STRICT, WITHOUT ROWID`,
      ),
    ];
  }

  /** SQLite parses the rows, so they cost this thread nothing, and integers keep all 64 bits. */
  #change({ columns, key }: List, lines: readonly string[]): readonly SqlStatement[] {
    const rowsWith = (sign: string) =>
      `[${lines.flatMap((line) => (line[0] === sign ? line.slice(1) : []))}]`;
    const select = (fields: readonly unknown[]) =>
      `SELECT ${fields.map((_, nth) => `value ->> ${nth}`)} FROM jsonb_each(?)`;
    return [
      internal(`DELETE FROM ${this.name} WHERE (${key.map(quoteName)}) IN (${select(key)})`, rowsWith("-")),
      internal(`REPLACE INTO ${this.name} ${select(columns)}`, rowsWith("+")),
    ];
  }
}
