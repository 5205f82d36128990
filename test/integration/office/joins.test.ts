import { setTimeout as delay } from "node:timers/promises";
import { type Test, t } from "tap";
import { systemClock } from "../../../agent/platform/clock.ts";
import { OfficeStore } from "../../../agent/server/database/office-store.ts";
import { series } from "../../harness/fleet/company.ts";
import { openDatabases, WiredSite } from "./wired-site.ts";

const INVOICE = "CREATE TABLE invoice (invoiceid INTEGER PRIMARY KEY, total INTEGER)";
const LINE =
  "invoiceline (id INTEGER PRIMARY KEY, invoiceid INTEGER REFERENCES invoice ON DELETE CASCADE ON UPDATE CASCADE, price INTEGER)";
const BOTH = ["invoice", "invoiceline"];
const JOINED = "FROM invoice JOIN invoiceline USING (site, invoiceid)";

/** Makes `count` invoices with one line each. */
function sell(shop: WiredSite, count: number, price: number): Promise<void> {
  return shop.execute(
    `${series(count)} INSERT INTO invoice (total) SELECT ${price} FROM n`,
    `INSERT INTO invoiceline (invoiceid, price) SELECT invoiceid, total FROM invoice WHERE total = ${price}`,
  );
}

/** Resolves with each pair of an invoice's total and its line's price, and how often the join has it. */
async function pairsOf(shop: WiredSite): Promise<readonly string[]> {
  await shop.settle();
  return shop.rows(
    `SELECT total, price, count(*) ${JOINED} WHERE site = '${shop.site}' GROUP BY 1, 2 ORDER BY 1, 2`,
  );
}

for (const [engine, database] of Object.entries(await openDatabases(t)))
  await t.test(engine, async (t) => {
    const office = new OfficeStore(database, "shop", systemClock);
    let sites = 0;
    const open = async (t: Test, schema: readonly string[], tables = BOTH, keepPurged = tables) => {
      const shop = await WiredSite.open(t, office, `${++sites}`, tables);
      shop.header = { keepPurged };
      await shop.execute(...schema);
      await shop.settle();
      return shop;
    };
    const usual = [INVOICE, `CREATE TABLE ${LINE}`];

    await t.test(
      "a join counts each sale once after a restore, and after the restore is taken back",
      async (t) => {
        const shop = await open(t, usual, BOTH, []);
        const restore = await shop.backUp();
        await sell(shop, 50, 100);
        const restoreLater = await shop.backUp();
        await restore();
        await sell(shop, 20, 1);
        t.strictSame(await pairsOf(shop), ["1 1 20", "100 100 50"]);
        t.strictSame(await shop.rows(`SELECT sum(total), sum(price) ${JOINED}`), ["5020 5020"]);
        const shown = () =>
          shop.rows("SELECT total, count(*), count(_odd) FROM invoice WHERE invoiceid < 0 GROUP BY total");
        t.strictSame(await shown(), ["100 20 20"], "only a key that was used again has a substitute");
        await restoreLater();
        t.strictSame(await pairsOf(shop), ["1 1 20", "100 100 50"]);
        t.strictSame(await shown(), ["1 20 20"]);
        t.equal(shop.problem, null);
      },
    );

    await t.test("kept lines of a deleted invoice do not join the next one with its key", async (t) => {
      const shop = await open(t, usual, BOTH, ["invoiceline"]);
      await sell(shop, 2, 100);
      await shop.execute("DELETE FROM invoice");
      await sell(shop, 1, 1);
      t.strictSame(await pairsOf(shop), ["1 1 1"]);
    });

    await t.test(
      "lines that cannot follow their invoice, because a row is refused, are a problem",
      async (t) => {
        const shop = await open(t, usual);
        await sell(shop, 1, 100);
        await shop.execute("DELETE FROM invoice");
        await shop.settle();
        await shop.rows(`CREATE UNIQUE INDEX once ON invoiceline (price) WHERE site = '${shop.site}'`);
        shop.sliceMs = 60_000;
        await shop.execute("INSERT INTO invoice VALUES (1, 1)", "INSERT INTO invoiceline VALUES (5, 1, 100)");
        await shop.settle();
        await shop.execute("DELETE FROM invoiceline");
        await shop.rows("DROP INDEX once");
        await shop.execute("ALTER TABLE invoiceline RENAME price TO cents");
        await shop.settle();
        t.match(await shop.problemOf("invoiceline"), "has refused a row", "no snapshot has the purged line");
        t.match(await shop.problemOf("invoice"), "joins to invoice may be wrong");
      },
    );

    await t.test("a purged line follows its invoice to a new key", async (t) => {
      const shop = await open(t, usual);
      await sell(shop, 1, 100);
      await shop.execute(
        "DELETE FROM invoiceline",
        "UPDATE invoice SET invoiceid = -7",
        "INSERT INTO invoice VALUES (1, 5)",
      );
      t.strictSame(await pairsOf(shop), ["100 100 1"]);
    });

    await t.test("without a declared foreign key, a join still has no row twice", async (t) => {
      const shop = await open(t, [INVOICE, `CREATE TABLE ${LINE.replace(/ REF.*CASCADE/, "")}`]);
      await sell(shop, 2, 100);
      await shop.execute("DELETE FROM invoiceline", "DELETE FROM invoice");
      await sell(shop, 1, 1);
      t.strictSame(await pairsOf(shop), ["1 1 1", "1 100 1", "100 100 1"]);
      t.match(shop.problem, "joins to invoice may be wrong", "the column's name suggests a foreign key");
      await shop.execute("DROP TABLE invoiceline", `CREATE TABLE ${LINE}`);
      await shop.settle();
      await shop.execute("INSERT INTO invoice VALUES (2, 7)");
      t.strictSame(
        await pairsOf(shop),
        ["1 1 1", "1 100 1", "100 100 1"],
        "a new foreign key covers the purged rows",
      );
    });

    await t.test(
      "many children follow over several slices, and a theft's substitutes are undone",
      async (t) => {
        const shop = await open(t, usual);
        await shop.execute(
          "INSERT INTO invoice VALUES (1, 100)",
          `${series(700)} INSERT INTO invoiceline SELECT i, 1, 100 FROM n`,
          "DELETE FROM invoice",
        );
        shop.sliceMs = 60_000;
        await shop.settle();
        await delay(2);
        const theft = { sinceMs: Date.now(), staying: [], tokenRevision: null };
        shop.sliceMs = 0;
        await sell(shop, 1, 1);
        t.strictSame(await pairsOf(shop), ["1 1 1", "100 100 700"]);
        shop.keys = { keyId: "second", replaced: [{ keyId: "first", theft }] };
        while (!(await office.replaceKey(shop.site, shop.keys, 0)));
        t.strictSame(
          await shop.rows(`SELECT invoiceid, count(*) ${JOINED} WHERE site = '${shop.site}' GROUP BY 1`),
          ["1 700"],
        );
        t.strictSame(
          await pairsOf(shop),
          ["1 1 1", "100 100 700"],
          "the real sale comes again in a snapshot",
        );
      },
    );

    await t.test(
      "a key that is reused before a snapshot has shown its lines as purged is a problem",
      async (t) => {
        const shop = await open(t, usual);
        await sell(shop, 1, 100);
        await shop.execute(
          "DROP TABLE invoiceline",
          `CREATE TABLE ${LINE}`,
          "DELETE FROM invoice",
          "INSERT INTO invoice VALUES (1, 7)",
        );
        await shop.answer("invoice", "keep");
        t.match(shop.problem, "joins to invoiceline may be wrong");
      },
    );

    await t.test(
      "a line of an invoice that a rebuild has added stays with it through a second migration",
      async (t) => {
        const shop = await open(t, usual);
        await sell(shop, 1, 100);
        await shop.execute("DELETE FROM invoice");
        await shop.execute("DROP TABLE invoice", INVOICE, "INSERT INTO invoice VALUES (1, 7)");
        await shop.execute("INSERT INTO invoiceline VALUES (2, 1, 7)", "DELETE FROM invoiceline");
        await shop.execute("ALTER TABLE invoice RENAME total TO amount");
        t.strictSame(await pairsOf(shop), ["7 7 1", "100 100 1"]);
      },
    );

    await t.test("a table may refer to itself by a text", async (t) => {
      const shop = await open(
        t,
        ["CREATE TABLE bill (name TEXT PRIMARY KEY, refunds TEXT REFERENCES bill, cents INT)"],
        ["bill"],
      );
      const add = (cents: number) => `INSERT INTO bill VALUES ('a', NULL, ${cents}), ('b', 'a', -${cents})`;
      await shop.execute(add(1), "DELETE FROM bill", add(2));
      const restore = await shop.backUp();
      await shop.execute("DELETE FROM bill", add(3));
      await restore();
      await shop.settle();
      t.strictSame(
        await shop.rows(`SELECT substr(a.name, 1, 2), a.cents, b.cents FROM bill AS a
          JOIN bill AS b ON b.site = a.site AND b.refunds = a.name ORDER BY 2`),
        ["a~ 1 -1", "a 2 -2", "a~ 3 -3"],
      );
    });

    await t.test("lines follow their invoice while the site lacks their foreign key", async (t) => {
      const shop = await open(t, [
        INVOICE,
        "CREATE TABLE invoiceline (id INTEGER PRIMARY KEY, price INTEGER)",
      ]);
      const migration = "ALTER TABLE invoiceline ADD invoiceid INTEGER REFERENCES invoice";
      const restore = await shop.backUp();
      await shop.execute(migration);
      await sell(shop, 1, 100);
      await shop.settle();
      await restore();
      await shop.execute("INSERT INTO invoice VALUES (1, 1)");
      await shop.settle();
      await shop.execute(migration, "INSERT INTO invoiceline VALUES (1, 1, 1)");
      t.strictSame(await pairsOf(shop), ["1 1 1", "100 100 1"]);
    });

    await t.test("a key that two rows show is a problem, also if no foreign key refers to it", async (t) => {
      for (const [table, key] of Object.entries({ stock: "TEXT REFERENCES product", takings: "DATE" })) {
        const schema = [
          "CREATE TABLE product AS SELECT '2027-01-04' AS id",
          "CREATE UNIQUE INDEX product_id ON product (id)",
          `CREATE TABLE ${table} (id ${key.replace("product", "product (id)")} PRIMARY KEY)`,
        ];
        const shop = await open(t, schema, [table]);
        const add = `INSERT INTO ${table} SELECT id FROM product`;
        await shop.execute(add, `DELETE FROM ${table}`);
        await shop.execute(add);
        await shop.answer(table, "keep");
        t.match(shop.problem, `joins to ${table} may be wrong`);
      }
    });

    await t.test("a reused key that has no substitute is a problem of the site", async (t) => {
      for (const [parent, columns] of Object.entries({
        shift: "day DATE PRIMARY KEY",
        book: "id INTEGER PRIMARY KEY, day DATE UNIQUE",
      })) {
        const schema = [
          `CREATE TABLE ${parent} (${columns})`,
          `CREATE TABLE tip (id INTEGER PRIMARY KEY, day DATE REFERENCES ${parent} (day))`,
        ];
        const shop = await open(t, schema, [parent, "tip"]);
        const add = (day: number) => `INSERT INTO ${parent} (day) VALUES ('2027-01-0${day}')`;
        await shop.execute(add(1), add(2), `DELETE FROM ${parent} WHERE day = '2027-01-01'`, add(3));
        await shop.settle();
        t.equal(shop.problem, null);
        await shop.execute(add(1));
        await shop.answer(parent, "keep");
        t.match(shop.problem, `joins to ${parent} may be wrong`);
        await office.requestCheck(shop.site, parent);
        await shop.settle();
        t.equal(shop.problem, null);
      }
    });
  });
