import { type Test, t } from "tap";
import { systemClock } from "../../../agent/platform/clock.ts";
import { OfficeStore } from "../../../agent/server/database/office-store.ts";
import type { Answer } from "../../../agent/server/database/rows/doubles.ts";
import { openDatabases, WiredSite } from "./wired-site.ts";

const TABLES = ["sale", "line"];
const SCHEMA = [
  "CREATE TABLE sale (id INTEGER PRIMARY KEY, cents INT)",
  "CREATE TABLE line (id INTEGER PRIMARY KEY, sale INT REFERENCES sale ON DELETE CASCADE, cents INT)",
];
const EMPTY = [
  "CREATE TABLE old_sale AS SELECT * FROM sale",
  "CREATE TABLE old_line AS SELECT * FROM line",
  "DELETE FROM sale",
];
const refill = (shift: number) => [
  `INSERT INTO sale SELECT id + ${shift}, cents FROM old_sale`,
  `INSERT INTO line SELECT id + ${shift}, sale + ${shift}, cents FROM old_line`,
];
const sell = (id: number, cents: number) => [
  `INSERT INTO sale VALUES (${id}, ${cents})`,
  `INSERT INTO line VALUES (${id}, ${id}, ${cents})`,
];

/** Each list of statements is a transaction. They leave the site with copies of its sales. */
const MIGRATIONS = {
  "renumbers the sales": [[...EMPTY, ...refill(10)]],
  "refills the tables later": [EMPTY, refill(0)],
};

for (const [engine, database] of Object.entries(await openDatabases(t)))
  await t.test(engine, async (t) => {
    const office = new OfficeStore(database, "shop", systemClock);
    let sites = 0;
    /** Opens a site with two sales. `state` resolves with each table's count and sum at head office, and the rows that its problem names. */
    const open = async (t: Test) => {
      const shop = await WiredSite.open(t, office, `${++sites}`, TABLES);
      shop.header = { keepPurged: TABLES };
      await shop.execute(...SCHEMA);
      await shop.settle();
      await shop.execute(...sell(1, 100), ...sell(2, 200));
      const state = async () => {
        await shop.settle();
        return Array.fromAsync(TABLES, async (table) => {
          const [total] = await shop.rows(
            `SELECT count(*), sum(cents) FROM ${table} WHERE site = '${shop.site}'`,
          );
          const problem = await shop.problemOf(table);
          return problem ? `${total}, ${problem.replace(/^.* count (\d+) rows? .*/, "$1 marked")}` : total;
        });
      };
      const answer = async (answer: Answer) => {
        await shop.settle();
        for (const table of TABLES) await office.requestCheck(shop.site, table, answer);
        await shop.settle();
      };
      return { shop, state, answer };
    };
    const inBoth = (total: string) => [total, total];

    await t.test("a restore that undoes a rebuild and then a copy marks both generations", async (t) => {
      const { shop, state, answer } = await open(t);
      await shop.execute("DROP TABLE line");
      const restore = await shop.backUp();
      const copy = "CREATE TABLE old_sale AS SELECT * FROM sale";
      const renumber = ["INSERT INTO sale SELECT id + 10, cents FROM old_sale", "DROP TABLE old_sale"];
      await shop.execute(copy, "DROP TABLE sale", ...SCHEMA.slice(0, 1), ...renumber);
      await shop.settle();
      await shop.execute(copy, "DELETE FROM sale", ...renumber);
      await restore();
      t.equal((await state())[0], "6 900, 4 marked");
      await answer("drop");
      t.equal((await state())[0], "2 300");
    });

    for (const [how, transactions] of Object.entries(MIGRATIONS)) {
      /** The site sells once between its backup and the migration, and once after the migration. */
      const migrate = async (t: Test) => {
        const opened = await open(t);
        const { shop } = opened;
        const restore = await shop.backUp();
        await shop.execute(...sell(3, 400));
        for (const statements of transactions) await shop.execute(...statements);
        await shop.execute(...sell(20, 800));
        return { ...opened, restore };
      };

      await t.test(`a restore that undoes a migration which ${how} marks the copies`, async (t) => {
        const { state, answer, restore } = await migrate(t);
        await restore();
        t.strictSame(await state(), inBoth("7 2200, 3 marked"));
        await answer("drop");
        t.strictSame(await state(), inBoth("4 1500"));
      });

      await t.test("also if a person has dropped the originals", async (t) => {
        const { state, answer, restore } = await migrate(t);
        await answer("drop");
        await restore();
        t.strictSame(await state(), inBoth("6 1800, 2 marked"));
        await answer("drop");
        t.strictSame(await state(), inBoth("4 1500"));
      });

      await t.test("but not if a person has kept them", async (t) => {
        const { state, answer, restore } = await migrate(t);
        await answer("keep");
        await restore();
        t.strictSame(await state(), inBoth("7 2200"));
      });

      await t.test("a restore of the migrated data marks the originals again", async (t) => {
        const { shop, state, answer, restore } = await migrate(t);
        const restoreMigrated = await shop.backUp();
        await restore();
        await answer("drop");
        await restoreMigrated();
        t.strictSame(await state(), inBoth("6 1800, 2 marked"));
        await answer("drop");
        t.strictSame(await state(), inBoth("4 1500"));
      });

      await t.test("but not their copies, if that data has purged them", async (t) => {
        const { shop, state, answer, restore } = await migrate(t);
        await shop.execute("DELETE FROM sale");
        const restorePurged = await shop.backUp();
        await restore();
        await shop.settle();
        await restorePurged();
        t.strictSame(await state(), inBoth("7 2200, 3 marked"));
        await answer("drop");
        t.strictSame(await state(), inBoth("4 1500"));
      });

      await t.test("copies that an earlier restore has taken away are marked too", async (t) => {
        const { shop, state, answer } = await open(t);
        const restoreOlder = await shop.backUp();
        await shop.execute(...sell(3, 400));
        const restoreNewer = await shop.backUp();
        for (const statements of transactions) await shop.execute(...statements);
        await restoreOlder();
        await shop.settle();
        await restoreNewer();
        t.strictSame(await state(), inBoth("6 1400, 3 marked"));
        await answer("drop");
        t.strictSame(await state(), inBoth("3 700"));
      });

      await t.test("copies that a person has kept are not marked again", async (t) => {
        const { shop, state, answer, restore } = await migrate(t);
        await restore();
        await answer("keep");
        for (const statements of transactions) await shop.execute(...statements);
        await restore();
        t.strictSame(await state(), inBoth("9 2500, 2 marked"));
      });

      await t.test("an original that is back is purged like any other row", async (t) => {
        const { shop, state, answer, restore } = await migrate(t);
        await restore();
        await answer("drop");
        await shop.execute("DELETE FROM sale");
        t.strictSame(await state(), inBoth("4 1500"));
      });
    }
  });
