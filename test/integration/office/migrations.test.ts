import { type Test, t } from "tap";
import { systemClock } from "../../../agent/platform/clock.ts";
import { OfficeStore } from "../../../agent/server/database/office-store.ts";
import { openDatabases, WiredSite } from "./wired-site.ts";

/** Returns the statements with which Drizzle and Prisma change a table. */
function rebuild(table: string, columns: string): readonly string[] {
  return [
    `CREATE TABLE next (id INTEGER PRIMARY KEY, ${columns})`,
    `INSERT INTO next SELECT * FROM ${table}`,
    `DROP TABLE ${table}`,
    `ALTER TABLE next RENAME TO ${table}`,
  ];
}

/** Runs the statements, and waits until head office has their changes. */
async function run(shop: WiredSite, ...statements: readonly string[]): Promise<void> {
  await shop.execute(...statements);
  await shop.settle();
}

/** Sets `send.columns`. */
async function declare(shop: WiredSite, columns: Record<string, string>): Promise<void> {
  shop.header = { ...shop.header, columns: new Map(Object.entries(columns)) };
  await shop.settle();
}

for (const [engine, database] of Object.entries(await openDatabases(t)))
  await t.test(engine, async (t) => {
    const office = new OfficeStore(database, "shop", systemClock);
    let sites = 0;
    /** Opens a site with a purged row (100, 10) and a current one (200, 20). */
    const open = async (t: Test, table: string, columns = "total INT, tip INT") => {
      const shop = await WiredSite.open(t, office, `${++sites}`, [table]);
      shop.header = { keepPurged: [table] };
      await run(
        shop,
        `CREATE TABLE ${table} (id INTEGER PRIMARY KEY, ${columns})`,
        `INSERT INTO ${table} VALUES (1, 100, 10), (2, 200, 20)`,
        `DELETE FROM ${table} WHERE id = 1`,
      );
      return shop;
    };

    await t.test("a column that a pilot site renames keeps its name at head office", async (t) => {
      const pilot = await open(t, "sale");
      const other = await open(t, "sale");
      const restore = await pilot.backUp();
      await run(pilot, "ALTER TABLE sale RENAME COLUMN total TO amount", "INSERT INTO sale VALUES (3, 1, 0)");
      const restoreRenamed = await pilot.backUp();
      await run(other, "INSERT INTO sale VALUES (3, 2, 0)");
      t.strictSame(await pilot.rows("SELECT sum(total) FROM sale"), ["603"]);
      await run(pilot, "ALTER TABLE sale ADD total INT DEFAULT 7");
      t.strictSame(
        await pilot.rows("SELECT sum(total), sum(total_2) FROM sale"),
        ["603 14"],
        "the old name is free",
      );
      for (const [each, total] of [
        [restore, "607"],
        [restoreRenamed, "611"],
      ] as const) {
        await each();
        await run(pilot, "INSERT INTO sale VALUES (9, 4, 0)");
        t.strictSame([await pilot.rows("SELECT sum(total) FROM sale"), pilot.problem], [[total], null]);
      }

      const newer = await open(t, "sale", "amount INT, tip INT");
      t.match(newer.problem, "cannot tell whether sale.amount is a new column or continues total");
      await declare(newer, { "sale.amount": "total" });
      t.strictSame(
        [await newer.rows("SELECT sum(total), count(amount) FROM sale"), newer.problem],
        [["911 0"], null],
      );
    });

    await t.test("swapped names swap no values, even if the messages about that are lost", async (t) => {
      const shop = await open(t, "swapped");
      await shop.execute(
        ...["total TO x", "tip TO total", "x TO tip"].map((each) => `ALTER TABLE swapped RENAME ${each}`),
      );
      shop.lose();
      // A site that has lost messages sends a reset.
      await shop.capture([]);
      await shop.capture(["swapped"]);
      await run(shop, "INSERT INTO swapped (tip, total) VALUES (300, 30)");
      await office.requestCheck(shop.site, "swapped");
      await shop.settle();
      t.strictSame(
        [await shop.rows("SELECT sum(total), sum(tip) FROM swapped"), shop.problem],
        [["600 60"], null],
      );
      t.match(await shop.rows("SELECT event FROM trivet_event ORDER BY id DESC LIMIT 1"), [
        /Verified swapped: 0 rows repaired/,
      ]);
    });

    await t.test("a dropped column keeps its values, also if its name is used again", async (t) => {
      const shop = await open(t, "dropped");
      await run(shop, "ALTER TABLE dropped DROP tip", "UPDATE dropped SET total = 201");
      t.strictSame(
        [await shop.rows("SELECT sum(total), sum(tip) FROM dropped"), shop.problem],
        [["301 30"], null],
      );
      await run(shop, "ALTER TABLE dropped ADD tip INT DEFAULT 5");
      t.match(shop.problem, "dropped.tip_2 is a new column or continues tip");
      await declare(shop, { "dropped.tip_2": "tip_2" });
      t.strictSame(
        [await shop.rows("SELECT sum(tip), sum(tip_2) FROM dropped"), shop.problem],
        [["30 5"], null],
      );
    });

    await t.test("a rebuild that may be a rename is a question until a person answers it", async (t) => {
      const shop = await open(t, "rebuilt");
      await run(shop, ...rebuild("rebuilt", "amount INT, tip INT"), "INSERT INTO rebuilt VALUES (3, 1, 0)");
      await run(
        shop,
        "DELETE FROM rebuilt WHERE id = 3",
        ...rebuild("rebuilt", "amount INT NOT NULL, tip INT"),
      );
      t.match(shop.problem, "rebuilt.amount is a new column or continues total");
      const sums = () => shop.rows("SELECT sum(total), sum(amount) FROM rebuilt");
      t.strictSame(await sums(), ["300 201"]);
      await declare(shop, { "rebuilt.amount": "total" });
      t.strictSame([await sums(), shop.problem], [["301 -"], null]);
    });

    await t.test("an answer merges no columns that the site has side by side", async (t) => {
      const shop = await open(t, "copied");
      await declare(shop, { "copied.exact": "total" });
      await run(shop, "ALTER TABLE copied ADD exact INT", "UPDATE copied SET exact = total + 1");
      const sums = () => shop.rows("SELECT sum(total), sum(exact) FROM copied");
      t.strictSame(await sums(), ["300 201"]);
      await run(shop, "ALTER TABLE copied DROP total", "ALTER TABLE copied RENAME exact TO total");
      t.strictSame([await sums(), shop.problem], [["301 -"], null]);
      await declare(shop, {});
      t.match(shop.problem, "copied.exact is a new column or continues total");
    });

    await t.test("a column that is dropped after another was added is a question", async (t) => {
      const shop = await open(t, "stepwise");
      await run(shop, "ALTER TABLE stepwise ADD amount INT", "UPDATE stepwise SET amount = total");
      t.equal(shop.problem, null);
      await run(shop, "ALTER TABLE stepwise DROP total");
      t.match(shop.problem, "stepwise.amount is a new column or continues total");

      const wider = await open(t, "wider");
      await run(
        wider,
        "ALTER TABLE wider ADD amount INT",
        "ALTER TABLE wider ADD note TEXT",
        "ALTER TABLE wider DROP total",
      );
      await declare(wider, { "wider.note": "note" });
      t.match(wider.problem, "wider.amount is a new column or continues total", "for each added column");
    });

    await t.test("so is a new site that has only the newer of two columns", async (t) => {
      await run(await open(t, "both"), "ALTER TABLE both ADD amount INT");
      t.equal((await open(t, "both")).problem, null);
      t.match(
        (await open(t, "both", "tip INT, amount INT")).problem,
        "both.amount is a new column or continues total",
      );
    });

    await t.test("so is a drop at a site that has begun with both columns", async (t) => {
      await open(t, "halfway", "tip INT, total INT");
      const shop = await WiredSite.open(t, office, `${++sites}`, ["halfway"]);
      await run(shop, "CREATE TABLE halfway (id INTEGER PRIMARY KEY, total INT, tip INT, amount INT)");
      await run(shop, "ALTER TABLE halfway DROP total");
      t.match(shop.problem, "halfway.amount is a new column or continues total");
      await declare(shop, { "halfway.amount": "total" });
      t.equal(shop.problem, null);
    });

    await t.test(
      "an answer that is misspelt, or that cannot be applied, leaves the question open",
      async (t) => {
        const shop = await open(t, "misspelt");
        await run(shop, ...rebuild("misspelt", "amount INT, tip INT"));
        await declare(shop, { "misspelt.amount": "totl" });
        t.match(shop.problem, "misspelt.amount is a new column or continues total");
        await declare(shop, { "misspelt.amount": "total" });
        await run(shop, ...rebuild("misspelt", "price INT, tip INT"));
        t.match(
          shop.problem,
          "misspelt.price is a new column or continues total",
          "it names head office's column",
        );

        await run(
          await open(t, "taxed", "total INT, x INT"),
          "ALTER TABLE taxed RENAME total TO net",
          "ALTER TABLE taxed ADD total INT",
        );
        const newer = await WiredSite.open(t, office, `${++sites}`, ["taxed"]);
        await run(newer, "CREATE TABLE taxed (id INTEGER PRIMARY KEY, net INT, x INT, total INT)");
        await declare(newer, { "taxed.net": "total", "taxed.total": "total_2" });
        t.match(newer.problem, "taxed.net is a new column");
      },
    );

    await t.test(
      "a value that fits no type is a problem until the site has corrected or deleted it",
      async (t) => {
        const shop = await open(t, "junk", "total NUMERIC, tip DATETIME");
        const junk = [
          "total = '12,50'",
          ...(engine === "PostgreSQL" ? ["tip = 'soon'", "tip = x'ff00'"] : []),
        ];
        for (const change of junk) {
          await run(shop, "INSERT INTO junk (id) VALUES (3)", `UPDATE junk SET ${change} WHERE id = 3`);
          t.match(shop.problem, "cannot hold", change);
          await run(shop, "DELETE FROM junk WHERE id = 3");
          await office.requestCheck(shop.site, "junk");
          await shop.settle();
          t.equal(shop.problem, null);
        }
      },
    );

    await t.test("joins that head office cannot keep right are a problem", async (t) => {
      const line = "CREATE TABLE child (id INTEGER PRIMARY KEY, ref INT REFERENCES parent (number))";
      for (const [nth, [tables, before, after]] of Object.entries([
        // A unique number is used again by an UPDATE.
        [
          [line],
          ["INSERT INTO parent VALUES (1, 7)", "INSERT INTO child VALUES (1, 7)"],
          ["INSERT INTO parent VALUES (2, NULL)", "UPDATE parent SET number = 7"],
        ],
        // A one-to-one row is made again.
        [
          [
            "CREATE TABLE child (id INTEGER PRIMARY KEY REFERENCES parent)",
            "INSERT INTO parent VALUES (1, 1)",
          ],
          ["INSERT INTO child VALUES (1)"],
          ["INSERT INTO child VALUES (1)"],
        ],
        // A key is used again while it is open whether the foreign key was renamed.
        [
          [line.replace(" (number)", "")],
          ["INSERT INTO parent VALUES (1, 1)", "INSERT INTO child VALUES (1, 1)"],
          [...rebuild("child", "link INT REFERENCES parent"), "INSERT INTO parent VALUES (1, 2)"],
        ],
      ] as const)) {
        const own = (statements: readonly string[]) =>
          statements.map((sql) => sql.replace(/parent|child/g, `$&${nth}`));
        const shop = await WiredSite.open(t, office, `${++sites}`, own(["parent", "child"]));
        await run(
          shop,
          ...own(["CREATE TABLE parent (id INTEGER PRIMARY KEY, number INT UNIQUE)", ...tables]),
        );
        const restore = await shop.backUp();
        await run(shop, ...own(before));
        await restore();
        await shop.settle();
        for (const statements of [after.slice(0, -1), after.slice(-1)])
          if (statements.length > 0) await run(shop, ...own(statements));
        await declare(shop, { "child2.link": "ref" });
        t.match(shop.problem, /joins to \w+ may be wrong/, `case ${nth}`);
      }
    });

    await t.test("a new type whose values do not fit is a problem", async (t) => {
      const shop = await open(t, "typed");
      await run(shop, ...rebuild("typed", "total REAL, tip TEXT"));
      t.equal(shop.problem, null);
      await run(shop, "UPDATE typed SET tip = 'none'");
      t.match(shop.problem, "typed.tip cannot hold");

      const dated = await open(t, "dated");
      await run(
        dated,
        ...rebuild("dated", "total INT, tip DATETIME"),
        "UPDATE dated SET tip = '2027-01-04 10:30:00'",
      );
      t.match(dated.problem, "dated.tip cannot hold");
    });

    await t.test("a table that is renamed keeps its rows", async (t) => {
      const shop = await open(t, "bill");
      await run(shop, "ALTER TABLE bill RENAME TO receipt");
      await shop.capture(["receipt"]);
      await shop.settle();
      t.strictSame(await shop.rows("SELECT sum(total), (SELECT sum(total) FROM receipt) FROM bill"), [
        "300 200",
      ]);
    });
  });
