import { writeFile } from "node:fs/promises";
import { type Test, t } from "tap";
import { BUNDLE } from "../../harness/bundle.ts";
import { connectDevice } from "../../harness/clients/mqtt-site.ts";
import { Company, ENGINES, type Engine } from "../../harness/fleet/company.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { operate } from "../../harness/key-cluster.ts";
import { OLD_NODE, pathOf, RELEASED_BUNDLE } from "../../harness/programs.ts";

const TABLES = { captured: ["card", "sale", "item", "serial"], kept: ["sale"], columns: {} };
const SCHEMA = [
  "CREATE TABLE card (id BINARY(16) PRIMARY KEY)",
  "CREATE TABLE item (sku TEXT COLLATE NOCASE PRIMARY KEY, photo BLOB)",
  "CREATE TABLE sale (id INTEGER PRIMARY KEY, card BINARY(16) REFERENCES card, sku TEXT REFERENCES item, cents INT)",
  "CREATE TABLE serial (id SERIAL PRIMARY KEY, cents INT)",
];
const SELL = "INSERT INTO sale SELECT NULL, id, 'TEA', 100 FROM card";
const REFILL = [
  "CREATE TABLE copy AS SELECT * FROM sale",
  "DELETE FROM sale",
  "INSERT INTO sale SELECT * FROM copy",
  "DROP TABLE copy",
];
const SALES = `SELECT count(DISTINCT card.id), count(*), sum(cents), count(sale.purged_at)
  FROM card JOIN sale ON card = card.id JOIN item USING (sku)`;
const SERIALS = "SELECT count(*), sum(cents) FROM serial";
const PHOTO = "SELECT length(photo) FROM item";

async function followSite(t: Test, engine: Engine): Promise<void> {
  const company = await Company.open(t, engine, { sites: ["0421"], tables: TABLES });
  const { office } = company;
  const document = await office.read("fleet.yaml");
  await writeFile(office.path("fleet.yaml"), document.replace(/^send: .*topics: \[/m, '$&"fridge/#", '));
  await office.run("fleet publish");
  const program = [pathOf(OLD_NODE), pathOf(RELEASED_BUNDLE), "agent"];
  office.boxBuild = { node: [], program };
  const [port = 0] = await freePorts(1);
  const shop = await company.openSite("0421", `--device-mqtt=127.0.0.1:${port}`);
  const { box } = shop;
  const problems = async () =>
    (await company.view("0421")).tables.flatMap(({ table, problem }) => (problem ? table : [])).toSorted();

  await t.test(
    "while it runs that release, the numbers are right, or status says which are not",
    async (t) => {
      await shop.execute(...SCHEMA);
      await company.untilCurrent("0421", shop);
      await shop.execute(
        "INSERT INTO card VALUES (x'f0'), (x'f1'), (x'f2'), (x'f3')",
        "INSERT INTO item VALUES ('Tea', randomblob(90000))",
        "INSERT INTO serial (cents) VALUES (1), (2), (4)",
        SELL,
      );
      await shop.execute(...REFILL);
      await shop.execute("DELETE FROM sale WHERE id = 1");
      await company.untilRows("0421", "SELECT id FROM sale WHERE purged_at IS NOT NULL", "1");
      t.strictSame(await company.rows(SALES), ["4 4 400 1"]);
      t.strictSame(await company.rows(SERIALS), ["3 7"]);
      t.strictSame(await company.rows(PHOTO), ["-"]);
      t.strictSame(await problems(), ["item", "serial"]);
      t.match(await office.until("fleet status 0421", /cannot tell some rows of serial apart/), /degraded/);
      await shop.execute("DELETE FROM serial WHERE cents = 2");
    },
  );

  await t.test("once it is upgraded, all of them are right", async (t) => {
    await box.kill();
    program.splice(0, 2, process.execPath, BUNDLE);
    box.start("--upgrade-delay=0");
    await shop.execute(SELL);
    await shop.execute(...REFILL);
    await company.until("0421", problems, []);
    await company.untilCurrent("0421", shop);
    t.strictSame(await company.rows(SALES), ["4 8 800 1"]);
    t.strictSame(await company.rows(SERIALS), ["2 5"]);
    t.strictSame(await company.rows(PHOTO), ["90000"]);
    t.strictSame(await problems(), []);
  });

  if (engine === "SQLite")
    await t.test("a retained message that its rebuild brings back does not arrive again", async (t) => {
      const arrived = "SELECT payload FROM trivet_message WHERE topic = 'fridge/1' ORDER BY received_at, id";
      const publish = async (payload: string) =>
        (await connectDevice(t, port)).publishAsync("fridge/1", payload, { qos: 1, retain: true });
      await publish("4");
      await company.untilRows("0421", arrived, "4");
      const backup = office.path("site.db");
      await shop.backUp(backup);
      await shop.wipe();
      await company.untilCurrent("0421", shop);
      t.match(await operate(box, "restore", backup, "--all", "--yes", "--no-backup"), /1 retained message/);
      for (const payload of ["4", "5"]) await publish(payload);
      await company.until("0421", async () => (await company.rows(arrived)).at(-1), "5");
      t.strictSame(await company.rows(arrived), ["4", "4", "5"]);
    });
}

t.jobs = ENGINES.length;
for (const engine of ENGINES) t.test(`a site of the last release: ${engine}`, (t) => followSite(t, engine));
