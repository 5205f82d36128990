import { chmod, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { t } from "tap";
import { newDirectory } from "../../harness/bundle.ts";
import { CollectorProcess, run, Shop } from "../../harness/fleet/company.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { operate } from "../../harness/key-cluster.ts";
import { Postgres } from "../../harness/postgres.ts";
import { pathOf } from "../../harness/programs.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";
import { tellStories } from "./stories.ts";

t.test("head office in one SQLite file", async (t) => {
  const [company, shop, other] = await tellStories(t, "SQLite");
  const { office, collector, file } = company;
  const total = "SELECT sum(cents) AS cents FROM sale WHERE site = '0421'";
  const query = (sql: string) => office.try(`fleet sql --mode csv --file ${file}`, sql);

  if (!t.passing()) return;

  await t.test("the sales that a recovery gives up stay at head office", async (t) => {
    const prepare = (nth: number) => office.prepareBox("0100", `till-${nth}`);
    const first = await prepare(1);
    const second = await prepare(2);
    const third = await prepare(3);
    for (const box of [first, second, third]) box.start();
    const old = new Shop(first);
    const recovered = new Shop(third);
    await old.execute("CREATE TABLE sale (id INTEGER PRIMARY KEY, cents INTEGER)");
    await old.sell(100, 10);
    await company.untilCurrent("0100", recovered);
    await third.kill();
    await old.sell(50, 100);
    const states = "SELECT sum(cents), count(gone_at) FROM sale WHERE site = '0100'";
    await company.untilRows("0100", states, "6000 0");
    await Promise.all([first.kill(), second.kill()]);
    third.start();
    await until("the recovery", DEADLINE_MS, () => operate(third, "recover", "--yes").catch(() => null));
    await recovered.sell(20, 1);
    await company.untilCurrent("0100", recovered);
    t.strictSame(await company.rows(states), ["6020 50"]);
  });

  await t.test("sales that only head office had are reported as lost if it restores a backup", async (t) => {
    const backup = office.path("0007.db");
    const sum = "SELECT sum(cents) FROM sale WHERE site = '0007'";
    await other.backUp(backup);
    const restore = await company.backUp();
    await other.sell(10, 100);
    await company.untilRows("0007", sum, "6620");
    await other.wipe();
    await other.restore(backup);
    await company.untilCurrent("0007", other);
    await other.sell(1, 1);
    await company.untilRows("0007", sum, "6621");
    await restore();
    await company.untilRows("0007", sum, "5621");
    t.match(await office.until("fleet status 0007", /lost +1\d messages/), /degraded/);
  });

  await t.test("a typo in keep-purged gets a warning", async (t) => {
    await writeFile(
      office.path("typo.yaml"),
      (await office.read("fleet.yaml")).replaceAll("[sale]", "[sales]"),
    );
    t.match(await office.run("fleet plan typo.yaml"), /keep-purged names sales, which is not captured.*sale/);
  });

  await t.test("a person settles a sale that may count twice", async (t) => {
    for (const sql of ["INSERT INTO sale (id, cents) VALUES (-1, 0)", "DELETE FROM sale WHERE id = -1"])
      await shop.execute(sql);
    const twins = "SELECT count(*), count(purged_at) FROM sale WHERE _key = '[\"-1\"]'";
    await company.untilRows("0421", twins, "1 1");
    await shop.execute("INSERT INTO sale (id, cents) VALUES (-1, 0)");
    await company.untilRows("0421", twins, "2 1");
    await office.until("fleet status 0421", /degraded.*may count 1 row of sale twice/s);
    await office.run(`fleet verify 0421 sale --doubles drop --collector ${collector.url}`);
    t.strictSame(await company.rows(twins), ["1 0"]);
  });

  await t.test("a person can read the file at any time, with any program", async (t) => {
    t.match(await query(total), { code: 0, stdout: /^cents\r?\n27000\r?\n$/ });
    t.match(await query("DELETE FROM sale"), { code: 1, stderr: /readonly/ });
    t.equal((await run(pathOf("sqlite3"), [file, total])).stdout, "27000\n");
    t.match(await office.try(`fleet collect --http off --into ${file}`), {
      code: 2,
      stderr: /Another collector/,
    });
    await shop.sell(1, 5);
    await company.untilRows("0421", total, "27005");
    await collector.kill();
    t.match(await query(total), { code: 0, stdout: /27005/ });
    t.match(await query("PRAGMA integrity_check"), { stdout: /^ok/m });
  });

  await t.test("a collector for PostgreSQL begins with the file's data", async (t) => {
    await office.run(`fleet sql --file ${file}`, `VACUUM INTO '${office.path("head-office.db")}'`);
    const disk = newDirectory("database");
    await chmod(disk, 0o755);
    const postgres = await Postgres.start(join(disk, "postgres"));
    t.teardown(() => postgres.kill("SIGQUIT"));
    const [port = 0] = await freePorts(1);
    const moved = new CollectorProcess(office.directory, port, ["--into", postgres.url]);
    moved.start();
    t.teardown(() => moved.kill());
    await moved.untilLogged(/Moved the data.*Collecting/s);
    t.strictSame(await postgres.rows(total), [["27005"]]);
  });
});
