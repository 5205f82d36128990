import { existsSync } from "node:fs";
import { readFile, rm } from "node:fs/promises";
import { join } from "node:path";
import { isDeepStrictEqual } from "node:util";
import { t } from "tap";
import { findFixtures, unpack } from "../../fixtures/fixture-files.ts";
import {
  type Expected,
  execute,
  FixtureFleet,
  MEMBERS,
  QUICKLY,
  SALES,
  SCHEMA,
  seal,
  select,
} from "../../fixtures/fixture-fleet.ts";
import { startServer } from "../../fixtures/fixture-server.ts";
import { newDirectory } from "../../harness/bundle.ts";
import { WAIT_MS } from "../../harness/fleet/desk.ts";
import { operate } from "../../harness/key-cluster.ts";
import { needPrograms } from "../../harness/programs.ts";
import { until } from "../../harness/until.ts";
import { stepsOf } from "../../system/kubernetes/shop.ts";

needPrograms("restic");

const PRODUCTS = "SELECT sku, name, cents FROM product ORDER BY sku";

/** Each database has a purged sale of its own. Whether it has the other's too depends on timing, so the query leaves that one out. */
function officeSales(otherId: number): string {
  return `SELECT site || ' ' || id || ' ' || note || ' ' || cents || CASE WHEN purged_at IS NULL THEN '' ELSE ' (kept)' END AS sale
    FROM sale WHERE gone_at IS NULL AND id <> ${otherId} ORDER BY id`;
}

function productsAt(teaCents: number) {
  return [
    ["jam", "Apricot jam", 300],
    ["tea", "Green tea", teaCents],
  ];
}

/** What a box's hooks record when it installs these versions of the software. */
function journalOf(...versions: readonly number[]): readonly string[] {
  const contents = ["the first till", "the second till"];
  return versions.flatMap((version) =>
    ["install", "verify"].map((phase) => `${phase} till ${version}: ${contents[version - 1]}`),
  );
}

/** Waits until `read` resolves with `wanted`. */
async function untilSame(read: () => Promise<unknown>, wanted: unknown): Promise<void> {
  let found: unknown;
  await until(JSON.stringify(wanted), WAIT_MS, async () => {
    found = await read().catch((error: Error) => error.message);
    return isDeepStrictEqual(found, wanted) || null;
  }).catch((error: Error) => Promise.reject(Object.assign(error, { found, wanted })));
}

for (const { commit, path } of findFixtures("fleet.tar.gz"))
  t.test(`this build takes over a fleet of ${commit}`, async (t) => {
    await using cleanups = new AsyncDisposableStack();
    const directory = newDirectory("fleet");
    unpack(path, directory);
    const fleet = await FixtureFleet.create(directory, cleanups);
    const { desk, ana } = fleet;
    const expected: Expected = JSON.parse(await readFile(fleet.path("expected.json"), "utf8"));
    const tillOf = async (box: string) =>
      JSON.parse(await readFile(fleet.path("boxes", box, "apps/till.json"), "utf8"));
    const readSqlite = async (sql: string) =>
      (await desk.run("fleet sql --mode csv", sql)).replaceAll('"', "").trim().split(/\r?\n/).slice(1);
    const step = stepsOf(t);

    // The server is still off, so all that the members have is from their own disks.
    for (const name of MEMBERS) await rm(fleet.path("boxes", name, "apps"), { recursive: true });
    const members = await fleet.bootMembers();
    const [one, two, three] = members;

    await step("three members have all their data, and take a write", async (t) => {
      for (const [nth, member] of members.entries()) {
        const { node, cluster } = await member.status();
        t.strictSame([cluster.id, node.id], [expected.clusterId, expected.nodeIds[nth]], member.name);
        t.equal(cluster.keys?.inUse, 2, "the rotated key is in use");
        await untilSame(() => member.rows(SALES), expected.sales);
        t.strictSame(await member.rows("SELECT sale, sku, kg, hex(code) FROM line"), [
          [1, "tea", 0.5, "00FF"],
        ]);
        t.strictSame(await member.rows(PRODUCTS), productsAt(260));
        await untilSame(() => tillOf(member.name), { currency: "EUR", pin: "4711" });
      }
      await execute(one, "INSERT INTO sale VALUES (20, 'new', 5)");
      for (const member of members) t.equal(await member.stop(), 0);
    });

    await desk.run("fleet upgrade");
    const server = await startServer(desk, cleanups);
    const sold = [...expected.sales.slice(1), [20, "new", 5]].map((sale) => `0421 ${sale.join(" ")}`);

    await step("head office's SQLite file keeps its rows, and gets the later ones", async (t) => {
      const stored = ["0421 1 čaj 250", "0421 3 purged 300 (kept)"];
      t.strictSame(await readSqlite(officeSales(2)), stored);
      const collector = await fleet.collect("head-office.db");
      one.start();
      two.start();
      three.start("--http-tokens=on");
      await untilSame(() => readSqlite(officeSales(2)), [...stored, ...sold]);
      t.strictSame(await readSqlite("SELECT site, sale, sku, kg, hex(code) FROM line"), [
        "0421,1,tea,0.5,00FF",
      ]);
      t.match(await desk.try(`fleet verify 0421 sale --collector ${collector.url}`), { code: 0 });
      await collector.kill();
    });

    await step("so does its PostgreSQL database", async (t) => {
      const postgres = await fleet.startPostgres();
      await postgres.run("psql", "--set=ON_ERROR_STOP=1", `--file=${fleet.path("head-office.sql")}`);
      const collector = await fleet.collect(postgres.url);
      const read = async () => (await postgres.rows(officeSales(3))).flat();
      await untilSame(read, ["0421 1 čaj 250", "0421 2 purged 200 (kept)", ...sold]);
      t.strictSame(await postgres.rows("SELECT site, sale, sku, kg, code FROM line"), [
        ["0421", "1", "tea", "0.5", "\\x00ff"],
      ]);
      t.match(await desk.try(`fleet verify 0421 sale --collector ${collector.url}`), { code: 0 });
    });

    await step("an access token works", async (t) => {
      const statusWith = async (token: string) =>
        (await three.post("/db/query", JSON.stringify([SALES]), { authorization: `Bearer ${token}` })).status;
      await untilSame(() => statusWith(expected.token), 200);
      t.equal(await statusWith(`${expected.token}x`), 401);
    });

    await step("a person's grant works, and the grant key signs a new one", async (t) => {
      t.match(await ana.run("--site 0421 sql", "SELECT note FROM sale WHERE id = 1"), "čaj");
      // The owner's grant has expired if the fixture is over a year old.
      await desk.run("grant create bo");
      await server.reload();
      t.match(await desk.run("--site 0421 status"), expected.clusterId);
    });

    await step("an unused card opens a site, which gets the table and the software", async (t) => {
      const kiosk = await fleet.boot("kiosk");
      await untilSame(() => select(kiosk, PRODUCTS), productsAt(260));
      await untilSame(() => tillOf("kiosk"), { currency: "EUR" });
      await untilSame(async () => fleet.installerOf("kiosk").journal, journalOf(1));
      await execute(kiosk, ...SCHEMA);
      t.match(await desk.until("fleet status 0007", /health +ok/), /applied/);
    });

    await step("a table goes back to its first release, and on to a new one", async (t) => {
      await desk.run("table rollback product 1");
      t.strictSame(await select(one, PRODUCTS), productsAt(250));
      await desk.write({ "products.csv": (await desk.read("products.csv")).replace("260", "270") });
      await desk.run("table publish product products.csv");
      t.strictSame(await select(one, PRODUCTS), productsAt(270));
    });

    await step("the desk's keys sign a document and an update that the boxes accept", async (t) => {
      t.match(await desk.run("fleet plan"), "0 of 2 sites affected");
      const secret = await seal(desk, "fleet seal 0421", "new");
      await desk.write({
        "fleet.yaml": (await desk.read("fleet.yaml")).replace("pin:", `secret: ${secret}, pin:`),
        "till_2_all.deb": "the second till",
      });
      await desk.run("fleet publish");
      await desk.run("update deploy till_2_all.deb", ...QUICKLY);
      for (const name of MEMBERS) {
        t.strictSame(await tillOf(name), { currency: "EUR", pin: "4711", secret: "new" });
        t.strictSame(fleet.installerOf(name).journal, journalOf(1, 2), "each release was installed once");
      }
    });

    await step("the backups restore, from the server and from a file", async (t) => {
      const first = expected.sales.slice(0, 1);
      await desk.run(`--site 0421 restore ${expected.backupTime} --yes`);
      t.strictSame(await select(one, SALES), first);
      await execute(one, "DELETE FROM line", "DELETE FROM sale");
      await operate(one, "restore", fleet.path("backup.db"), "--yes", "--no-backup");
      t.strictSame(await select(one, SALES), first);
      t.match(await desk.run("backup check 0421"), /^0421: \d+ backups, no damage/);
    });

    await step("a spare card joins the site", async (t) => {
      const spare = await fleet.boot("spare");
      await untilSame(() => select(spare, SALES), expected.sales.slice(0, 1));
      t.equal((await spare.status()).cluster.id, expected.clusterId);
    });

    for (const { name, directory } of members)
      t.notOk(existsSync(join(directory, "quarantine")), `${name} has set nothing aside as damaged`);
  });
