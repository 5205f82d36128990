import { rm } from "node:fs/promises";
import { join } from "node:path";
import type { Test } from "tap";
import { HranaSession } from "../../harness/clients/hrana-session.ts";
import { Company, type Engine, run, type Shop, series } from "../../harness/fleet/company.ts";
import { needRoot } from "../../harness/programs.ts";

const SALE = "CREATE TABLE sale (id INTEGER PRIMARY KEY, cents INTEGER)";
const TOTAL = "SELECT sum(cents) FROM sale WHERE site = '0421'";
const STATES =
  "SELECT count(*) - count(gone_at), count(gone_at), count(purged_at) FROM sale WHERE site = '0421'";
/** A site shows this only if head office has no other problem with it. */
const LOSS = /degraded.*some messages of the last day never reached head office/s;

/** Tells the stories of docs/head-office.md, one after the other. Resolves with the running company and its sites 0421 and 0007. */
export async function tellStories(t: Test, engine: Engine): Promise<readonly [Company, Shop, Shop]> {
  needRoot();
  const company = await Company.open(t, engine, { sites: ["0421", "0007", "0100"], diskMib: 400 });
  const { office, collector } = company;
  const shop = await company.openSite("0421");
  const other = await company.openSite("0007");
  const step = async (name: string, body: (t: Test) => Promise<void>): Promise<void> => {
    if (t.passing()) await t.test(name, body);
  };
  const until = (sql: string, ...wanted: readonly string[]) => company.untilRows("0421", sql, ...wanted);
  const count = async (op: string): Promise<number> =>
    Number(
      await company.rows(
        `SELECT count(*) FROM trivet_message WHERE site = '0421' AND payload ->> 'op' = '${op}'`,
      ),
    );
  const history = async (): Promise<string> =>
    (await company.view("0421")).events.map(({ event }) => event).join("\n");
  const verify = (table: string) => office.try(`fleet verify 0421 ${table} --collector ${collector.url}`);

  await step("head office has one table for all sites, whose columns may differ", async (t) => {
    await shop.execute(
      SALE,
      "CREATE TABLE stock (sku TEXT PRIMARY KEY, count INT, kg REAL, price DECIMAL(5, 2), photo BLOB)",
    );
    await other.execute(
      "CREATE TABLE Sale (id INTEGER PRIMARY KEY, Cents INTEGER, site TEXT)",
      "INSERT INTO sale VALUES (1, 590, 'bar')",
      "CREATE TABLE stock (sku TEXT PRIMARY KEY)",
      "CREATE TABLE odd (id PRIMARY KEY)",
    );
    await company.untilCurrent("0421", shop);
    await shop.sell(100, 10);
    await shop.execute(
      "INSERT INTO stock VALUES ('tea', 5, 0.1 + 0.2, 2.5, x'00ff'), ('pie', 1, 1, 4, NULL)",
    );
    await until(
      "SELECT site, sum(cents), max(site_) FROM sale GROUP BY site ORDER BY site",
      "0007 590 bar",
      "0421 1000 -",
    );
    const type = company.postgres ? "pg_typeof" : "typeof";
    t.strictSame(
      await company.rows(
        `SELECT ${["count", "kg", "price", "photo"].map((name) => `${type}(${name})`)} FROM stock WHERE sku = 'tea'`,
      ),
      [company.postgres ? "bigint double precision numeric bytea" : "integer real real blob"],
    );
  });

  const backup = office.path("0421.db");
  await step("a restore loses no sale, and counts none twice", async (t) => {
    await shop.backUp(backup);
    await shop.sell(50, 100);
    await shop.execute(
      "UPDATE stock SET count = 4",
      "DELETE FROM stock WHERE sku = 'pie'",
      "INSERT INTO stock (sku) VALUES ('jam')",
    );
    await shop.restore(backup);
    await shop.sell(20, 1);
    await company.untilCurrent("0421", shop);
    t.strictSame(await company.rows(TOTAL), ["6020"]);
    t.strictSame(await company.rows(STATES), ["120 50 0"]);
    t.strictSame(
      await company.rows(
        `SELECT cents, _odd FROM sale WHERE site = '0421' AND (id = 101 OR _odd LIKE '%"101"%') ORDER BY cents`,
      ),
      ["1 -", '100 {"id":"101"}'],
    );
    t.strictSame(await company.rows("SELECT sku, count FROM stock WHERE gone_at IS NULL ORDER BY sku"), [
      "pie 1",
      "tea 5",
    ]);
    await office.run(`capture sale --all --api ${shop.box.url}`);
    await company.untilCurrent("0421", shop);
    t.strictSame(await company.rows(TOTAL), ["6020"], "rows that are sent again are not new sales");
  });

  await step("nor does a rebuild on a blank box, which sells before it has reached the broker", async (t) => {
    await shop.wipe();
    await shop.restore(backup);
    await shop.sell(5, 1_000);
    await company.untilCurrent("0421", shop);
    t.strictSame(await company.rows(TOTAL), ["11020"]);
    t.strictSame(await company.rows(STATES), ["105 70 0"]);
    t.match(await history(), /The site was restored/);
  });

  await step("a migration that rebuilds a table is followed by a snapshot", async (t) => {
    await shop.execute(
      "CREATE TABLE next (id INTEGER PRIMARY KEY, cents INTEGER NOT NULL, till TEXT)",
      "INSERT INTO next SELECT id, iif(id = 1, 17, cents), 'front' FROM sale",
      "INSERT INTO next VALUES (500, 3, 'back')",
      "DROP TABLE sale",
      "ALTER TABLE next RENAME TO sale",
    );
    await company.untilCurrent("0421", shop);
    t.strictSame(await company.rows(`${TOTAL} AND till IS NOT NULL`), ["6010"]);
    t.strictSame(await company.rows(TOTAL), ["11030"]);
  });

  await step("ADD COLUMN needs no snapshot", async (t) => {
    const before = await count("snapshot");
    await shop.execute(
      "ALTER TABLE sale ADD COLUMN vat INTEGER DEFAULT 20",
      "UPDATE sale SET vat = 10 WHERE id = 2",
    );
    await company.untilCurrent("0421", shop);
    t.strictSame(
      await company.rows("SELECT vat, count(*) FROM sale WHERE vat > 0 GROUP BY vat ORDER BY vat"),
      ["10 1", "20 105"],
    );
    t.equal(await count("snapshot"), before);
  });

  await step("a purge deletes nothing at head office, if the table is marked so", async (t) => {
    await shop.execute("DELETE FROM sale", "DELETE FROM stock WHERE sku = 'pie'");
    await shop.sell(1, 70);
    await until(TOTAL, "11100");
    t.strictSame(await company.rows(STATES), ["107 70 106"]);
    t.strictSame(await company.rows("SELECT sku FROM stock WHERE gone_at IS NULL"), ["tea"]);
  });

  await step("one odd value neither hides its row nor stops the collector", async (t) => {
    await shop.execute(
      "INSERT INTO sale (id, cents, till) VALUES (2, 100, CAST(x'61ff' AS TEXT)), (3, 200, 'a' || char(0) || 'b'), (4, 600, hex(zeroblob(99000)))",
      "INSERT INTO stock VALUES ('max', 9223372036854775807, 9e999, 1e300, 'text'), ('none', 'n/a', NULL, NULL, x''), (CAST(x'fe' AS TEXT), 7, 0, 0, 0)",
    );
    await until(TOTAL, "12000");
    await until("SELECT max(length(till)) FROM sale", "198000");
    t.strictSame(
      await company.rows(
        "SELECT substr(till, 1, 10), _odd FROM sale WHERE site = '0421' AND cents IN (100, 200, 600) AND id BETWEEN 1 AND 4 ORDER BY id",
      ),
      [
        `x'61ff' {"till":{"hex":"61ff"}}`,
        `x'610062' {"till":{"hex":"610062"}}`,
        '0000000000 {"till":{"omitted":198000}}',
      ],
    );
    t.strictSame(
      await company.rows("SELECT count, _odd FROM stock WHERE sku IN ('max', 'none') ORDER BY sku"),
      ["9223372036854775807 -", '- {"count":"n/a"}'],
    );
    t.strictSame(await company.rows("SELECT count(*) FROM trivet_message WHERE payload IS NULL"), ["0"]);
    for (const table of ["sale", "stock"])
      t.match(await verify(table), { code: 0, stdout: /has 4 rows.*has 4\.\nAll rows are equal/ });
  });

  await step("the rows of a transaction that needs many batches become visible together", async (t) => {
    const rows = "SELECT count(*) FROM stock WHERE count = -1";
    await shop.execute(
      `${series(2_000)} INSERT INTO stock (sku, count, photo) SELECT i, -1, randomblob(400) FROM n`,
    );
    const seen = new Set<string>();
    await company.until("0421", async () => [...seen.add(`${await company.rows(rows)}`)].at(-1), "2000");
    t.strictSame(
      [...seen].filter((each) => each !== "0"),
      ["2000"],
    );
    const batches =
      "SELECT count(DISTINCT received_at) FROM trivet_message WHERE payload -> 'row' ->> 'photo' IS NOT NULL";
    t.ok(Number(await company.rows(batches)) > 8);
    t.strictSame(await company.rows("SELECT count(*) FROM trivet_held"), ["0"]);
  });

  await step("fleet verify has the site send what differs, and deletes nothing", async (t) => {
    await company.tamper(`DELETE FROM stock WHERE sku = '7'; UPDATE stock SET count = 3 WHERE sku = '8';
      INSERT INTO stock (site, sku, _key, _born, _exact, _changed) VALUES ('0421', 'new', '["new"]', 1, 1, 1)`);
    const before = await count("snapshot");
    t.match(await verify("stock"), {
      code: 3,
      stdout:
        /has 2004 rows in stock, and head office has 2005\.\nRepaired 2 rows.*\nHead office has 1 row that the site does not have/,
    });
    t.strictSame(
      await company.rows("SELECT sku, count FROM stock WHERE sku IN ('7', '8', 'new') ORDER BY sku"),
      ["7 -1", "8 -1", "new -"],
    );
    t.ok((await count("snapshot")) - before < 60, "only three buckets were sent");
    t.match(await verify("sail"), { code: 1, stderr: /has never sent a table sail.* sale/ });
  });

  await step(
    "after head office has restored its own backup, the site sends the later sales again",
    async (t) => {
      const restore = await company.backUp();
      await shop.sell(30, 100);
      await until(TOTAL, "15000");
      const before = await count("snapshot");
      await restore();
      // The site makes no further sale, and this test does not call it.
      await company.untilRows(null, TOTAL, "15000");
      t.match(await history(), /Head office lacks messages that it had confirmed/);
      t.equal(await count("snapshot"), before);
    },
  );

  await step(
    "if the site no longer has the messages, it sends a snapshot, and the rest is reported as lost",
    async (t) => {
      const restore = await company.backUp();
      await shop.sell(10, 1_000);
      await shop.execute("DELETE FROM sale WHERE id = (SELECT max(id) FROM sale)");
      await until(TOTAL, "25000");
      // Push those messages out of the site's stream.
      for (const mark of [-2, -3, -4]) {
        await shop.execute(`UPDATE stock SET count = ${mark}, photo = zeroblob(400) WHERE count < 0`);
        await until(`SELECT count(*) FROM stock WHERE count = ${mark}`, "2000");
      }
      await restore();
      await company.untilRows(null, TOTAL, "24000");
      await company.untilCurrent("0421", shop);
      t.strictSame(await company.rows("SELECT count(*) FROM stock WHERE count = -4"), ["2000"]);
      t.match(await history(), /Lost \d+ messages\..* Rows that it has inserted and deleted since are lost/);
      await office.until("fleet status 0421", /lost +\d+ messages never reached head office/);
      await office.until("fleet status 0421", LOSS);
    },
  );

  await step("a card that is flashed from an earlier copy counts as a restore", async (t) => {
    const { box } = other;
    const copy = office.path("card");
    const states = "SELECT sum(cents), count(gone_at) FROM sale WHERE site = '0007'";
    const flash = async (from: string, to: string): Promise<void> => {
      await box.kill();
      await rm(to, { recursive: true, force: true });
      await run("cp", ["-a", from, to]);
      box.start();
    };
    // Head office probably gets this sale only after the copy is made.
    await other.sell(1, 10);
    await flash(box.directory, copy);
    await other.sell(50, 100);
    await company.untilRows("0007", states, "5600 0");
    await flash(copy, box.directory);
    await other.sell(20, 1);
    await company.untilCurrent("0007", other);
    t.strictSame(await company.rows(states), ["5620 50"]);
  });

  await step("a number that its column cannot hold is a problem of the site", async () => {
    await shop.execute("INSERT INTO stock (sku, count) VALUES ('half', 0.5)");
    await until("SELECT _odd FROM stock WHERE sku = 'half'", '{"count":"0.5"}');
    await office.until(
      "fleet status 0421",
      /degraded.*head office's column stock\.count cannot hold some of this site's values/s,
    );
    await company.tamper(
      company.postgres
        ? "ALTER TABLE stock ALTER count TYPE numeric"
        : "PRAGMA writable_schema = ON; UPDATE sqlite_schema SET sql = replace(sql, '\"count\" INTEGER', '\"count\" NUMERIC')",
    );
    await office.run(`fleet verify 0421 stock --collector ${collector.url}`);
    await until("SELECT count, _odd FROM stock WHERE sku = 'half'", "0.5 -");
    await office.until("fleet status 0421", LOSS);
  });

  await step("while the disk is full, the collector says so, and nothing is lost", async (t) => {
    const filler = join(company.disk, "filler");
    const from = collector.log.length;
    await t.rejects(run("dd", ["if=/dev/zero", `of=${filler}`, "bs=1M"]), /No space left/);
    await shop.sell(3_000, 1);
    await collector.untilLogged(
      /Cannot write to the database.*(?:No space left|disk may be full|disk is full)/,
      from,
    );
    await rm(filler);
    // PostgreSQL stops if it cannot write its log.
    await company.postgres?.start();
    await until(TOTAL, "27000");
  });

  await step(
    "an interactive transaction arrives as a whole, and one that is rolled back never does",
    async (t) => {
      const session = new HranaSession(() => shop.box);
      const rows = "SELECT count(*) FROM stock WHERE count = -9";
      const insert = (first: number) =>
        `${series(500)} INSERT INTO stock (sku, count, photo) SELECT 'x' || (i + ${first}), -9, randomblob(400) FROM n`;
      await session.run(
        "BEGIN",
        insert(0),
        "ROLLBACK",
        "BEGIN",
        insert(1_000),
        "SAVEPOINT a",
        insert(2_000),
        "ROLLBACK TO a",
        insert(3_000),
      );
      t.strictSame(await company.rows(rows), ["0"]);
      await session.run("COMMIT");
      const seen = new Set<string>();
      await company.until("0421", async () => [...seen.add(`${await company.rows(rows)}`)].at(-1), "1000");
      t.strictSame(
        [...seen].filter((each) => each !== "0"),
        ["1000"],
      );
      t.strictSame(
        await company.rows("SELECT DISTINCT substr(sku, 1, 2) FROM stock WHERE count = -9 ORDER BY 1"),
        ["x1", "x3"],
      );
    },
  );
  return [company, shop, other];
}
