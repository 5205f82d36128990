import { t } from "tap";
import { systemClock } from "../../../agent/platform/clock.ts";
import { OfficeStore } from "../../../agent/server/database/office-store.ts";
import { parameter, SEED } from "../../harness/parameter.ts";
import { seededRng } from "../../harness/rng.ts";
import { openDatabases, WiredSite } from "./wired-site.ts";

/**
 * A shop sells, purges, copies its sales to new rows, and restores backups. Whatever the order, head office must have each sale and each
 * line exactly once after `--doubles drop`. A history is a list of words, so a failing one can be added to `KNOWN`. After a word
 * with "~", the next step begins before any snapshot has run.
 */
const SEEDS = parameter("SEEDS", 4);
const STEPS = parameter("STEPS", 14);

/** A history that begins with this has only `line` under `keep-purged`. */
const ONLY_LINES = "only-lines ";
const KNOWN = [
  "sell backup sell rebuild restore-1",
  "sell backup sell rebuild drop restore-1",
  "backup sell backup rebuild restore-1 restore-2",
  "sell backup renumber purge backup restore-1 drop restore-2",
  "sell empty backup refill drop restore-1 sell backup rebuild restore-2",
  "sell backup rebuild restore-1~ empty refill",
  "sell backup rebuild backup restore-1~ restore-2",
  "sell backup rebuild restore-1~ rebuild",
  "only-lines sell renumber",
  "only-lines sell backup sell rebuild restore-1",
];
/** The site purges a row before its snapshot, so head office lacks the values that the copy has. It must say so. */
const UNSURE = [
  "sell rebuild~ renumber",
  "sell backup pay restore-1~ renumber",
  "sell backup pay restore-1~ empty refill",
];
const CANNOT_TELL = "cannot tell some rows";
const TABLES = ["sale", "line"];
const SCHEMA = [
  "CREATE TABLE sale (id INTEGER PRIMARY KEY, receipt INT, paid INT)",
  "CREATE TABLE line (id INTEGER PRIMARY KEY, sale INT REFERENCES sale ON DELETE CASCADE, receipt INT)",
];
const SET_ASIDE = ["INSERT INTO old_sale SELECT * FROM sale", "INSERT INTO old_line SELECT * FROM line"];
const putBack = (shift: number) => [
  `INSERT INTO sale SELECT id + ${shift}, receipt, paid FROM old_sale`,
  `INSERT INTO line SELECT id + ${shift}, sale + ${shift}, receipt FROM old_line`,
  "DELETE FROM old_sale",
  "DELETE FROM old_line",
];

function drawHistory(seed: number): string {
  const rng = seededRng(seed);
  const words = ["sell", "sell", "purge", "renumber", "rebuild", "empty refill", "empty backup refill"];
  const history = ["backup", "sell", "sell"];
  for (let step = 0; step < STEPS; step++) {
    const backups = history.join(" ").split("backup").length - 1;
    const restore = `restore-${1 + rng.below(backups)}`;
    const word = rng.pick([...words, "backup", "backup", "drop", restore, restore, restore]);
    history.push(word !== "drop" && rng.below(4) === 0 ? `${word}~` : word);
  }
  return history.join(" ");
}

/** Resolves with the receipts of all sales, or with null once head office reports that it cannot tell rows apart. */
async function play(shop: WiredSite, history: string) {
  const restores: (() => Promise<void>)[] = [];
  const receipts: number[] = [];
  // No key is used twice, because a row that has an earlier row's key after a rebuild is that row.
  let shift = 100;
  const nextShift = () => {
    shift *= 2;
    return shift;
  };
  const steps: Record<string, (nth: number) => Promise<unknown>> = {
    sell() {
      const id = receipts.push(receipts.length + 1);
      return shop.execute(
        `INSERT INTO sale VALUES (${id}, ${id}, 0)`,
        `INSERT INTO line VALUES (${id}, ${id}, ${id})`,
      );
    },
    pay: () => shop.execute("UPDATE sale SET paid = 1"),
    purge: () => shop.execute("DELETE FROM sale"),
    renumber: () => shop.execute(...SET_ASIDE, "DELETE FROM sale", ...putBack(nextShift())),
    rebuild: () =>
      shop.execute(...SET_ASIDE, "DROP TABLE line", "DROP TABLE sale", ...SCHEMA, ...putBack(nextShift())),
    empty: () => shop.execute(...SET_ASIDE, "DELETE FROM sale"),
    refill: () => shop.execute(...putBack(0)),
    backup: async () => restores.push(await shop.backUp()),
    async restore(nth) {
      await restores[nth - 1]?.();
      // This backup may have the sales that `empty` has set aside.
      await shop.execute("DELETE FROM old_sale", "DELETE FROM old_line");
    },
    async drop() {
      for (const table of TABLES) await shop.office.requestCheck(shop.site, table, "drop");
    },
  };

  await shop.execute(
    ...SCHEMA,
    "CREATE TABLE old_sale (id, receipt, paid)",
    "CREATE TABLE old_line (id, sale, receipt)",
  );
  await shop.settle();
  for (const word of `${history} drop`.split(" ")) {
    const [name = "", nth] = word.split(/[-~]/);
    if (name === "drop") await shop.settle();
    if ((await shop.problemOf("sale"))?.includes(CANNOT_TELL)) return null;
    await steps[name]?.(Number(nth));
    await (word.endsWith("~") ? shop.send() : shop.settle());
  }
  return receipts.map(String);
}

for (const [nth, [engine, database]] of Object.entries(await openDatabases(t)).entries()) {
  const office = new OfficeStore(database, "shop", systemClock);
  const drawn = Array.from({ length: SEEDS }, (_, run) => drawHistory(2 * (SEED + run) + nth));
  for (const [site, history] of [...KNOWN, ...UNSURE, ...drawn].entries())
    await t.test(`${engine}: ${history}`, async (t) => {
      const shop = await WiredSite.open(t, office, `${site}`, TABLES);
      const kept = history.startsWith(ONLY_LINES) ? ["line"] : TABLES;
      shop.header = { keepPurged: kept };
      shop.sliceMs = site % 2 === 0 ? 0 : 60_000;
      const receipts = await play(shop, history.replace(ONLY_LINES, ""));
      const mayBeUnsure = drawn.includes(history) && history.includes("~");
      if (receipts === null) return t.ok(UNSURE.includes(history) || mayBeUnsure, CANNOT_TELL);
      t.notOk(UNSURE.includes(history), "head office is sure");

      const isOwn = `site = '${site}'`;
      for (const table of kept)
        t.strictSame(
          await shop.rows(`SELECT receipt FROM ${table} WHERE ${isOwn} ORDER BY 1`),
          receipts,
          table,
        );
      t.equal(await shop.problemOf("line"), null);
      if (kept !== TABLES) return;
      const joined = `SELECT sale.receipt FROM (SELECT * FROM sale WHERE ${isOwn}) AS sale
        JOIN line ON line.site = sale.site AND line.sale = sale.id AND line.receipt = sale.receipt`;
      t.strictSame(await shop.rows(`${joined} ORDER BY 1`), receipts, "each line joins its sale");
      t.equal(shop.problem, null);
    });
}
