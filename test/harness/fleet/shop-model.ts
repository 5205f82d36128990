import type { Rng } from "../rng.ts";

/** The settings that the model needs. A rebuild calls the sales' `cents` `total`, and `vat` is added up to three times. */
export const KEPT = ["sale", "line", "discount"];
export const CAPTURED = [...KEPT, "stock"];
export const COLUMNS = { "sale.total": "cents", "sale.vat_2": "vat", "sale.vat_3": "vat_3" };

const SCHEMA = [
  "CREATE TABLE sale (id INTEGER PRIMARY KEY, receipt TEXT, cents INTEGER)",
  "CREATE TABLE line (sale_id INTEGER REFERENCES sale ON DELETE CASCADE, n INTEGER, tag INTEGER, PRIMARY KEY (sale_id, n))",
  `CREATE TABLE discount (id INTEGER PRIMARY KEY, sale_id INTEGER, n INTEGER, tag INTEGER,
    FOREIGN KEY (n, sale_id) REFERENCES line (n, sale_id) ON DELETE CASCADE)`,
  "CREATE TABLE stock (sku TEXT PRIMARY KEY, count INTEGER)",
];
const CURRENT = "gone_at IS NULL AND purged_at IS NULL";
const JOINED = "sale AS s JOIN line AS l ON l.site = s.site AND l.sale_id = s.id";

interface Sale {
  readonly id: number;
  readonly receipt: string;
  readonly cents: number;
}

/** A line has a discount if its tag is even. */
interface Line {
  readonly receipt: string;
  readonly n: number;
  /** Differs in all lines that were ever made. */
  readonly tag: number;
}

/** What the site's database holds. */
interface Data {
  readonly sales: readonly Sale[];
  readonly lines: readonly Line[];
  readonly stock: Readonly<Record<string, number>>;
  /** What the site calls the column `cents`. */
  readonly cents: string;
  /** True once a rebuild has renamed that column. */
  readonly hasTotal: boolean;
  /** The value of the column `vat` in all sales, or null while there is no such column. */
  readonly vat: number | null;
  /** How often that column was added. */
  readonly vatCount: number;
}

/** The site and the head office under test. */
export interface World {
  readonly site: string;
  execute(...statements: readonly string[]): Promise<void>;
  /** Resolves with a function that restores the backup. */
  backUp(): Promise<() => Promise<void>>;
  /** Queries head office. */
  rows(sql: string): Promise<readonly string[]>;
  /** Waits until head office has all messages and snapshots. Rejects unless `read` then resolves with `wanted`. */
  expect<T>(read: () => Promise<T>, wanted: T): Promise<void>;
}

/** The steps of a random walk, each with its weight. */
export type Steps = Readonly<Record<string, readonly [number, () => Promise<unknown>]>>;

/** A shop that sells, purges, migrates and restores. Head office must end up with every sale exactly once, and with its own lines. */
export class ShopModel {
  /** The names of the steps so far. */
  readonly taken: string[] = [];
  readonly #world: World;
  readonly #rng: Rng;
  #data: Data = { sales: [], lines: [], stock: {}, cents: "cents", hasTotal: false, vat: null, vatCount: 0 };
  /** Every sale that a till has ever made, as the site last had it, by receipt. */
  readonly #ledger = new Map<string, Sale>();
  readonly #allLines: Line[] = [];
  readonly #backups: { readonly restore: () => Promise<void>; readonly data: Data }[] = [];
  /** True while rows may have changed without messages. A row that the site loses before its snapshot cannot reach head office. */
  #needsSnapshot = true;

  constructor(world: World, rng: Rng) {
    this.#world = world;
    this.#rng = rng;
  }

  /** Creates the tables, takes `count` of its own steps and of `more`, and compares. */
  async walk(count: number, more: Steps): Promise<void> {
    const steps: Steps = {
      sell: [8, () => this.#sell()],
      correct: [3, () => this.#correct()],
      "void or add a line": [3, () => this.#changeLine()],
      "change the stock": [3, () => this.#changeStock()],
      purge: [4, () => this.#purge()],
      "rebuild the table": [2, () => this.#rebuildTable()],
      "rename a column": [2, () => this.#renameColumn()],
      "add a column": [1, () => this.#addColumn()],
      "back up the site": [3, () => this.#backUp()],
      "restore the site": [3, () => this.restore()],
      compare: [1, () => this.#compare()],
      ...more,
    };
    const weighted = Object.entries(steps).flatMap(([name, [weight, step]]) =>
      Array.from({ length: weight }, () => ({ name, step })),
    );
    await this.#world.execute(...SCHEMA);
    await this.#compare();
    while (this.taken.length < count) {
      const { name, step } = this.#rng.pick(weighted);
      this.taken.push(name);
      await step();
    }
    await this.#compare();
  }

  /** Restores one of the backups, if there is any. `wipe` replaces the box first. */
  async restore(wipe?: () => Promise<void>): Promise<void> {
    if (this.#backups.length === 0) return this.#backUp();
    // A box that is wiped loses the messages that it has not sent.
    if (this.#needsSnapshot || wipe) await this.#compare();
    const { restore, data } = this.#rng.pick(this.#backups);
    await wipe?.();
    await restore();
    this.#set(data);
    this.#needsSnapshot = true;
  }

  /** A further step for `walk`. */
  async dropColumn(): Promise<void> {
    if (this.#data.vat === null) await this.#addColumn();
    if (this.#data.vat === null) return;
    this.#set({ vat: null });
    await this.#world.execute("ALTER TABLE sale DROP COLUMN vat");
  }

  /** Resolves with head office's bookkeeping, to explain a failure. */
  async dump(): Promise<string> {
    const own = "_key, _born, _exact, _changed, gone_at, purged_at, _events, _displaced";
    const tables = { sale: "receipt, id", line: "tag, sale_id, n", discount: "tag, sale_id, n" };
    const lines: string[] = [];
    for (const [table, columns] of Object.entries(tables))
      lines.push(`${table}: ${columns}, ${own}`, ...(await this.#select(`${columns}, ${own}`, table)));
    return [...lines, ...(await this.#select("timelines", "trivet_stream"))].join("\n");
  }

  async #select(columns: string, from: string, where = "true"): Promise<readonly string[]> {
    const site = `${from.includes("JOIN") ? "s." : ""}site = '${this.#world.site}'`;
    return (await this.#world.rows(`SELECT ${columns} FROM ${from} WHERE ${site} AND ${where}`)).toSorted();
  }

  async #compare(): Promise<void> {
    const { sales, stock, vat, vatCount } = this.#data;
    const format = ({ id, receipt, cents }: Sale): string => `${id} ${receipt} ${cents}`;
    /** `_odd` has the site's id if the row shows a surrogate key. */
    const withOwnId = (row: string): string =>
      row.replace(/^-\d+ (.*) \{"id":"(\d+)"\}$/, "$2 $1").replace(/ -$/, "");
    const vatColumn = vat === null ? "NULL" : vatCount === 3 ? "vat_3" : "vat";
    const discounts = `${JOINED} JOIN discount AS d ON d.site = l.site AND d.sale_id = l.sale_id AND d.n = l.n`;
    const read = async () => ({
      current: await this.#select(`id, receipt, cents, ${vatColumn}`, "sale", CURRENT),
      rest: (await this.#select("id, receipt, cents, _odd", "sale", `NOT (${CURRENT})`))
        .map(withOwnId)
        .sort(),
      sum: await this.#select("coalesce(sum(cents), 0)", "sale"),
      joinedSum: await this.#select("coalesce(sum(s.cents * l.tag), 0)", JOINED),
      lines: await this.#select("s.receipt, l.tag", JOINED),
      discounts: await this.#select("s.receipt, l.tag, d.tag", discounts),
      stock: await this.#select("sku, count", "stock", CURRENT),
      repeated: await this.#select(
        "timeline, id",
        "trivet_message",
        "true GROUP BY timeline, id HAVING count(*) > 1",
      ),
    });
    const lines = this.#allLines;
    const centsOf = (receipt: string): number => this.#ledger.get(receipt)?.cents ?? 0;
    await this.#world.expect(read, {
      current: sales.map((sale) => `${format(sale)} ${vat ?? "-"}`).sort(),
      rest: [...this.#ledger.values()]
        .filter(({ receipt }) => !sales.some((sale) => sale.receipt === receipt))
        .map(format)
        .sort(),
      sum: [`${this.#ledger.values().reduce((sum, { cents }) => sum + cents, 0)}`],
      joinedSum: [`${lines.reduce((sum, { receipt, tag }) => sum + centsOf(receipt) * tag, 0)}`],
      lines: lines.map(({ receipt, tag }) => `${receipt} ${tag}`).sort(),
      discounts: lines
        .flatMap(({ receipt, tag }) => (tag % 2 === 0 ? `${receipt} ${tag} ${tag}` : []))
        .sort(),
      stock: Object.entries(stock)
        .map((entry) => entry.join(" "))
        .sort(),
      repeated: [],
    });
    this.#needsSnapshot = false;
  }

  #set(changes: Partial<Data>): void {
    this.#data = { ...this.#data, ...changes };
    for (const sale of this.#data.sales) this.#ledger.set(sale.receipt, sale);
  }

  /** Returns a sale with the id that SQLite will give it. */
  #addSale(): Sale {
    const { sales } = this.#data;
    const id = Math.max(0, ...sales.map((sale) => sale.id)) + 1;
    const sale = { id, receipt: `r${this.#ledger.size}`, cents: 1 + this.#rng.below(900) };
    this.#set({ sales: [...sales, sale] });
    return sale;
  }

  /** Returns the SQL that adds a line to the sale. */
  #addLine({ id, receipt }: Sale): readonly string[] {
    const { lines } = this.#data;
    const n = Math.max(0, ...lines.flatMap((line) => (line.receipt === receipt ? line.n : []))) + 1;
    const line = { receipt, n, tag: this.#allLines.length + 1 };
    this.#allLines.push(line);
    this.#set({ lines: [...lines, line] });
    const tables = line.tag % 2 === 0 ? ["line", "discount"] : ["line"];
    return tables.map((table) => `INSERT INTO ${table} (sale_id, n, tag) VALUES (${id}, ${n}, ${line.tag})`);
  }

  #sell(): Promise<void> {
    const { below } = this.#rng;
    const statements = Array.from({ length: 1 + below(4) }, () => this.#addSale()).flatMap((sale) => {
      const own = `INSERT INTO sale (id, receipt, ${this.#data.cents}) VALUES (${sale.id}, '${sale.receipt}', ${sale.cents})`;
      const all = [own, ...Array.from({ length: below(3) }, () => this.#addLine(sale)).flat()];
      // With deferred keys, children may come before their parents.
      return below(4) === 0 ? all.reverse() : all;
    });
    return this.#world.execute("PRAGMA defer_foreign_keys = ON", ...statements);
  }

  async #changeLine(): Promise<void> {
    const { sales, lines } = this.#data;
    const sale = sales.at(-1 - this.#rng.below(2));
    if (sale === undefined) return;
    const last =
      this.#rng.below(3) > 0 ? lines.findLast(({ receipt }) => receipt === sale.receipt) : undefined;
    this.#set({ lines: lines.filter((line) => line !== last) });
    await this.#world.execute(
      `DELETE FROM line WHERE tag = ${last?.tag ?? 0}`,
      ...(this.#rng.below(2) === 0 ? this.#addLine(sale) : []),
    );
  }

  /** Adds a cent to some sales, and returns the SQL condition for them. */
  #raiseSome(): string {
    const rest = this.#rng.below(3);
    this.#set({
      sales: this.#data.sales.map((sale) =>
        sale.id % 3 === rest ? { ...sale, cents: sale.cents + 1 } : sale,
      ),
    });
    return `id % 3 = ${rest}`;
  }

  #correct(): Promise<void> {
    const some = this.#raiseSome();
    const { cents } = this.#data;
    if (this.#rng.below(2) === 0)
      return this.#world.execute(`UPDATE sale SET ${cents} = ${cents} + 1 WHERE ${some}`);
    // Otherwise the REPLACE would delete the lines.
    return this.#world.execute(
      "PRAGMA foreign_keys = OFF",
      `REPLACE INTO sale (id, receipt, ${cents}) SELECT id, receipt, ${cents} + 1 FROM sale WHERE ${some}`,
    );
  }

  #changeStock(): Promise<void> {
    const { pick, below } = this.#rng;
    const sku = pick(["tea", "pie", "jam"]);
    const other = pick(["tea", "bun"]);
    const count = below(99);
    const { [sku]: had, ...rest } = this.#data.stock;
    const [stock, sql] = pick([
      [{ ...rest, [sku]: count }, `REPLACE INTO stock VALUES ('${sku}', ${count})`],
      [
        { ...rest, [sku]: count },
        `INSERT INTO stock VALUES ('${sku}', ${count}) ON CONFLICT DO UPDATE SET count = ${count}`,
      ],
      [
        had === undefined ? rest : { ...rest, [other]: had },
        `UPDATE OR REPLACE stock SET sku = '${other}' WHERE sku = '${sku}'`,
      ],
      [rest, `DELETE FROM stock WHERE sku = '${sku}'`],
    ] as const);
    this.#set({ stock });
    return this.#world.execute(sql);
  }

  async #purge(): Promise<void> {
    if (this.#needsSnapshot) await this.#compare();
    // Purging the newest sales makes SQLite use their ids again.
    const isOld = this.#rng.below(3) === 0;
    const id = this.#rng.below(this.#data.sales.length + 2);
    const sales = this.#data.sales.filter((sale) => sale.id < id !== isOld);
    this.#set({
      sales,
      lines: this.#data.lines.filter(({ receipt }) => sales.some((sale) => sale.receipt === receipt)),
    });
    await this.#world.execute(`DELETE FROM sale WHERE id ${isOld ? "<" : ">="} ${id}`);
  }

  async #rebuildTable(): Promise<void> {
    if (this.#needsSnapshot) await this.#compare();
    const some = this.#raiseSome();
    const sale = this.#addSale();
    const { cents, hasTotal } = this.#data;
    const renames = !hasTotal && this.#rng.below(2) === 0;
    this.#set({ vat: null, ...(renames && { cents: "total", hasTotal: true }) });
    this.#needsSnapshot = true;
    await this.#world.execute(
      "PRAGMA foreign_keys = OFF",
      `CREATE TABLE next (id INTEGER PRIMARY KEY, receipt TEXT, ${this.#data.cents} INTEGER)`,
      `INSERT INTO next SELECT id, receipt, ${cents} + (${some}) FROM sale`,
      `INSERT INTO next VALUES (${sale.id}, '${sale.receipt}', ${sale.cents})`,
      "DROP TABLE sale",
      "ALTER TABLE next RENAME TO sale",
      ...this.#addLine(sale),
    );
  }

  #renameColumn(): Promise<void> {
    const { cents } = this.#data;
    this.#set({ cents: cents === "amount" ? "price" : "amount" });
    return this.#world.execute(`ALTER TABLE sale RENAME COLUMN ${cents} TO ${this.#data.cents}`);
  }

  async #addColumn(): Promise<void> {
    const { vat, vatCount } = this.#data;
    if (vat !== null || vatCount === 3) return;
    this.#set({ vat: this.#rng.below(25), vatCount: vatCount + 1 });
    await this.#world.execute(`ALTER TABLE sale ADD COLUMN vat INTEGER DEFAULT ${this.#data.vat}`);
  }

  async #backUp(): Promise<void> {
    this.#backups.push({ restore: await this.#world.backUp(), data: this.#data });
  }
}
