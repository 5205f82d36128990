import { spawn } from "node:child_process";
import { existsSync } from "node:fs";
import { mkdir, rename } from "node:fs/promises";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { t } from "tap";
import { systemClock } from "../../../agent/platform/clock.ts";
import { maybeMoveFile } from "../../../agent/server/collector/move-file.ts";
import { OfficeStore } from "../../../agent/server/database/office-store.ts";
import { openSqliteFile } from "../../../agent/server/database/sqlite-file.ts";
import { series } from "../../harness/fleet/company.ts";
import { pathOf } from "../../harness/programs.ts";
import { openDatabases, WiredSite } from "./wired-site.ts";

await t.test("another program sees whole transactions, and delays no commit", async (t) => {
  const path = join(t.testdir(), "head-office.db");
  // As the collector of fe4f2127 leaves it.
  await mkdir(`${path}-shm`);
  const file = await openSqliteFile(path);
  const run = (sql: string) => file.transaction(({ query }) => query(sql));
  await run(`CREATE TABLE sale AS ${series(2_000)} SELECT i AS id, 1 AS cents, randomblob(200) FROM n`);
  const tool = spawn(pathOf("sqlite3"), [path], { stdio: ["pipe", "pipe", "inherit"] });
  t.teardown(() => void tool.kill());
  const lines = createInterface(tool.stdout)[Symbol.asyncIterator]();
  const ask = async (sql: string) => {
    tool.stdin.write(`${sql};\n`);
    return (await lines.next()).value;
  };
  t.equal(await ask("BEGIN; SELECT cents FROM sale LIMIT 1"), "1");
  await run("UPDATE sale SET cents = 2");
  t.equal(await ask("SELECT sum(cents) FROM sale"), "2000");
  t.equal(await ask("COMMIT; SELECT sum(cents) FROM sale"), "4000");
});

await t.test("a move to PostgreSQL keeps the purged and gone rows, and the site carries on", async (t) => {
  const directory = t.testdir();
  const path = join(directory, "head-office.db");
  const file = await openSqliteFile(path);
  const shop = await WiredSite.open(t, new OfficeStore(file, "shop", systemClock), "0421", ["sale", "line"]);
  shop.header = { keepPurged: ["sale", "line"] };
  shop.sliceMs = 60_000;
  const sell = (count: number, cents: number) =>
    shop.execute(
      `${series(count)} INSERT INTO sale (cents, at, paid, site) SELECT ${cents}, '2027-01-04T10:30Z', 1, 'a' FROM n`,
      `INSERT INTO line SELECT NULL, id, cents FROM sale WHERE cents = ${cents}`,
    );
  await shop.execute(
    "CREATE TABLE sale (id INTEGER PRIMARY KEY, cents INT, at DATETIME, paid BOOL, site TEXT, photo BLOB)",
    "CREATE TABLE line (id INTEGER PRIMARY KEY, sale INT REFERENCES sale ON DELETE CASCADE, price INT)",
  );
  await sell(250, 1);
  await shop.execute("UPDATE sale SET photo = randomblob(70000) WHERE id = 1");
  await shop.settle();
  await shop.execute("DELETE FROM sale");
  const restore = await shop.backUp();
  await sell(2, 1_000);
  await restore();
  await sell(1, 10_000);
  await shop.settle();
  const read = async () => [
    ...(await shop.rows(
      "SELECT sum(cents), count(purged_at), count(gone_at), count(site_), max(length(photo)) FROM sale",
    )),
    ...(await shop.rows(
      "SELECT count(*), sum(price) FROM sale JOIN line ON sale = sale.id AND price = cents",
    )),
  ];
  const messages = await shop.rows("SELECT count(*), count(payload) FROM trivet_message");
  t.strictSame(await read(), ["12250 250 2 253 70000", "253 12250"]);
  await rename(await file.retire(), path);

  const postgres = new OfficeStore((await openDatabases(t)).PostgreSQL, "shop", systemClock);
  const move = () => maybeMoveFile(postgres, "shop", directory, { log: () => undefined });
  await move();
  shop.office = postgres;
  t.strictSame(await read(), ["12250 250 2 253 70000", "253 12250"]);
  t.strictSame(await shop.rows("SELECT count(*), count(payload) FROM trivet_message"), messages);
  t.strictSame(await shop.rows("SELECT DISTINCT at, paid FROM sale"), ["2027-01-04 10:30:00+00 t"]);
  t.notOk(existsSync(path), "nobody reads the outdated file");

  await shop.execute("UPDATE sale SET photo = zeroblob(80000)");
  await sell(2, 100_000);
  await shop.settle();
  t.strictSame([await read(), shop.problem], [["212250 250 2 255 80000", "255 212250"], null]);

  await rename(`${path}.old`, path);
  await move();
  await shop.settle();
  t.strictSame([(await read())[1], shop.problem], ["255 212250", null], "a used database stays as it is");

  // As a collector of 0.1.0 leaves the database, which never had the file's purged rows.
  await shop.rows("DELETE FROM sale WHERE purged_at IS NOT NULL");
  await move();
  await shop.execute("ALTER TABLE sale RENAME COLUMN paid TO is_paid");
  await shop.settle();
  t.match(shop.problem, "head office lacks 250 purged or gone rows of sale");
  t.equal(await shop.problemOf("line"), null);
  await postgres.requestCheck("0421", "sale");
  await shop.settle();
  t.equal(shop.problem, null);
});
