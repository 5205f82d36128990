import { type Test, t } from "tap";
import { systemClock } from "../../../agent/platform/clock.ts";
import { OfficeStore } from "../../../agent/server/database/office-store.ts";
import { openDatabases, WiredSite } from "../../harness/fleet/wired-site.ts";
import { parameter, SEED } from "../../harness/parameter.ts";
import { seededRng } from "../../harness/rng.ts";

/**
 * A shop sells, purges, copies its sales to new rows, and restores backups. Whatever the order, head office must have each sale and each
 * line exactly once after `--doubles drop`. A history is a list of words, so a failing one can be added to `KNOWN`. After a word
 * with "~", the next step begins before any snapshot has run.
 */
const SEEDS = parameter("SEEDS", 4);
const STEPS = parameter("STEPS", 14);

const KNOWN = [
  "sell backup sell rebuild restore-1",
  "sell backup sell rebuild drop restore-1",
  "backup sell backup rebuild restore-1 restore-2",
  "sell backup renumber purge backup restore-1 drop restore-2",
  "sell empty backup refill drop restore-1 sell backup rebuild restore-2",
  "sell backup rebuild restore-1~ empty refill",
  "sell backup rebuild backup restore-1~ restore-2",
  "sell rebuild~ renumber",
];
const TABLES = ["sale", "line"];
const SCHEMA = [
  "CREATE TABLE sale (id INTEGER PRIMARY KEY, receipt INT)",
  "CREATE TABLE line (id INTEGER PRIMARY KEY, sale INT REFERENCES sale ON DELETE CASCADE, receipt INT)",
];
const SET_ASIDE = ["INSERT INTO old_sale SELECT * FROM sale", "INSERT INTO old_line SELECT * FROM line"];
const putBack = (shift: number) => [
  `INSERT INTO sale SELECT id + ${shift}, receipt FROM old_sale`,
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

async function play(t: Test, shop: WiredSite, history: string) {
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
        `INSERT INTO sale VALUES (${id}, ${id})`,
        `INSERT INTO line VALUES (${id}, ${id}, ${id})`,
      );
    },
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

  shop.header = { keepPurged: TABLES };
  await shop.execute(
    ...SCHEMA,
    "CREATE TABLE old_sale (id, receipt)",
    "CREATE TABLE old_line (id, sale, receipt)",
  );
  await shop.settle();
  for (const word of `${history} drop`.split(" ")) {
    const [name = "", nth] = word.split(/[-~]/);
    if (name === "drop") await shop.settle();
    // A row that the site purges before its snapshot has no values at head office, which must then say so.
    if (history.includes("~") && (await shop.problemOf("sale"))?.includes("cannot tell some rows"))
      return t.pass("head office reports that it cannot tell");
    await steps[name]?.(Number(nth));
    await (word.endsWith("~") ? shop.send() : shop.settle());
  }

  const isOwn = `site = '${shop.site}'`;
  const joined = `SELECT sale.receipt FROM (SELECT * FROM sale WHERE ${isOwn}) AS sale
    JOIN line ON line.site = sale.site AND line.sale = sale.id AND line.receipt = sale.receipt`;
  const expected = receipts.map(String);
  for (const table of TABLES)
    t.strictSame(await shop.rows(`SELECT receipt FROM ${table} WHERE ${isOwn} ORDER BY 1`), expected, table);
  t.strictSame(await shop.rows(`${joined} ORDER BY 1`), expected, "each line joins its sale");
  t.equal(shop.problem, null);
}

for (const [nth, [engine, database]] of Object.entries(await openDatabases(t)).entries()) {
  const office = new OfficeStore(database, "shop", systemClock);
  const drawn = Array.from({ length: SEEDS }, (_, run) => drawHistory(2 * (SEED + run) + nth));
  for (const [site, history] of [...KNOWN, ...drawn].entries())
    await t.test(`${engine}: ${history}`, async (t) => {
      const shop = await WiredSite.open(t, office, `${site}`, TABLES);
      shop.sliceMs = site % 2 === 0 ? 0 : 60_000;
      await play(t, shop, history);
    });
}
