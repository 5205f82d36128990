import { execFileSync } from "node:child_process";
import { hash } from "node:crypto";
import { chmodSync } from "node:fs";
import { join } from "node:path";
import { type Test, t } from "tap";
import { systemClock } from "../../../agent/platform/clock.ts";
import { type Dialect, VALUE_TYPES } from "../../../agent/server/database/database.ts";
import { MIGRATIONS } from "../../../agent/server/database/migrations.ts";
import { OfficeStore } from "../../../agent/server/database/office-store.ts";
import { openPostgres } from "../../../agent/server/database/postgres.ts";
import { readFleetView, readSiteView } from "../../../agent/server/database/reports/read-views.ts";
import { openSqliteFile } from "../../../agent/server/database/sqlite-file.ts";
import { openOldOffice } from "../../fixtures/53a7e0c1/open.ts";
import { newDirectory } from "../../harness/bundle.ts";
import { ENGINES } from "../../harness/fleet/company.ts";
import { changesOf } from "../../harness/fleet/thief.ts";
import { Postgres } from "../../harness/postgres.ts";

/** Users' databases have run these migrations. Add the hash of a new one, and never change a line. */
const RELEASED = ["d93a67d97f021ccf", "e043c5523b8b2e22", "8e0f1c75848f92b1", "65102fd2b966663c"];

t.test("a released migration never changes", async (t) => {
  const types = Object.fromEntries(VALUE_TYPES.map((type) => [type, `<${type}>`]));
  const dialect = { types, serialKey: "<serial>", partitionedByReceipt: "<partitioned>" } as Dialect;
  const hashes = MIGRATIONS.map(({ statements, adds }) => {
    const text = JSON.stringify([statements(dialect).map((sql) => sql.replace(/\s+/g, " ")), adds]);
    return hash("sha256", text).slice(0, 16);
  });
  t.strictSame(hashes, RELEASED);
});

const SALES = `SELECT site, id, cents, paid, day, sku, gone_at, purged_at, _odd, _key, _born, _exact, _changed, _events
  FROM sale ORDER BY _born`;
const UNCHANGED = [
  SALES,
  "SELECT * FROM trivet_message ORDER BY timeline, id",
  "SELECT id, site, at, event FROM trivet_event ORDER BY id",
  "SELECT site, health, state, report FROM trivet_site ORDER BY site",
];

for (const engine of ENGINES)
  await t.test(`the database of 53a7e0c1: ${engine}`, async (t) => {
    const { desk, postgres } = await openOldOffice(t, engine);
    const database = postgres
      ? openPostgres(new URL(postgres.url))
      : await openSqliteFile(desk.path("head-office.db"));
    const query = (sql: string) => database.transaction(({ query }) => query(sql));
    const rows = async (sql: string) => (await query(sql)).map((row) => row.join(" "));
    const readAll = () => Promise.all(UNCHANGED.map(query));
    const startCollector = async () => {
      const store = new OfficeStore(database, "shop", systemClock, 100_000);
      await store.store([]);
      return store;
    };
    const before = await readAll();

    await t.test("a schema of no release is refused, and stays as it is", async (t) => {
      await query("ALTER TABLE trivet_stream ADD COLUMN keys text");
      const message = /schema that this release does not know: trivet_stream\.keys is unexpected/;
      await t.rejects(startCollector(), { code: "cannot-start", message });
      t.strictSame(await rows("SELECT version FROM trivet_schema"), ["1"]);
      await query("ALTER TABLE trivet_stream DROP COLUMN keys");
    });

    await t.test("the migration keeps every value", async (t) => {
      const store = await startCollector();
      t.strictSame(await readAll(), before);
      t.strictSame(await rows("SELECT name FROM trivet_table ORDER BY 1"), ["odd", "sale", "stock"]);
      t.strictSame(
        await query("SELECT site_, _shown_, _shown FROM stock WHERE sku = 'tea'"),
        [["shelf 1", "window", null]],
        "a site's column makes way for the collector's",
      );
      const options = { search: "", document: null, apps: new Map() };
      const fleet = await store.read((each, now) => readFleetView(each, { ...options, now }));
      t.match(fleet.sites.find(({ site }) => site === "0007")?.problems[0]?.text, /has no report/);
      const site = await store.read((each, now) => readSiteView(each, "0421", now));
      t.match(site?.report?.boxes[0], { name: "till" });
    });

    await t.test("the site's stream continues", async (t) => {
      const [[timelines] = []] = await query("SELECT timelines FROM trivet_stream");
      const [first, last] = JSON.parse(`${timelines}`);
      const batch = {
        timeline: last.timeline,
        ancestors: [{ timeline: first.timeline, id: 16 }],
        previous: { timeline: last.timeline, id: last.id },
        isPartial: false,
        backlog: 0,
        keepPurged: ["sale"],
        ...changesOf("sale", last.id + 1, [
          { op: "update", key: { id: 2 }, row: { id: 2, cents: 275 } },
          { op: "insert", key: { id: 1 }, row: { id: 1, cents: 111 } },
        ]),
      };
      const store = await startCollector();
      const { outcomes } = await store.store([{ site: "0421", keys: { keyId: "a", replaced: [] }, batch }]);
      t.hasStrict(outcomes[0]?.receipt, { outcome: "stored", problem: null });
      t.strictSame(await rows("SELECT id, cents FROM sale WHERE id > 0 AND cents > 0 ORDER BY id"), [
        "1 111",
        "2 275",
        "4 400",
        "9 900",
      ]);
      t.strictSame(await rows("SELECT cents FROM sale WHERE id < 0"), ["100"], "the purged row has made way");
    });

    await t.test("a later or a damaged schema is refused", async (t) => {
      await query("UPDATE trivet_schema SET version = 99");
      await t.rejects(startCollector(), /A newer release/);
      await query(`UPDATE trivet_schema SET version = ${MIGRATIONS.length}`);
      await query("DROP TABLE trivet_table");
      await t.rejects(startCollector(), { code: "cannot-start", message: /trivet_table\.name is missing/ });
    });
  });

for (const engine of ENGINES)
  await t.test(`the database of fe4f2127, which calls its schema version 1: ${engine}`, async (t) => {
    const directory = newDirectory("office");
    const archive = join(import.meta.dirname, "../../fixtures/fe4f2127/fleet.tar.gz");
    const members = ["--wildcards", "desk/head-office.db*", "head-office.sql"];
    execFileSync("tar", [
      "--extract",
      "--no-same-owner",
      "--file",
      archive,
      "--directory",
      directory,
      ...members,
    ]);
    const database =
      engine === "SQLite"
        ? await openSqliteFile(join(directory, "desk/head-office.db"))
        : await loadDump(t, directory);
    const query = (sql: string) => database.transaction(({ query }) => query(sql));
    const [[fleet] = []] = await query("SELECT fleet FROM trivet_schema");
    const [[site, timelines] = []] = await query("SELECT site, timelines FROM trivet_stream");
    const { timeline, id } = JSON.parse(`${timelines}`).at(-1);
    const sales = () => query("SELECT id, cents, purged_at, gone_at, _key, _born FROM sale ORDER BY _born");
    const before = await sales();
    await query("ALTER TABLE sale ADD COLUMN _key_types text");
    await query(`UPDATE sale SET _key_types = 'own', _odd = '{"photo":{"omitted":70000}}' WHERE id = 1`);

    const store = new OfficeStore(database, `${fleet}`, systemClock, 100_000);
    await store.store([]);
    t.strictSame(await sales(), before);
    t.strictSame(await query("SELECT _key_types_, _key_types FROM sale WHERE id = 1"), [["own", null]]);

    const batch = {
      timeline,
      ancestors: [],
      previous: { timeline, id },
      isPartial: false,
      backlog: 0,
      keepPurged: ["sale"],
      ...changesOf("sale", id + 1, [{ op: "update", key: { id: 1 }, row: { id: 1, cents: 7 } }]),
    };
    const { outcomes } = await store.store([{ site: `${site}`, keys: { keyId: "a", replaced: [] }, batch }]);
    t.strictSame(await query("SELECT cents FROM sale WHERE id = 1"), [["7"]], "a message finds its row");
    t.strictSame(
      outcomes[0]?.receipt?.scans,
      [{ table: "sale", buckets: null }],
      "large values are asked for",
    );
  });

async function loadDump(t: Test, directory: string) {
  const disk = newDirectory("database");
  chmodSync(disk, 0o755);
  const postgres = await Postgres.start(join(disk, "postgres"));
  t.teardown(() => postgres.kill("SIGQUIT"));
  await postgres.run("psql", "--set=ON_ERROR_STOP=1", `--file=${join(directory, "head-office.sql")}`);
  return openPostgres(new URL(postgres.url));
}
