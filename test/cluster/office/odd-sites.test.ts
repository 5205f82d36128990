import { chmod, mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import fc from "fast-check";
import { t } from "tap";
import { OfficeStore } from "../../../agent/head-office/database/office-store.ts";
import { openPostgres } from "../../../agent/head-office/database/postgres.ts";
import { openSqliteFile } from "../../../agent/head-office/database/sqlite-file.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import type { Batch, Receipt } from "../../../agent/services/fleet/private-message.ts";
import { parameter, SEED } from "../../harness/parameter.ts";
import { Postgres } from "../../harness/postgres.ts";

/** Batches that no test can get from a healthy agent: those of a hostile site, a replaying broker, and a site that has lost messages. */

const directory = await mkdtemp(join(tmpdir(), "trivet-database-"));
await chmod(directory, 0o755);
const postgres = await Postgres.start(join(directory, "postgres"));
t.teardown(() => postgres.kill("SIGQUIT").then(() => rm(directory, { recursive: true, maxRetries: 10 })));
const databases = {
  PostgreSQL: openPostgres(new URL(postgres.url)),
  SQLite: await openSqliteFile(join(directory, "office.db")),
};

const reset = (...names: readonly string[]) => ({
  op: "reset",
  columns: names.map((name) => ({ name, type: "INTEGER" })),
  key: names.slice(0, 1),
});
const put = (op: string, id: number, cents: number) => ({ op, key: { id }, row: { id, cents } });

for (const [engine, database] of Object.entries(databases))
  await t.test(engine, async (t) => {
    const store = new OfficeStore(database, "shop", systemClock);
    const rows = async (sql: string) =>
      (await store.transaction(({ query }) => query(sql))).map((row) => row.join(" "));
    /** Returns a function that sends the next messages of a site's timeline. A payload that is not text is sent as JSON. */
    const siteOf = (site: string, header: Partial<Batch> = {}) => {
      let last = 0;
      return async (
        table: string,
        payloads: readonly unknown[],
        more: Partial<Batch> = {},
      ): Promise<Receipt | undefined> => {
        const messages = payloads.map((payload) => ({
          ...{ id: ++last, at: Number.MAX_SAFE_INTEGER, topic: `$rows/${table}` },
          text: typeof payload === "string" ? payload : JSON.stringify(payload),
        }));
        const usual = {
          timeline: "a",
          ancestors: [],
          previous: null,
          isPartial: false,
          backlog: 0,
          keepPurged: [],
        };
        return (await store.store([{ site, batch: { ...usual, ...header, last, messages, ...more } }]))
          .receipts[0];
      };
    };

    await t.test("a site cannot write to a table that is not the collector's", async (t) => {
      await rows("CREATE TABLE payroll (id integer, cents integer)");
      const send = siteOf("thief");
      for (const table of ["Payroll", "trivet_site", "pg_class", "sqlite_schema"])
        t.match(await send(table, [reset("id", "cents"), put("insert", 1, 5)]), {
          scans: { length: 0 },
          problem: /payroll, because its name is taken/,
        });
      t.strictSame(await rows("SELECT * FROM payroll"), []);
    });

    await t.test("a site may create only so many tables and columns", async (t) => {
      const [many, wide] = [siteOf("many"), siteOf("wide")];
      for (let nth = 1; nth <= 100; nth++) await many(`t${nth}`, [reset("id")]);
      t.match(await many("t101", [reset("id")]), { problem: /t101, because this site has created too many/ });
      await rows("UPDATE trivet_stream SET created_tables = 0, created_columns = 0 WHERE site = 'many'");
      await store.requestCheck("many", "t101");
      t.strictSame((await many("t101", []))?.scans, [{ table: "t101", buckets: null }]);
      t.equal((await many("t101", [reset("id")]))?.problem, null, "a person can allow more");
      for (let nth = 0; nth < 6; nth++)
        await wide(`t${1 + (nth % 3)}`, [
          reset(...Array.from({ length: 400 }, (_, column) => `c${nth}_${column}`)),
        ]);
      t.strictSame(await rows("SELECT created_columns FROM trivet_stream WHERE site = 'wide'"), ["2000"]);
      t.match(await wide("t3", [{ op: "insert", key: { c5_0: 1 }, row: { c5_0: 1 } }]), {
        problem: /t3\.c5_0 cannot hold/,
      });
      t.strictSame(await rows("SELECT _odd FROM t3"), ['{"c5_0":"1"}']);
    });

    await t.test("a snapshot that lacks a part removes nothing", async (t) => {
      const send = siteOf("lossy");
      await send("sale", [
        reset("id", "cents"),
        put("snapshot", 1, 5),
        put("snapshot", 2, 7),
        { op: "complete", since: 1, rows: 2 },
      ]);
      const receipt = await send("sale", [
        reset("id", "cents"),
        put("snapshot", 2, 7),
        { op: "complete", since: 5, rows: 2 },
      ]);
      t.strictSame(receipt?.scans, [{ table: "sale", buckets: null }]);
      t.strictSame(await rows("SELECT sum(cents) FROM sale WHERE site = 'lossy'"), ["12"]);
    });

    await t.test("a restored file without a position is matched by key, and loses no row", async (t) => {
      await siteOf("dump")("sale", [
        reset("id", "cents"),
        { op: "complete", since: 1, rows: 0 },
        put("insert", 1, 5),
        put("insert", 2, 7),
      ]);
      const restored = [
        reset("id", "cents"),
        put("insert", 2, 100),
        put("snapshot", 1, 5),
        put("snapshot", 2, 100),
      ];
      await siteOf("dump", { timeline: "b", ancestors: null })("sale", [
        ...restored,
        { op: "complete", since: 1, rows: 2 },
      ]);
      t.strictSame(await rows("SELECT sum(cents), count(gone_at) FROM sale WHERE site = 'dump'"), ["112 1"]);
    });

    await t.test("a new primary key does not count the rows twice", async (t) => {
      const send = siteOf("rekeyed", { keepPurged: ["Sale"] });
      await send("sale", [
        reset("id", "cents"),
        put("snapshot", 1, 5),
        { op: "complete", since: 1, rows: 1 },
      ]);
      const row = { op: "snapshot", key: { id: 1, till: 2 }, row: { id: 1, till: 2, cents: 5 } };
      await send("sale", [
        reset(),
        { ...reset("id", "till", "cents"), key: ["id", "till"] },
        row,
        { op: "complete", since: 5, rows: 1 },
      ]);
      t.strictSame(await rows("SELECT cents, till FROM sale WHERE site = 'rekeyed'"), ["5 2"]);
    });

    await t.test("a replayed batch does not release half of a transaction", async (t) => {
      const send = siteOf("replayed");
      const total = () => rows("SELECT count(*) FROM sale WHERE site = 'replayed'");
      await send("sale", [reset("id", "cents")]);
      await send("sale", [put("insert", 1, 5)], { isPartial: true });
      await send("sale", [], { last: 1 });
      t.strictSame(await total(), ["0"]);
      await send("sale", [put("insert", 2, 5)]);
      t.strictSame(await total(), ["2"]);
    });

    await t.test("no message makes the database refuse a batch", async (t) => {
      const text = fc.oneof(
        fc.string({ unit: "binary", maxLength: 5 }),
        fc.constantFrom(
          "",
          "id",
          "ID",
          "site",
          "xmin",
          "_key",
          "__proto__",
          '"',
          "'",
          "$1",
          "\\",
          "\0",
          "\ud800",
          "é".repeat(3_000),
          "NaN",
          "-0",
        ),
      );
      const value = fc.oneof(
        text,
        fc.double(),
        fc.maxSafeInteger(),
        fc.record({ hex: text }),
        fc.record({ omitted: fc.nat() }),
        fc.jsonValue(),
      );
      const row = fc.dictionary(text, value, { maxKeys: 3 });
      const column = fc.record({
        name: text,
        type: fc.constantFrom("", "INT", "REAL", "DECIMAL", "BLOB", "');--"),
      });
      const since = fc.nat(50);
      const payload = fc.oneof(
        fc.record({ op: fc.constantFrom("insert", "update", "snapshot", "delete"), key: row, row }),
        fc.record({ op: fc.constant("reset"), columns: fc.array(column), key: fc.array(text) }),
        fc.record({ op: fc.constant("add column"), column, value }),
        fc.record({ op: fc.constant("complete"), since, rows: fc.nat(2) }),
        fc.record({
          op: fc.constant("checksums"),
          since,
          rows: since,
          columns: fc.array(text),
          sums: fc.constant(Array(256).fill(1)),
        }),
        fc.constantFrom("1e999999", `${"[".repeat(50_000)}${"]".repeat(50_000)}`, "\0", '"\\ud800"', "{"),
      );
      const sites = ["a", "b"].map((timeline) =>
        siteOf("fuzz", { timeline, ancestors: [{ timeline: "a", id: 2 ** 50 }] }),
      );
      const table = fc.oneof({ arbitrary: fc.constant("fuzz"), weight: 5 }, { arbitrary: text, weight: 1 });
      const property = fc.asyncProperty(
        fc.constantFrom(...sites),
        table,
        fc.array(payload),
        async (send, name, payloads) => {
          await send(name, payloads);
          await store.requestCheck("fuzz", "fuzz").catch(() => undefined);
        },
      );
      await t.resolves(
        fc.assert(property, { numRuns: parameter("RUNS", 150), seed: SEED, endOnFailure: true }),
      );
    });

    await t.test("a database serves one fleet", async (t) => {
      await t.rejects(new OfficeStore(database, "towers", systemClock).store([]), {
        code: "database-unusable",
        message: /fleet shop/,
      });
    });
  });
