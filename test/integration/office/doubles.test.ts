import { type Test, t } from "tap";
import { OfficeStore } from "../../../agent/head-office/database/office-store.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { series } from "../../harness/fleet/company.ts";
import { openDatabases, WiredSite } from "../../harness/fleet/wired-site.ts";

const SALE = "CREATE TABLE sale (id INTEGER PRIMARY KEY, cents INT)";
const LINE =
  "CREATE TABLE line (sale INT REFERENCES sale ON DELETE CASCADE, n INT, sku TEXT, PRIMARY KEY (sale, n))";
const COPY = "CREATE TABLE copy AS SELECT * FROM sale";
const EMPTY = [COPY, "DELETE FROM sale"];
const refill = (columns: string) => [`INSERT INTO sale SELECT ${columns} FROM copy`, "DROP TABLE copy"];
const ADD = "ALTER TABLE sale ADD COLUMN x INT DEFAULT 1";
const DUPLICATE = "INSERT INTO sale (id, cents) SELECT id + 10, cents FROM sale";
const PURGE_OLD = "DELETE FROM sale WHERE id < 10";
const NOTES = ["ALTER TABLE sale ADD COLUMN note TEXT", "UPDATE sale SET note = 'no. ' || id"];
const DROP = "ALTER TABLE sale DROP COLUMN note";
const RENAME = "ALTER TABLE sale RENAME note TO remark";

/** Each list of statements is a transaction. They leave the site with the same three sales. */
const RETURNS = {
  "in a later transaction": [EMPTY, refill("*")],
  "with other values": [["UPDATE sale SET cents = 0", ...EMPTY, ...refill("id, 100 << id - 1")]],
  "under other keys": [[...EMPTY, ...refill("id + 10, cents")]],
  "under other keys in a rebuild": [[COPY, "DROP TABLE sale", SALE, ...refill("id + 10, cents")]],
  "with other values after DROP TABLE": [
    ["UPDATE sale SET cents = 0", COPY, "DROP TABLE sale"],
    [SALE],
    refill("id, 100 << id - 1"),
  ],
  "later, with an added column": [EMPTY, [ADD], refill("*, 1")],
  "later, with values in an added column": [
    ["ALTER TABLE sale ADD COLUMN x INT"],
    EMPTY,
    refill("id, cents, 1"),
  ],
  "later, without a dropped column": [NOTES, EMPTY, [DROP], refill("id, cents")],
  "later, with a renamed column": [NOTES, EMPTY, [RENAME], refill("*")],
  "later, in a table with another column": [
    [...EMPTY, "DROP TABLE sale"],
    ["CREATE TABLE sale (id INTEGER PRIMARY KEY, cents INT, x INT)"],
    refill("id, cents, 1"),
  ],
  "under other keys, with an added column": [[...EMPTY, ADD, ...refill("id + 10, cents, 1")]],
  "under other keys, with values in an added column": [[ADD, ...EMPTY, ...refill("id + 10, cents, 2")]],
  "under other keys, without a dropped column": [NOTES, [...EMPTY, DROP, ...refill("id + 10, cents")]],
  "under other keys, with a renamed column": [NOTES, [...EMPTY, RENAME, ...refill("id + 10, cents, note")]],
  "under other keys, and are then updated": [
    NOTES,
    [...EMPTY, ...refill("id + 10, cents, note")],
    ["UPDATE sale SET note = 'paid'"],
  ],
  "before their purge": [[DUPLICATE, PURGE_OLD]],
  "before an added column and their purge": [[DUPLICATE, ADD, PURGE_OLD]],
  "before a dropped column and their purge": [NOTES, [DUPLICATE, DROP, PURGE_OLD]],
  "before their purge and a dropped column": [NOTES, [DUPLICATE, PURGE_OLD, DROP]],
  "before a renamed column and their purge": [
    NOTES,
    ["INSERT INTO sale SELECT id + 10, cents, note FROM sale", RENAME, PURGE_OLD],
  ],
} as Record<string, string[][]>;

for (const [engine, database] of Object.entries(await openDatabases(t)))
  await t.test(engine, async (t) => {
    const office = new OfficeStore(database, "shop", systemClock);
    let sites = 0;
    /** Opens a site with three sales of 700 cents in all. `state` resolves with head office's count and sum, and with the problem. */
    const open = async (t: Test, keepPurged = ["sale", "line"]) => {
      const shop = await WiredSite.open(t, office, `${++sites}`, ["sale", "line"]);
      shop.header = { keepPurged };
      shop.sliceMs = 60_000;
      await shop.execute(SALE, LINE);
      await shop.settle();
      await shop.execute("INSERT INTO sale VALUES (1, 100), (2, 200), (3, 400)");
      const state = async () => {
        await shop.settle();
        const [total] = await shop.rows(`SELECT count(*), sum(cents) FROM sale WHERE site = '${shop.site}'`);
        return [total, shop.problem?.split(":")[0] ?? null];
      };
      return { shop, state };
    };

    await t.test("a table that one transaction empties and refills keeps its sum", async (t) => {
      const { shop, state } = await open(t);
      await shop.execute(
        `${series(250)} INSERT INTO sale SELECT NULL, 1 FROM n`,
        "INSERT INTO line VALUES (1, 1, 'tea')",
      );
      await shop.settle();
      shop.sliceMs = 5;
      await shop.execute(
        ...EMPTY,
        ...refill("*"),
        "INSERT INTO line VALUES (1, 1, 'tea')",
        "DELETE FROM sale WHERE id = 2",
      );
      t.strictSame(await state(), ["253 950", null]);
      t.strictSame(await shop.rows("SELECT id FROM sale WHERE purged_at IS NOT NULL"), ["2"]);
      t.strictSame(await shop.rows("SELECT sale, purged_at FROM line"), ["1 -"]);
    });

    for (const [how, transactions] of Object.entries(RETURNS))
      await t.test(
        `rows that return ${how} count, and are a problem until a person drops them`,
        async (t) => {
          const { shop, state } = await open(t);
          for (const statements of transactions) await shop.execute(...statements);
          t.match(await state(), [/^6 /, "head office may count 3 rows of sale twice"]);
          await office.requestCheck(shop.site, "sale");
          t.match(await state(), [/^6 /, "twice"], "a check alone settles nothing");
          await office.requestCheck(shop.site, "sale", "drop");
          t.strictSame(await state(), ["3 700", null]);
        },
      );

    await t.test("only the rows that return are marked, however the work is sliced", async (t) => {
      const { shop, state } = await open(t);
      await shop.execute(`${series(250)} INSERT INTO sale SELECT NULL, 1 FROM n`, ...NOTES);
      await shop.settle();
      shop.sliceMs = 0;
      await shop.execute(
        "INSERT INTO sale (id, cents) SELECT id + 1000, cents FROM sale WHERE id > 2 AND id <> 9",
        DROP,
        ADD,
        "DELETE FROM sale WHERE id < 1000",
      );
      t.strictSame(await state(), ["503 1599", "head office may count 250 rows of sale twice"]);
      await office.requestCheck(shop.site, "sale", "drop");
      t.strictSame(await state(), ["253 950", null]);
    });

    await t.test("a draft that its own transaction copies and purges is a problem", async (t) => {
      const { shop, state } = await open(t);
      await shop.execute("INSERT INTO sale VALUES (-1, 5), (4, 5)", "DELETE FROM sale WHERE id = -1");
      t.strictSame(await state(), ["5 710", "head office may count 1 row of sale twice"]);
    });

    await t.test("a till that sells and purges raises no problem", async (t) => {
      const { shop, state } = await open(t);
      const sell = (id: number, cents: number) => [
        `INSERT INTO sale (id, cents) VALUES (${id}, ${cents})`,
        `INSERT INTO line VALUES (${id}, 1, 'tea')`,
      ];
      const purge = (id: number) => `DELETE FROM sale WHERE id <= ${id}`;
      await shop.execute(...sell(4, 100));
      await shop.execute(purge(1));
      await shop.execute(...sell(5, 100));
      await shop.execute(...sell(6, 1), purge(4));
      await shop.execute(purge(5), ADD, "INSERT INTO sale VALUES (7, 2, 1)");
      await shop.execute(...sell(8, 3), ...sell(9, 3), purge(9));
      await shop.execute(...sell(1, 4));
      t.strictSame(await state(), ["10 913", null]);
    });

    await t.test("a NULL tells two sales apart, unless its column was added", async (t) => {
      const { shop, state } = await open(t);
      await shop.execute("UPDATE sale SET cents = NULL WHERE id = 1", "DELETE FROM sale");
      await shop.execute("INSERT INTO sale VALUES (1, 5)");
      t.strictSame(await state(), ["4 605", null]);
    });

    await t.test("a person may keep the marked rows", async (t) => {
      const { shop, state } = await open(t);
      await shop.execute("DELETE FROM sale");
      await shop.execute("INSERT INTO sale VALUES (1, 100), (2, 5)");
      t.strictSame(await state(), ["5 805", "head office may count 1 row of sale twice"]);
      await office.requestCheck(shop.site, "sale", "keep");
      t.strictSame(await state(), ["5 805", null]);
      await office.requestCheck(shop.site, "sale", "drop");
      t.strictSame(await state(), ["5 805", null], "a settled row is no longer marked");
    });

    await t.test(
      "a new sale with a purged one's key is no problem, even if their lines are alike",
      async (t) => {
        const { shop, state } = await open(t);
        const tea = "INSERT INTO line VALUES (1, 1, 'tea')";
        await shop.execute(tea, "DELETE FROM sale");
        await shop.execute("INSERT INTO sale VALUES (1, 1)", tea);
        t.strictSame(await state(), ["4 701", null]);
        await shop.execute("DELETE FROM sale");
        await shop.execute("INSERT INTO sale VALUES (1, 2)");
        await shop.settle();
        await shop.execute(tea);
        t.strictSame(await state(), ["5 703", null]);
      },
    );

    await t.test(
      "a row whose new key is undone by one restore and redone by another is a problem",
      async (t) => {
        const { shop, state } = await open(t);
        const restore = await shop.backUp();
        await shop.execute("UPDATE sale SET id = 9 WHERE id = 1");
        const restoreLater = await shop.backUp();
        await restore();
        t.strictSame(await state(), ["3 700", null]);
        await restoreLater();
        t.strictSame(await state(), ["4 800", "head office may count 1 row of sale twice"]);
        await office.requestCheck(shop.site, "sale", "drop");
        t.strictSame(await state(), ["3 700", null]);
      },
    );

    await t.test("so are the rows of a backup whose key has a column that was dropped since", async (t) => {
      const { shop, state } = await open(t, []);
      const rebuild = (columns: string, values: string) =>
        shop.execute(COPY, "DROP TABLE sale", `CREATE TABLE sale (${columns})`, ...refill(values));
      await shop.execute("DROP TABLE line");
      await rebuild("id INT, till INT, cents INT, PRIMARY KEY (id, till)", "id, 1, cents");
      await shop.settle();
      const restore = await shop.backUp();
      await rebuild("id INTEGER PRIMARY KEY, cents INT", "id, cents");
      await shop.settle();
      await restore();
      t.strictSame(await state(), ["6 1400", "head office may count 3 rows of sale twice"]);
    });

    await t.test("so is a row that is purged before the snapshot under its new key", async (t) => {
      const { shop, state } = await open(t);
      await shop.execute(
        "DROP TABLE line",
        COPY,
        "DROP TABLE sale",
        "CREATE TABLE sale (id INT, cents INT, PRIMARY KEY (id, cents))",
        ...refill("*"),
      );
      await shop.execute("DELETE FROM sale WHERE id = 1");
      t.strictSame(await state(), ["2 600", "head office cannot tell some rows of sale apart"]);
    });

    await t.test(
      "so is a deleted parent that a restore brings back, if its key has been reused",
      async (t) => {
        const { shop, state } = await open(t, ["line"]);
        const restore = await shop.backUp();
        await shop.execute("DELETE FROM sale");
        await shop.execute(
          "INSERT INTO sale VALUES (1, 1)",
          "INSERT INTO line VALUES (1, 1, 'tea')",
          "DELETE FROM sale",
        );
        await restore();
        t.match(await state(), ["3 700", "joins to sale may be wrong"]);
      },
    );

    await t.test("so is a dump that brings back rows which a restore has taken", async (t) => {
      const { shop, state } = await open(t);
      await shop.execute("DELETE FROM sale WHERE id = 3");
      const restore = await shop.backUp();
      await shop.execute("INSERT INTO sale VALUES (4, 800)");
      await restore();
      await shop.execute("DROP TABLE sale");
      t.strictSame(await state(), ["4 1500", null]);
      await shop.execute(SALE, "INSERT INTO sale VALUES (1, 100), (2, 200), (4, 800)");
      t.strictSame(await state(), ["5 2300", "head office may count 1 row of sale twice"]);
    });

    await t.test("so are the same rows at a site that has started again without its data", async (t) => {
      const { shop } = await open(t);
      await shop.settle();
      const blank = await WiredSite.open(t, office, `${shop.site} on blank boxes`, ["sale"]);
      Object.assign(blank, { site: shop.site, header: shop.header });
      await blank.execute(SALE);
      await blank.settle();
      await blank.execute("INSERT INTO sale VALUES (1, 100), (2, 7)");
      await blank.settle();
      t.strictSame(await shop.rows(`SELECT sum(cents) FROM sale WHERE site = '${shop.site}'`), ["807"]);
      t.match(blank.problem, "head office may count 1 row of sale twice");
    });

    await t.test("so are purged children of a key that begins to show literals", async (t) => {
      const shop = await WiredSite.open(t, office, `${++sites}`, ["tag", "use"]);
      shop.header = { keepPurged: ["use"] };
      await shop.execute(
        "CREATE TABLE tag (id PRIMARY KEY)",
        "CREATE TABLE use (id INTEGER PRIMARY KEY, tag REFERENCES tag)",
        "INSERT INTO tag VALUES ('1')",
        "INSERT INTO use VALUES (1, '1')",
      );
      await shop.execute("DELETE FROM use");
      await shop.execute("INSERT INTO tag VALUES (1)");
      await shop.settle();
      t.match(shop.problem, "joins to tag may be wrong");
    });

    await t.test("so are a blob and a text with the same bytes that are not UTF-8", async (t) => {
      const shop = await WiredSite.open(t, office, `${++sites}`, ["twin"]);
      await shop.execute(
        "CREATE TABLE twin (id PRIMARY KEY, n INT)",
        "INSERT INTO twin VALUES (x'ff', 1), (CAST(x'ff' AS TEXT), 2)",
      );
      await shop.settle();
      t.match(shop.problem, "cannot tell some rows of twin apart");
    });
  });
