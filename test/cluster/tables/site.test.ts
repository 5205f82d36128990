import { rm } from "node:fs/promises";
import { t } from "tap";
import { Shop } from "../../harness/fleet/company.ts";
import { WAIT_MS } from "../../harness/fleet/desk.ts";
import { openPublisher, priceList } from "../../harness/fleet/price-list.ts";
import { select, untilRows } from "./rows.ts";

/** What a published table is like at a site. */

const PRICES = "SELECT sku, cents, removed_at IS NOT NULL FROM product ORDER BY sku";
const OWNED = /product is read-only, because head office owns it/;

t.test("published tables at two sites", async (t) => {
  const { office, trust } = await openPublisher(t, "0421", "0007", "--boxes=1");
  const box = await office.prepareBox("0421", "till", trust);
  const north = await office.prepareBox("0007", "till", trust);
  const shop = new Shop(box);
  for (const each of [box, north]) each.start();
  await office.write({ "0007.yaml": 'fleet: shop\nsite: "0007"\nlabels: { region: north }\n' });
  await office.run("fleet publish 0007.yaml");
  for (const site of ["0421", "0007"]) await office.until(`fleet status ${site}`, /state +applied/);
  const publish = async (rows: string, ...flags: readonly string[]) => {
    await office.write({ "products.csv": `${rows.replaceAll(" ", "\n")}\n` });
    return office.try("table publish product products.csv", ...flags);
  };

  await t.test("it is read-only, and the error says who owns it", async (t) => {
    t.match(await publish("sku,cents tea,250 jam,300 pie,420 bun,90"), {
      code: 0,
      stdout: /All sites are updated/,
    });
    for (const sql of [
      "INSERT INTO product (sku) VALUES ('rum')",
      "INSERT OR IGNORE INTO product (sku) VALUES ('rum')",
      "REPLACE INTO product (sku) VALUES ('tea')",
      "UPDATE product SET cents = 1",
      "DELETE FROM product",
      "DROP TABLE IF EXISTS main.'PRODUCT';",
      "ALTER TABLE product RENAME TO mine",
      "ALTER TABLE main.product ADD COLUMN note",
      "DROP TRIGGER trivet_guard_product_update",
    ])
      t.match((await box.execute([sql])).results, [{ error: OWNED }], sql);
    for (const statement of [
      "DELETE FROM _trivet_copy_product",
      { sql: "DROP TABLE product", isInternal: true },
    ])
      t.match(JSON.stringify(await box.execute([statement])), /"error"/);
    t.strictSame(await select(box, "SELECT name FROM sqlite_schema WHERE type = 'table'"), ["product"]);
    t.strictSame(await select(box, PRICES), ["bun 90 0", "jam 300 0", "pie 420 0", "tea 250 0"]);
  });

  await t.test("an app indexes it, joins it and watches it, and no sale is deleted", async (t) => {
    await shop.execute(
      "CREATE INDEX by_price ON product (cents)",
      "CREATE VIEW menu AS SELECT sku, cents FROM product WHERE removed_at IS NULL",
      "CREATE TABLE sale (id INTEGER PRIMARY KEY, sku REFERENCES product ON DELETE CASCADE)",
      "INSERT INTO sale (sku) VALUES ('tea'), ('jam')",
    );
    await office.run(`capture product --api ${box.url}`);
    t.match(
      (await publish("sku,cents tea,260 pie,420 rum,900")).stderr,
      /3 rows \(1 added, 1 changed, 2 removed\)/,
    );
    t.strictSame(await select(box, PRICES), ["bun 90 1", "jam 300 1", "pie 420 0", "rum 900 0", "tea 260 0"]);
    t.strictSame(await select(north, PRICES), ["pie 420 0", "rum 900 0", "tea 260 0"]);
    t.strictSame(await select(box, "SELECT count(*), sum(cents) FROM sale JOIN product USING (sku)"), [
      "2 560",
    ]);

    const stream = await fetch(`${box.url}/stream?topic=$rows/product&from=0`, {
      signal: AbortSignal.timeout(WAIT_MS),
    });
    let text = "";
    for await (const chunk of stream.body ?? []) {
      text += Buffer.from(chunk);
      if (text.includes('"cents":260')) break;
    }
    const changes = Array.from(
      text.matchAll(/"op":"(\w+)","key":\{"sku":"(\w+)"/g),
      ([, op, sku]) => `${op} ${sku}`,
    );
    t.strictSame(
      changes,
      ["update bun", "update jam", "insert rum", "update tea"],
      "only what has changed is reported",
    );
  });

  await t.test("a new column keeps the app's index and view, and a removed row can return", async (t) => {
    t.equal((await publish("cents,sku,vat 260,tea,7 420,pie,7 900,rum,19")).code, 0);
    t.strictSame(
      await select(box, "SELECT sku, vat FROM product INDEXED BY by_price WHERE cents > 90 ORDER BY cents"),
      ["tea 7", "jam ", "pie 7", "rum 19"],
    );
    t.equal((await publish("sku,cents,vat tea,260,7 pie,420,7 rum,900,19 jam,310,7")).code, 0);
    t.strictSame(await select(box, "SELECT * FROM menu ORDER BY sku"), [
      "jam 310",
      "pie 420",
      "rum 900",
      "tea 260",
    ]);
    t.strictSame(await select(box, "SELECT count(*) FROM sale"), ["2"]);
  });

  await t.test("a region has a list of its own", async (t) => {
    t.equal((await publish("sku,cents,vat tea,280,7 pie,420,7 rum,900,19", "--for=region=north")).code, 0);
    t.equal((await publish("sku,cents,vat tea,270,7 pie,420,7 rum,900,19 jam,310,7")).code, 0);
    const tea = "SELECT cents FROM product WHERE sku = 'tea'";
    t.strictSame([await select(box, tea), await select(north, tea)], [["270"], ["280"]]);
    await office.write({ "0421.yaml": 'fleet: shop\nsite: "0421"\nlabels: { region: north }\n' });
    await office.run("fleet publish 0421.yaml");
    await untilRows(box, tea, "280");
    await office.run("table remove product --for region=north");
    t.strictSame([await select(box, tea), await select(north, tea)], [["270"], ["270"]]);
  });

  await t.test("a label that is named twice has two alternatives, and a slip gets a warning", async (t) => {
    const rows = "sku,cents,vat tea,1,7 pie,420,7 rum,900,19";
    const merged = await publish(rows, "--for=region=north", "--for=region=south", "--dry-run");
    t.match(merged.stdout, "product for region=north,south:");
    t.notMatch(merged.stderr, "Warning");
    t.match(await publish(rows, "--for=regoin=north", "--dry-run"), {
      code: 0,
      stderr: /Warning: no site matches --for regoin=north/,
    });
  });

  await t.test("a release that a site cannot take changes nothing there, and says why", async (t) => {
    const before = await select(box, PRICES);
    await shop.execute("CREATE UNIQUE INDEX one_price ON product (cents)");
    const clashing = "sku,cents,vat tea,420,7 pie,420,7 rum,1,19 jam,310,7";
    t.match(await publish(clashing, "--pilots=0421", "--soak=0s"), {
      code: 1,
      stdout: /rolled back/,
      stderr: /UNIQUE constraint failed: product.cents/,
    });
    t.strictSame(await select(north, PRICES), before.slice(1), "the other site never gets it");
    t.equal((await publish(clashing)).code, 1, "without pilots, the other sites keep it");
    t.match(await office.try("table status product"), {
      code: 3,
      stdout: /^0421 +failed +7 -> 9 .*UNIQUE.*\n0007 +ready +9/m,
    });
    t.strictSame(await select(box, PRICES), before);
    await shop.execute("DROP INDEX one_price");
    await office.run("table retry product");
    t.strictSame((await select(box, PRICES)).slice(1), await select(north, PRICES));
    await office.run("table rollback product");
    t.strictSame(await select(box, PRICES), before);
    t.match(await office.run("table history product"), /^10 .*deployed +rollback to 7/m);
  });

  await t.test("after a restore, the site returns to the current version", async (t) => {
    const backup = office.path("backup.db");
    await shop.backUp(backup);
    await publish("sku,cents,vat tea,500,7 pie,420,7 rum,900,19");
    const current = ["bun 90 1", "jam 310 1", "pie 420 0", "rum 900 0", "tea 500 0"];
    t.strictSame(await select(box, PRICES), current);
    await office.server.stopRegistry();
    await shop.restore(backup);
    await untilRows(box, PRICES, ...current);
    t.pass("without the registry");

    await office.server.startRegistry();
    await shop.wipe();
    await untilRows(box, PRICES, ...current.slice(2));
    await shop.restore(backup);
    await untilRows(box, PRICES, ...current);
    t.match((await box.execute(["DROP TABLE product"])).results, [{ error: OWNED }], "also on a new box");
  });

  await t.test("a site fetches only what has changed, also if it has missed some releases", async (t) => {
    const config = await office.read("server/nginx.conf");
    await office.write({ "server/nginx.conf": config.replace("access_log off", "access_log access.log") });
    await office.server.stopRegistry();
    await office.server.startRegistry();
    const readLog = () => office.read("server/access.log");
    const publishVersion = async (version: number) => {
      await office.write({ "big.csv": priceList(5_000, (nth) => (nth < 10 * version ? version : 100)) });
      await office.run("table publish big big.csv");
    };
    const untilVersion = (version: number) =>
      untilRows(north, "SELECT min(cents), sum(cents < 100) FROM big", `${version} ${10 * version}`);
    /** Resolves with the sizes of the blobs that the registry serves to the site when it returns. */
    const catchUp = async (version: number): Promise<readonly number[]> => {
      const { length } = await readLog();
      north.start();
      await untilVersion(version);
      await north.stop();
      const requests = (await readLog())
        .slice(length)
        .matchAll(/"GET \/v2\/apps\/table-big\/blobs\/\S+ \S+ 200 (\d+)/g);
      return Array.from(requests, ([, bytes]) => Number(bytes));
    };
    await publishVersion(1);
    await north.stop();
    for (const version of [2, 3, 4]) await publishVersion(version);
    const patches = await catchUp(4);
    t.equal(patches.length, 4, "the release and three patches");
    t.ok(Math.max(...patches) < 2_000, `${patches}`);
    await office.run("table rollback big 2");
    const back = await catchUp(2);
    t.ok(back.length === 2 && Math.max(...back) < 2_000, `a rollback has a patch too: ${back}`);
    await publishVersion(5);
    const [, patch = ""] = [...(await readLog()).matchAll(/digest=sha256%3A(\w{64})/g)].at(-1) ?? [];
    await rm(office.path(`server/registry/docker/registry/v2/blobs/sha256/${patch.slice(0, 2)}/${patch}`), {
      recursive: true,
    });
    const whole = await catchUp(5);
    t.ok(
      whole.length === 2 && Math.max(...whole) > 20_000,
      `without its patch, the site fetches all rows: ${whole}`,
    );
    north.start();
  });

  await t.test("a table that is removed stays only where sales refer to it", async (t) => {
    await office.run("table remove product");
    t.strictSame(await select(north, PRICES), ["no such table: product"]);
    t.strictSame(await select(box, PRICES), ["bun 90 1", "jam 310 1", "pie 420 1", "rum 900 1", "tea 500 1"]);
    await office.run("table rollback product");
    t.strictSame(await select(box, PRICES), ["bun 90 1", "jam 310 1", "pie 420 0", "rum 900 0", "tea 500 0"]);
    t.strictSame(await select(box, "SELECT count(*) FROM sale"), ["2"]);
  });
});
