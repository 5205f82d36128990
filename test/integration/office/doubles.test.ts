import { type Test, t } from "tap";
import { systemClock } from "../../../agent/platform/clock.ts";
import type { Database, Transaction } from "../../../agent/server/database/database.ts";
import { OfficeStore } from "../../../agent/server/database/office-store.ts";
import type { Answer } from "../../../agent/server/database/rows/doubles.ts";
import { series } from "../../harness/fleet/company.ts";
import { openDatabases, WiredSite } from "./wired-site.ts";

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
  "under other keys and with other values in a rebuild": [
    ["UPDATE sale SET cents = 0", COPY, "DROP TABLE sale", SALE, ...refill("id + 10, 100 << id - 1")],
  ],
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

/** Three generations of tables. A child's key contains its parent's in the first family, but not in the others. */
const FAMILIES = {
  "nested keys": {
    tables: ["bill", "item", "rebate"],
    create: (action: string) => [
      "CREATE TABLE bill (id INTEGER PRIMARY KEY, cents INT)",
      `CREATE TABLE item (bill INT REFERENCES bill ${action}, n INT, cents INT, PRIMARY KEY (bill, n))`,
      `CREATE TABLE rebate (bill INT, n INT, cents INT, PRIMARY KEY (bill, n), FOREIGN KEY (bill, n) REFERENCES item ${action})`,
    ],
    rows: ["i, i", "i, 1, 5", "i, 1, 2"],
  },
  "keys of their own": {
    tables: ["tab", "dish", "extra"],
    create: (action: string) => [
      "CREATE TABLE tab (id INTEGER PRIMARY KEY, cents INT)",
      `CREATE TABLE dish (id INTEGER PRIMARY KEY, tab INT REFERENCES tab ${action}, cents INT)`,
      `CREATE TABLE extra (id INTEGER PRIMARY KEY, dish INT REFERENCES dish ${action}, cents INT)`,
    ],
    rows: ["i, i", "i, i, 5", "i, i, 2"],
  },
  "keys of bytes and of text in another case": {
    tables: ["cart", "good", "perk"],
    create: (action: string) => [
      "CREATE TABLE cart (id TEXT COLLATE NOCASE PRIMARY KEY, cents INT)",
      `CREATE TABLE good (id BINARY(16) PRIMARY KEY, cart TEXT REFERENCES cart ${action}, cents INT)`,
      `CREATE TABLE perk (id INTEGER PRIMARY KEY, good BINARY(16) REFERENCES good ${action}, cents INT)`,
    ],
    rows: ["'a' || i, i", "unhex(printf('ff%04x', i)), 'A' || i, 5", "i, unhex(printf('ff%04x', i)), 2"],
  },
} as const;
type Family = (typeof FAMILIES)[keyof typeof FAMILIES];
const CASCADE = "ON DELETE CASCADE";

/** Inserts the parents with the numbers `first` to `last`, and one child and one grandchild for each. `shift` is added to all keys. */
function insertFamily({ tables, rows }: Family, first: number, last: number, shift = 0): string[] {
  const numbers = `WITH RECURSIVE n(i) AS (SELECT ${first + shift} UNION ALL SELECT i + 1 FROM n WHERE i < ${last + shift})`;
  const [parent, ...others] = rows;
  // A parent's cents are its number, whatever its key.
  const values = [`${parent} - ${shift}`, ...others];
  return tables.map((table, nth) => `${numbers} INSERT INTO ${table} SELECT ${values[nth]} FROM n`);
}

/** Each way purges the rows that are there, and inserts the `copies`, in one transaction. */
const RENUMBERINGS: Record<string, (tables: readonly string[], copies: string[]) => string[]> = {
  "copied, then deleted": (tables, copies) => [
    ...tables.map((table) => `CREATE TABLE old_${table} AS SELECT rowid AS id FROM ${table}`),
    ...copies,
    ...tables.toReversed().map((table) => `DELETE FROM ${table} WHERE rowid IN old_${table}`),
  ],
  "deleted, then copied": (tables, copies) => [
    ...tables.toReversed().map((table) => `DELETE FROM ${table}`),
    ...copies,
  ],
  "copied, then deleted by a cascade": ([parent], copies) => [
    `CREATE TABLE old AS SELECT id FROM ${parent}`,
    ...copies,
    `DELETE FROM ${parent} WHERE id IN old`,
  ],
  "deleted by a cascade, then copied": ([parent], copies) => [`DELETE FROM ${parent}`, ...copies],
};

/** Each statement costs PostgreSQL a round trip. */
function countStatements(database: Database): Database & { readonly statements: number } {
  let statements = 0;
  const counting = (transaction: Transaction): Transaction => ({
    ...transaction,
    query(sql) {
      statements += 1;
      return transaction.query(sql);
    },
    queryEach(sql, types, rows) {
      if (rows.length > 0) statements += 1;
      return transaction.queryEach(sql, types, rows);
    },
  });
  return {
    name: database.name,
    transaction: (act) => database.transaction((transaction) => act(counting(transaction))),
    get statements() {
      return statements;
    },
  };
}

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

    await t.test("a row that an UPDATE OR REPLACE removes is deleted, not purged", async (t) => {
      const { shop, state } = await open(t);
      await shop.execute("UPDATE OR REPLACE sale SET id = 1 WHERE id = 2");
      t.strictSame(await state(), ["2 600", null]);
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

    /** `state` resolves with head office's count and sum for each table, and with the number of rows that its problem names. */
    const openFamily = async (t: Test, tables: readonly string[], create: readonly string[]) => {
      const shop = await WiredSite.open(t, office, `${++sites}`, tables);
      shop.header = { keepPurged: tables };
      shop.sliceMs = 60_000;
      await shop.execute(...create);
      await shop.settle();
      const state = async () => {
        await shop.settle();
        return Array.fromAsync(tables, async (table) => {
          const [total] = await shop.rows(
            `SELECT count(*), sum(cents) FROM ${table} WHERE site = '${shop.site}'`,
          );
          const problem = await shop.problemOf(table);
          return problem ? `${total}, ${problem.replace(/^.* count (\d+) rows? .*/, "$1 marked")}` : total;
        });
      };
      const answer = async (answer: Answer) => {
        for (const table of tables) await office.requestCheck(shop.site, table, answer);
      };
      return { shop, state, answer };
    };

    for (const [keys, family] of Object.entries(FAMILIES)) {
      const { tables, create } = family;
      for (const [how, renumber] of Object.entries(RENUMBERINGS))
        await t.test(`children with ${keys} are marked with their parents: ${how}`, async (t) => {
          const { shop, state, answer } = await openFamily(
            t,
            tables,
            create(how.includes("cascade") ? CASCADE : ""),
          );
          await shop.execute(...insertFamily(family, 1, 3));
          // The first parent is purged for good, although its child resembles the others.
          await shop.execute(...renumber(tables, insertFamily(family, 2, 3, 10)));
          t.strictSame(await state(), ["5 11, 2 marked", "5 25, 2 marked", "5 10, 2 marked"]);
          await answer("drop");
          t.strictSame(await state(), ["3 6", "3 15", "3 6"]);
        });

      await t.test(`so are those with ${keys} in a transaction that spans batches and slices`, async (t) => {
        const { shop, state, answer } = await openFamily(t, tables, create(CASCADE));
        await shop.execute(...insertFamily(family, 1, 210));
        await shop.settle();
        shop.sliceMs = 0;
        shop.batchMessagesMax = 100;
        await shop.execute(
          ...insertFamily(family, 3, 210, 1000),
          `DELETE FROM ${tables[0]} WHERE rowid <= 210`,
        );
        t.strictSame(await state(), ["418 44307, 208 marked", "418 2090, 208 marked", "418 836, 208 marked"]);
        await answer("drop");
        t.strictSame(await state(), ["210 22155", "210 1050", "210 420"]);
      });

      await t.test(`so are those with ${keys} if a rebuild renumbers their parents`, async (t) => {
        const { shop, state, answer } = await openFamily(t, tables, create(CASCADE));
        await shop.execute(...insertFamily(family, 1, 3));
        await shop.execute(
          `DROP TABLE ${tables[0]}`,
          ...create(CASCADE).slice(0, 1),
          ...insertFamily(family, 1, 3, 10),
        );
        t.strictSame(await state(), ["6 12, 3 marked", "6 30, 3 marked", "6 12, 3 marked"]);
        await answer("drop");
        t.strictSame(await state(), ["3 6", "3 15", "3 6"]);
      });

      await t.test(
        `a till raises no problem for children with ${keys}, also beside marked rows`,
        async (t) => {
          const { shop, state, answer } = await openFamily(t, tables, create(CASCADE));
          const purge = (cents: number) => `DELETE FROM ${tables[0]} WHERE cents = ${cents}`;
          await shop.execute(...insertFamily(family, 1, 3));
          await shop.execute(...insertFamily(family, 4, 4), purge(1));
          t.strictSame(await state(), ["4 10", "4 20", "4 8"]);
          await shop.execute(purge(2), ...insertFamily(family, 2, 2, 10));
          await shop.settle();
          await shop.execute(...insertFamily(family, 5, 5), purge(3));
          t.strictSame(await state(), ["6 17, 1 marked", "6 30, 1 marked", "6 12, 1 marked"]);
          await answer("keep");
          t.strictSame(await state(), ["6 17", "6 30", "6 12"]);
        },
      );
    }

    const tabs = FAMILIES["keys of their own"];

    await t.test("a child that was purged before its parent's transaction is not marked", async (t) => {
      const { shop, state } = await openFamily(t, tabs.tables, tabs.create(CASCADE));
      await shop.execute(...insertFamily(tabs, 1, 2));
      await shop.execute("DELETE FROM tab WHERE id = 1", ...insertFamily(tabs, 1, 1, 10));
      await shop.execute("DELETE FROM dish WHERE id = 2");
      await shop.execute("DELETE FROM tab WHERE id = 2", "INSERT INTO tab VALUES (12, 2)");
      t.strictSame(await state(), ["4 6, 2 marked", "3 15, 1 marked", "3 6, 1 marked"]);
    });

    await t.test("children are marked if the new keys overlap the old ones", async (t) => {
      const { shop, state, answer } = await openFamily(t, tabs.tables, tabs.create(CASCADE));
      await shop.execute(...insertFamily(tabs, 1, 3));
      await shop.execute("DELETE FROM tab", ...insertFamily(tabs, 1, 3, 1));
      await shop.settle();
      await answer("drop");
      t.strictSame(await state(), ["3 6", "3 15", "3 6"]);
    });

    await t.test("children stay marked if their parent is dropped, and its key is reused", async (t) => {
      const { shop, state } = await openFamily(t, tabs.tables, tabs.create(CASCADE));
      await shop.execute(...insertFamily(tabs, 1, 1));
      await shop.execute("DELETE FROM tab", ...insertFamily(tabs, 1, 1, 10));
      await shop.answer("tab", "drop");
      await shop.execute("INSERT INTO tab VALUES (1, 7)");
      t.strictSame(await state(), ["2 8", "2 10, 1 marked", "2 4, 1 marked"]);
    });

    await t.test("children in their parent's own table are marked, at any depth", async (t) => {
      const create = "CREATE TABLE refund (id INTEGER PRIMARY KEY, origin INT REFERENCES refund, cents INT)";
      const { shop, state, answer } = await openFamily(t, ["refund"], [create]);
      await shop.execute("INSERT INTO refund VALUES (4, NULL, 1), (3, 4, 2), (2, 3, 4), (1, 2, 8)");
      await shop.execute(
        "INSERT INTO refund SELECT id + 10, origin + 10, cents FROM refund",
        "DELETE FROM refund WHERE id < 10",
      );
      t.strictSame(await state(), ["8 30, 4 marked"]);
      await answer("drop");
      t.strictSame(await state(), ["4 15"]);
    });

    await t.test("so are rows that have nothing but a key and a parent that is not kept", async (t) => {
      const create = "CREATE TABLE visit (id INTEGER PRIMARY KEY, cents INT REFERENCES fee)";
      const { shop, state } = await openFamily(
        t,
        ["visit"],
        ["CREATE TABLE fee (id INTEGER PRIMARY KEY)", create],
      );
      await shop.capture(["visit", "fee"]);
      await shop.settle();
      await shop.execute("INSERT INTO fee VALUES (5)", "INSERT INTO visit VALUES (1, 5)");
      await shop.execute("DELETE FROM visit", "INSERT INTO visit VALUES (11, 5)");
      t.strictSame(await state(), ["2 10, 1 marked"]);
    });

    await t.test("so are rows that refer to each other in a circle", async (t) => {
      const create = `CREATE TABLE seat (tour INT, n INT, next INT, cents INT,
        PRIMARY KEY (tour, n), FOREIGN KEY (tour, next) REFERENCES seat)`;
      const { shop, state } = await openFamily(t, ["seat"], [create]);
      await shop.execute("INSERT INTO seat VALUES (1, 1, 2, 1), (1, 2, 1, 2)");
      await shop.execute("DELETE FROM seat", "INSERT INTO seat VALUES (2, 1, 2, 1), (2, 2, 1, 4)");
      t.strictSame(await state(), ["4 8, 2 marked"]);
    });

    await t.test("children are marked if a person drops their parents between two slices", async (t) => {
      const { shop, state } = await openFamily(t, tabs.tables, tabs.create(CASCADE));
      await shop.execute(...insertFamily(tabs, 1, 2));
      await shop.settle();
      shop.sliceMs = 0;
      shop.office = new (class extends OfficeStore {
        override async store(...args: Parameters<OfficeStore["store"]>) {
          if (await shop.problemOf("tab")) await office.requestCheck(shop.site, "tab", "drop");
          return super.store(...args);
        }
      })(database, "shop", systemClock);
      await shop.execute("DELETE FROM tab", ...insertFamily(tabs, 1, 2, 10));
      await shop.settle();
      t.strictSame(await state(), ["2 3", "4 20, 2 marked", "4 8, 2 marked"]);
    });

    await t.test("a NULL tells two sales apart, unless its column was added", async (t) => {
      const { shop, state } = await open(t);
      await shop.execute("UPDATE sale SET cents = NULL WHERE id = 1", "DELETE FROM sale");
      await shop.execute("INSERT INTO sale VALUES (1, 5)");
      t.strictSame(await state(), ["4 605", null]);
    });

    await t.test("a sale is not taken for one that another till purges at the same time", async (t) => {
      const { shop, state } = await open(t);
      await shop.upgrade();
      await shop.executeAtOnce(["DELETE FROM sale WHERE id = 2"], ["INSERT INTO sale VALUES (4, 200)"]);
      t.strictSame(await state(), ["4 900", null]);
      await shop.executeAtOnce(["DELETE FROM sale"], ["INSERT INTO sale VALUES (1, 100)"]);
      t.strictSame(await state(), ["5 1000", "head office may count 1 row of sale twice"]);
    });

    await t.test("a rebuild marks only the rows that it has copied", async (t) => {
      const { shop, state } = await open(t);
      await shop.execute(`${series(450)} INSERT INTO sale SELECT NULL, i % 2 FROM n`);
      await shop.settle();
      shop.sliceMs = 0;
      await shop.execute(`${COPY} WHERE id > 9`, "DROP TABLE sale", SALE, ...refill("id + 1000, cents"));
      t.strictSame(await state(), ["897 1147", "head office may count 444 rows of sale twice"]);
      await office.requestCheck(shop.site, "sale", "drop");
      t.strictSame(await state(), ["453 925", null]);
    });

    for (const [how, emptying] of Object.entries({ rebuild: [COPY, "DROP TABLE sale", SALE], refill: EMPTY }))
      await t.test(`a ${how} that renumbers rows takes fewer statements than rows`, async (t) => {
        const { shop, state } = await open(t);
        await shop.execute(`${series(597)} INSERT INTO sale SELECT NULL, -i FROM n`);
        await shop.settle();
        const counted = countStatements(database);
        shop.office = new OfficeStore(counted, "shop", systemClock);
        await shop.execute(...emptying, ...refill("id + 1000, cents"));
        t.equal((await state())[1], "head office may count 600 rows of sale twice");
        t.ok(counted.statements < 600, `${counted.statements} statements`);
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
      const lost = ["2 600", "head office cannot tell some rows of sale apart"];
      t.strictSame(await state(), lost);
      await shop.execute(ADD, "ALTER TABLE sale RENAME x TO y");
      t.strictSame(await state(), lost, "no snapshot brings the row back");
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
