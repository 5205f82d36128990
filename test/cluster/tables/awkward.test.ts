import { readdir, readFile, rename, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { Readable } from "node:stream";
import { connectAsync } from "mqtt";
import { t } from "tap";
import { parseAppDocument, signAppDocument } from "../../../agent/protocol/apps/app-document.ts";
import { unpackRows } from "../../../agent/protocol/apps/rows-blob.ts";
import { parseSigningKey } from "../../../agent/protocol/keys/signature.ts";
import { fleetTopics } from "../../../agent/protocol/link/topics.ts";
import { Shop } from "../../harness/fleet/company.ts";
import { WAIT_MS } from "../../harness/fleet/desk.ts";
import { openPublisher } from "../../harness/fleet/price-list.ts";
import { until } from "../../harness/until.ts";
import { select, untilRows } from "./rows.ts";

/** Published tables under apps that do awkward things with them, and after mishaps at head office. Each test has tables of its own. */

t.test("awkward cases", async (t) => {
  const { office, trust } = await openPublisher(t, "0421", "--boxes=1");
  const box = await office.prepareBox("0421", "till", trust);
  const shop = new Shop(box);
  const publish = async (table: string, rows: string, ...flags: readonly string[]) => {
    await office.write({ "rows.csv": `${rows.replaceAll(" ", "\n")}\n` });
    return office.try(`table publish ${table} rows.csv`, ...flags);
  };
  const rowsOf = (table: string, columns = "*") => select(box, `SELECT ${columns} FROM ${table} ORDER BY 1`);

  await t.test("the command does not wait if all sites are offline", async (t) => {
    t.match(await publish("early", "sku,true a,0 b,1"), { code: 0, stdout: /1 offline/ });
    box.start();
    await untilRows(box, 'SELECT sku, "true" FROM early', "a 0", "b 1");
  });

  await t.test("an app's trigger may follow a table, but cannot change it", async (t) => {
    await publish("a", "sku,cents tea,1");
    await shop.execute(
      "CREATE TABLE log (cents)",
      "CREATE TRIGGER follow AFTER UPDATE ON a BEGIN INSERT INTO log VALUES (NEW.cents); END",
    );
    t.equal((await publish("a", "sku,cents tea,2")).code, 0);
    for (const [cents, body] of [
      [3, "AFTER UPDATE ON a BEGIN INSERT INTO a (sku) VALUES ('rum'); END"],
      [4, "BEFORE UPDATE ON a BEGIN SELECT RAISE(IGNORE); END"],
    ]) {
      await shop.execute("DROP TRIGGER IF EXISTS cheat", `CREATE TRIGGER cheat ${body}`);
      t.match(await publish("a", `sku,cents tea,${cents}`), {
        code: 1,
        stderr: /an app's trigger on a changes its rows/,
      });
    }
    t.strictSame([await rowsOf("a", "sku, cents"), await rowsOf("log")], [["tea 2"], ["2"]]);
  });

  await t.test("two rows can swap a unique value, but no release changes a sale", async (t) => {
    await publish("b", "sku,ean tea,x jam,y pie,z");
    await shop.execute("CREATE UNIQUE INDEX b_ean ON b (ean)");
    t.equal((await publish("b", "sku,ean tea,y jam,x pie,z")).code, 0);
    await shop.execute(
      "CREATE TABLE b_sale (ean REFERENCES b (ean) ON UPDATE SET NULL)",
      "INSERT INTO b_sale VALUES ('z')",
    );
    t.match(await publish("b", "sku,ean tea,y jam,x pie,w"), {
      code: 1,
      stderr: /FOREIGN KEY constraint failed: .* b_sale/,
    });
    t.equal((await publish("b", "sku,ean tea,v jam,x pie,z")).code, 0);
    t.strictSame(await rowsOf("b_sale JOIN b USING (ean)", "sku"), ["pie"]);
  });

  await t.test("the columns may change, but not a key to which sales refer", async (t) => {
    await publish("c", "Артикул,Änderung,id 1,x,2 2,y,1 3,z,3 old,w,4");
    await shop.execute("CREATE TABLE c_sale (sku REFERENCES c)", "INSERT INTO c_sale VALUES ('2')");
    await office.write({
      "by-id.sql": "CREATE TABLE c (Артикул TEXT, Änderung TEXT, id INTEGER PRIMARY KEY)",
      "numeric.sql": "CREATE TABLE c (Артикул INTEGER PRIMARY KEY, Änderung TEXT, sold BOOLEAN)",
    });
    const rekeyed = await publish(
      "c",
      "Артикул,Änderung,id 1,x,2 2,y,1 3,z,3",
      "--schema=by-id.sql",
      "--force",
    );
    t.match(rekeyed, {
      code: 1,
      stderr: /the primary key of c cannot change, because a foreign key of c_sale/,
    });
    t.equal(
      (await publish("c", "Артикул,Änderung,sold 1,x,true 3,z,F", "--schema=numeric.sql", "--force")).code,
      0,
    );
    t.strictSame(await rowsOf("c", "Артикул, Änderung, sold, removed_at IS NULL"), [
      "1 x 1 1",
      "2 y  0",
      "3 z 0 1",
    ]);
  });

  await t.test(
    "a site's own table is replaced only if the operator says so, and nothing is lost",
    async (t) => {
      await office.run("table key d");
      await shop.execute(
        "CREATE TABLE d (sku TEXT PRIMARY KEY, cents, note)",
        "INSERT INTO d VALUES ('tea', 1, 'ours'), ('old', 2, 'ours')",
        "CREATE TABLE d_sale (sku REFERENCES d ON DELETE CASCADE)",
        "INSERT INTO d_sale VALUES ('old')",
      );
      await office.until("table publish d_sale rows.csv --dry-run", /d_sale already exists at 1 site: 0421/);
      t.match(await publish("d", "sku,cents tea,5"), { code: 1, stderr: /the site has its own table d/ });
      t.strictSame(await rowsOf("d"), ["old 2 ours", "tea 1 ours"]);
      t.equal((await publish("d", "sku,cents tea,5", "--take-over")).code, 0);
      t.strictSame(await rowsOf("d", "sku, cents, removed_at IS NULL"), ["old 2 0", "tea 5 1"]);
      t.strictSame(
        [await rowsOf("d_before_takeover"), await rowsOf("d_sale")],
        [["old 2 ours", "tea 1 ours"], ["old"]],
      );
    },
  );

  await t.test("a table that is taken over keeps its UNIQUE constraints", async (t) => {
    await shop.execute(
      "CREATE TABLE g (id INTEGER PRIMARY KEY, ean TEXT UNIQUE, note UNIQUE, a, b, UNIQUE (a, b))",
      "INSERT INTO g (id, ean) VALUES (1, 'x')",
      "CREATE TABLE g_sale (ean REFERENCES g (ean))",
      "INSERT INTO g_sale VALUES ('x')",
    );
    t.equal((await publish("g", "id,ean,a,b 1,x,1,1 2,y,1,2", "--take-over")).code, 0);
    t.match(await publish("g", "id,ean,a,b 1,x,1,1 2,y,1,1"), {
      code: 1,
      stderr: /UNIQUE constraint failed: g.a, g.b/,
    });
  });

  await t.test("a release that would break an app's trigger or view fails", async (t) => {
    await publish("h", "sku,vat tea,7");
    await shop.execute(
      "CREATE TABLE h_sale (sku, vat)",
      "CREATE TRIGGER tax AFTER INSERT ON h_sale BEGIN UPDATE h_sale SET vat = (SELECT h.vat FROM h); END",
      "CREATE VIEW rates AS SELECT vat FROM h",
      "CREATE VIEW broken_before AS SELECT * FROM nowhere",
    );
    t.match(await publish("h", "sku tea", "--force"), {
      code: 1,
      stderr: /it would break a trigger on h_sale: no such column: h.vat/,
    });
    t.match((await box.execute(["INSERT INTO h_sale (sku) VALUES ('tea')"])).results, [{ error: undefined }]);
    await shop.execute("DROP TRIGGER tax");
    t.match(await office.try("table remove h"), { code: 1, stderr: /it would break the view rates/ });
    t.strictSame(await rowsOf("rates"), ["7"]);
    await shop.execute("DROP VIEW rates");
    t.equal((await publish("h", "sku tea")).code, 0, "a view that was broken before is no obstacle");
    await shop.execute("DROP VIEW broken_before");
  });

  await t.test("an unchanged table leaves the pilots of its group alone", async (t) => {
    await office.write({ "1.csv": "sku,cents\ntea,1\n", "2.csv": "sku,cents\ntea,2\n" });
    await office.run("table publish price 1.csv tax 1.csv");
    const piloting = office.try("table publish price 2.csv --pilots=0421 --soak=6s");
    await untilRows(box, "SELECT cents FROM price", "2");
    t.match(await office.run("table publish tax 1.csv"), /Nothing has changed/);
    t.equal((await piloting).code, 0);
    t.strictSame(await rowsOf("price", "cents"), ["2"]);
  });

  await t.test("a restore is undone while the next release cannot be downloaded", async () => {
    const both = "SELECT i.cents, j.cents FROM i, j";
    await office.run("table publish i 1.csv j 1.csv");
    await shop.backUp(office.path("backup.db"));
    await office.run("table publish i 2.csv j 2.csv");
    await box.stop();
    await office.write({ "3.csv": "sku,cents\ntea,3\n", "4.csv": "sku,cents\ntea,4\n" });
    await office.run("table publish i 3.csv j 4.csv");
    // Only the next rows of `i` can be fetched, so the site must not have given up its copy of the current ones.
    const root = office.path("server/registry/docker/registry/v2");
    const hidden: string[] = [];
    for (const hash of await readdir(join(root, "repositories/apps/table-i/_layers/sha256"))) {
      const path = join(root, "blobs/sha256", hash.slice(0, 2), hash, "data");
      const rows = await Readable.from(unpackRows(await readFile(path)))
        .toArray()
        .catch(() => []);
      if (rows.some((row) => /^\+\["tea",[24]\]$/.test(row))) hidden.push(path);
    }
    for (const path of hidden) await rename(path, `${path}.hidden`);
    box.start();
    await office.until("table status i", /^0421 +\w+ +2 -> 3/m);
    await shop.restore(office.path("backup.db"));
    await untilRows(box, both, "2 2");
    for (const path of hidden) await rename(`${path}.hidden`, path);
    await untilRows(box, both, "3 4");
  });

  await t.test("a restore does not bring back a table that was removed", async () => {
    await shop.backUp(office.path("backup.db"));
    await office.run("table remove early");
    await shop.restore(office.path("backup.db"));
    await untilRows(box, "SELECT * FROM early", "no such table: early");
  });

  await t.test("a blob that the registry has damaged is replaced by publishing again", async (t) => {
    await box.stop();
    await publish("e", "sku tea");
    const root = office.path("server/registry/docker/registry/v2");
    for (const hash of await readdir(join(root, "repositories/apps/table-e/_layers/sha256"))) {
      const path = join(root, "blobs/sha256", hash.slice(0, 2), hash, "data");
      const bytes = await readFile(path);
      // The others are the release, and the empty configuration.
      if (bytes.length > 2 && bytes.length < 150) await writeFile(path, bytes.fill(0));
    }
    t.match(await publish("e", "sku tea"), { code: 0, stderr: /Release 2 of table-e/ });
    box.start();
    await untilRows(box, "SELECT sku FROM e", "tea");
  });

  await t.test(
    "if two desks sign the same version, status says so, and publishing again repairs it",
    async (t) => {
      const { broker, authorities: ca } = JSON.parse(await office.read("fleet.json"));
      const client = await connectAsync(broker, {
        username: "operator",
        password: (await office.read("secrets/operator.password")).trim(),
        ca,
      });
      t.teardown(() => client.endAsync());
      const topic = `${fleetTopics({ fleet: "shop", site: "" }).app}table-e`;
      const retained = new Promise<Buffer>((resolve) =>
        client.once("message", (_, payload) => resolve(payload)),
      );
      await client.subscribeAsync(topic);
      const ours = parseAppDocument(await retained);
      // The other desk's document reaches the site first, and then ours replaces it on the broker.
      const key = parseSigningKey(await office.read("secrets/artifact.key"), "The key");
      const version = ours.version + 1;
      await client.publishAsync(
        topic,
        signAppDocument({ ...ours, version, all: { ...ours.all, release: null } }, key),
        { retain: true, qos: 1 },
      );
      await untilRows(box, "SELECT sku FROM e", "no such table: e");
      await client.publishAsync(topic, signAppDocument({ ...ours, version }, key), { retain: true, qos: 1 });
      await office.until("table status e", /^0421 +behind .*is not newer/m);
      t.equal((await publish("e", "sku tea")).code, 0);
      t.strictSame(await rowsOf("e", "sku"), ["tea"]);
    },
  );

  await t.test(
    "while one table's release has failed, the blobs of the others are still deleted",
    async (t) => {
      await office.run("table key f");
      await shop.execute("CREATE TABLE f (sku)", "INSERT INTO f VALUES ('ours')");
      t.equal((await publish("f", "sku rum")).code, 1);
      await publish("e", "sku tea jam");
      const countBlobs = async () => (await readdir(join(box.directory, "rows"))).length;
      await until(
        "only the failed release's blob is left",
        WAIT_MS,
        async () => (await countBlobs()) <= 1 || null,
      );
    },
  );
});
