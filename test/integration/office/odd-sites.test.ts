import { setTimeout as delay } from "node:timers/promises";
import * as fc from "fast-check";
import { t } from "tap";
import { systemClock } from "../../../agent/platform/clock.ts";
import type { Batch, Receipt } from "../../../agent/protocol/link/private-message.ts";
import { OfficeStore } from "../../../agent/server/database/office-store.ts";
import { changesOf } from "../../harness/fleet/thief.ts";
import { parameter, SEED } from "../../harness/parameter.ts";
import { openDatabases } from "./wired-site.ts";

/** Batches that no test can get from a healthy agent: those of a hostile site, a replaying broker, and a site that has lost messages. */

const USUAL = { timeline: "a", ancestors: [], previous: null, isPartial: false, backlog: 0, keepPurged: [] };
const FIRST_KEY = { keyId: "first", replaced: [] };
const reset = (...names: readonly string[]) => ({
  op: "reset",
  columns: names.map((name) => ({ name, type: "INTEGER" })),
  key: names.slice(0, 1),
});
const put = (op: string, id: number, cents: number) => ({ op, key: { id }, row: { id, cents } });

for (const [engine, database] of Object.entries(await openDatabases(t)))
  await t.test(engine, async (t) => {
    const store = new OfficeStore(database, "shop", systemClock);
    const rows = async (sql: string) =>
      (await store.transaction(({ query }) => query(sql))).map((row) => row.join(" "));
    /**
     * Returns a function that sends the next messages of a site's timeline. A payload that is not text is sent as JSON. The default
     * slice is the shortest, which interrupts the work wherever that is possible.
     */
    const siteOf = (site: string, header: Partial<Batch> = {}, sliceMs = 0) => {
      let last = 0;
      return async (
        table: string,
        payloads: readonly unknown[],
        more: Partial<Batch> = {},
      ): Promise<Receipt | undefined> => {
        const messages = payloads.map((payload) => ({
          id: ++last,
          at: Number.MAX_SAFE_INTEGER,
          topic: `$rows/${table}`,
          text: typeof payload === "string" ? payload : JSON.stringify(payload),
        }));
        const batch = { ...USUAL, ...header, last, messages, ...more };
        for (;;) {
          const [outcome] = (await store.store([{ site, keys: FIRST_KEY, batch }], sliceMs)).outcomes;
          if (outcome?.receipt) return outcome.receipt;
        }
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

    await t.test("dates, times, booleans and JSON get their types, and no value is lost", async (t) => {
      const send = siteOf("typed");
      const types = {
        id: "INTEGER",
        at: "DATETIME",
        day: "DATE",
        opens: "TIME",
        paid: "BOOLEAN",
        extra: "JSON",
      };
      const columns = Object.entries(types).map(([name, type]) => ({ name, type }));
      const values = [
        { at: "2027-01-04 10:30:00", day: "2027-01-04", opens: "08:00:00", paid: 1 },
        {
          at: "2027-01-04T11:30:00.250+01:00",
          day: "2027-01-04T00:10:00+01:00",
          opens: "08:00",
          paid: "true",
          extra: '{"b": 1.0, "a": "\\u0000"}',
        },
        { at: 1799058600, day: 1799058600000, opens: "08:00:00.5", paid: 0, extra: "[]" },
        { at: 2461409.9375, day: "2027-01-04 23:59", opens: "08:00:00.1234567", paid: "F", extra: 5 },
      ];
      const insert = (row: object, nth: number) => ({
        op: "insert",
        key: { id: nth },
        row: { id: nth, ...row },
      });
      t.match(await send("typed", [{ op: "reset", columns, key: ["id"] }, ...values.map(insert)]), {
        problem: null,
      });
      const odd = { at: "2027-02-30 10:00:00", day: "soon", opens: "24:30", paid: 2, extra: "[1e99999]" };
      const receipt = await send("typed", [insert(odd, 4)]);
      // A new column with a default makes the collector read every row and write it again.
      await send("typed", [{ op: "add column", column: { name: "is_new", type: "BOOL" }, value: 1 }]);
      await send(
        "typed",
        [0, 1, 2, 3, 4].map((id) => ({ op: "delete", key: { id } })),
      );
      const kept = await rows(
        "SELECT content FROM trivet_history WHERE name = 'typed' ORDER BY id DESC LIMIT 5",
      );
      t.strictSame(
        kept.toReversed().map((row) => Object.fromEntries(JSON.parse(row).values)),
        [...values, odd].map((row, id) =>
          Object.fromEntries(
            Object.entries({ id, ...row, is_new: 1 }).map(([name, value]) => [name, `${value}`]),
          ),
        ),
      );
      if (engine === "SQLite") return;
      t.match(receipt, { problem: /typed.at cannot hold/ });
      await send("typed", [...values, odd].map(insert));
      t.strictSame(
        await rows(
          "SELECT date_trunc('minute', at), day, opens < '08:01', paid, extra -> 'b', _odd IS NULL FROM typed ORDER BY id",
        ),
        [
          "2027-01-04 10:30:00+00 2027-01-04 t t  t",
          "2027-01-04 10:30:00+00 2027-01-04 t t 1.0 f",
          "2027-01-04 10:30:00+00 2027-01-04 t f  f",
          "2027-01-04 10:30:00+00 2027-01-04 t f  f",
          "     f",
        ],
      );
      await send("typed", [
        insert({ at: 20270104103000, day: 20270104, extra: "[".repeat(20_000) + "]".repeat(20_000) }, 5),
      ]);
      t.strictSame(await rows("SELECT at, day, extra FROM typed WHERE id = 5"), [
        "2027-01-04 10:30:00+00 2027-01-04 ",
      ]);
    });

    await t.test("the changes that a restore takes back are kept, and are reported once", async (t) => {
      const complete = (since: number, count: number) => ({ op: "complete", since, rows: count });
      const before = siteOf("bar", { keepPurged: ["tab"] });
      await before("tab", [
        reset("id", "cents"),
        complete(1, 0),
        ...[1, 2, 3, 4].map((id) => put("insert", id, 0)),
      ]);
      const ancestors = [{ timeline: "a", id: 6 }];
      // Tabs 1 and 2 are paid, 3 gets another key, 4 is only touched, and 5 is new.
      await before("tab", [
        put("update", 1, 480),
        put("update", 2, 90),
        { ...put("update", 9, 0), key: { id: 3 } },
        put("update", 4, 0),
        put("insert", 5, 7),
      ]);
      const snapshot = [
        reset("id", "cents"),
        put("update", 2, 15),
        put("snapshot", 1, 0),
        put("snapshot", 2, 15),
        put("snapshot", 3, 0),
        put("snapshot", 4, 0),
        complete(1, 4),
      ];
      await siteOf("bar", { timeline: "b", ancestors, keepPurged: ["tab"] })("tab", snapshot);
      const undone =
        "SELECT key, lost ->> 'cents', restored ->> 'cents' FROM trivet_undone WHERE site = 'bar' ORDER BY key";
      t.strictSame(await rows(undone), ['["1"] 480 0', '["2"] 90 15', '["3"]  0', '["9"] 0 ']);
      t.strictSame(await rows("SELECT id, cents FROM tab WHERE gone_at IS NULL ORDER BY id"), [
        "1 0",
        "2 15",
        "3 0",
        "4 0",
      ]);
      await siteOf("bar", { timeline: "c", ancestors: [...ancestors, { timeline: "b", id: 7 }] })(
        "tab",
        snapshot,
      );
      t.equal((await rows(undone)).length, 4, "a restore that takes nothing back adds nothing");
      t.match(await rows("SELECT event FROM trivet_event WHERE site = 'bar' AND event LIKE '%taken back%'"), {
        length: 1,
        0: /4 rows of tab/,
      });
    });

    await t.test("so is a deletion that a restore takes back", async (t) => {
      const rest = [reset("id", "cents"), put("snapshot", 1, 5), { op: "complete", since: 1, rows: 1 }];
      await siteOf("void")("voided", [...rest, { op: "delete", key: { id: 1 } }]);
      await siteOf("void", { timeline: "b", ancestors: [{ timeline: "a", id: 3 }] })("voided", rest);
      t.strictSame(await rows("SELECT lost, restored ->> 'cents' FROM trivet_undone WHERE site = 'void'"), [
        " 5",
      ]);
    });

    await t.test("a site may create only so many tables and columns", async (t) => {
      const many = siteOf("many", {}, 60_000);
      const wide = siteOf("wide", {}, 60_000);
      for (let nth = 1; nth <= 100; nth++) await many(`t${nth}`, [reset("id")]);
      t.match(await many("t101", [reset("id")]), { problem: /t101, because this site has created too many/ });
      await rows("UPDATE trivet_stream SET created_tables = 0, created_columns = 0 WHERE site = 'many'");
      await store.requestCheck("many", "t101");
      t.strictSame((await many("t101", []))?.scans, [{ table: "t101", buckets: null }]);
      t.equal((await many("t101", [reset("id")]))?.problem, null, "a person can allow more");
      const created = () => rows("SELECT created_columns FROM trivet_stream WHERE site = 'wide'");
      const widen = (table: string, nth: number) =>
        wide(table, [reset(...Array.from({ length: 400 }, (_, column) => `c${nth}_${column}`))]);
      for (let nth = 0; nth < 3; nth++) await widen("t1", nth);
      t.strictSame(await created(), ["499"]);
      await many("t1", [reset("id", "honest")]);
      await t.resolves(rows("SELECT honest FROM t1"), "the others can still add to that table");
      for (const table of ["t2", "t3", "t4", "t5", "t6"]) await widen(table, 5);
      t.strictSame(await created(), ["2000"]);
      t.match(await wide("t6", [{ op: "insert", key: { c5_0: 1 }, row: { c5_0: 1 } }]), {
        problem: /t6\.c5_0 cannot hold/,
      });
      t.strictSame(await rows("SELECT _odd FROM t6"), ['{"c5_0":"1"}']);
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

    await t.test("a restored row overwrites no other row with its key", async (t) => {
      const bill = (op: string, receipt: number, cents: number) => ({
        op,
        key: { id: 1 },
        row: { id: 1, receipt, cents },
      });
      /** The reset has the id `since`. Head office never sees the insert of a row that first arrives this way. */
      const snapshot = (since: number, ...rows: readonly object[]) => [
        reset("id", "receipt", "cents"),
        ...rows,
        { op: "complete", since, rows: rows.length },
      ];
      const play = (
        site: string,
        timeline: string,
        history: Record<string, number>,
        messages: readonly object[],
      ) => {
        const ancestors = Object.entries(history).map(([timeline, id]) => ({ timeline, id }));
        return siteOf(site, { timeline, ancestors, keepPurged: ["bill"] })("bill", messages);
      };
      const billsOf = (site: string) =>
        rows(
          `SELECT receipt, cents, count(gone_at), count(purged_at) FROM bill WHERE site = '${site}' GROUP BY receipt, cents, _born ORDER BY _born`,
        );

      await play("twins", "a", {}, [...snapshot(1), ...snapshot(3, bill("snapshot", 11, 9))]);
      await play("twins", "b", { a: 2 }, [
        ...snapshot(1),
        ...snapshot(3, bill("snapshot", 22, 5)),
        bill("update", 22, 6),
      ]);
      await play("twins", "c", { a: 2, b: 3 }, snapshot(1, bill("snapshot", 22, 5)));
      t.strictSame(
        await billsOf("twins"),
        ["11 9 1 0", "22 5 0 0"],
        "not an older gone row, if the row was corrected after the backup",
      );

      await play("tied", "a", {}, [...snapshot(1), ...snapshot(3, bill("snapshot", 11, 9))]);
      await play("tied", "b", { a: 2 }, [...snapshot(1), ...snapshot(3, bill("snapshot", 22, 9))]);
      const tie = await play("tied", "c", { a: 2, b: 3 }, snapshot(1, bill("snapshot", 33, 9)));
      t.match(tie?.problem, "cannot tell some rows of bill apart", "a tie is a problem");

      const purge = { op: "delete", key: { id: 1 } };
      await play("undone", "a", {}, [
        ...snapshot(1),
        bill("insert", 11, 9),
        purge,
        ...snapshot(5, bill("snapshot", 22, 5)),
      ]);
      await play("undone", "b", { a: 3 }, snapshot(1, bill("snapshot", 11, 9)));
      await play("undone", "c", { a: 4 }, [reset("id", "receipt", "cents"), bill("insert", 33, 1)]);
      t.strictSame(
        await billsOf("undone"),
        ["11 9 0 1", "22 5 1 0", "33 1 0 0"],
        "not a purged row that an earlier restore had brought back",
      );

      await play("undone", "d", { a: 5 }, snapshot(1, bill("snapshot", 22, 5)));
      await play("undone", "e", { a: 7 }, [reset("id", "receipt", "cents"), bill("insert", 22, 6)]);
      t.strictSame(
        await billsOf("undone"),
        ["11 9 0 1", "22 6 0 0", "33 1 1 0"],
        "and a REPLACE finds a row that was once revived",
      );
      await play("undone", "f", { a: 5, d: 3 }, [reset("id", "receipt", "cents"), bill("insert", 22, 7)]);
      t.strictSame(await billsOf("undone"), ["11 9 0 1", "22 7 0 0", "33 1 1 0"], "on either timeline");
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

    await t.test("nor does a key in another order, or a restore that undoes the new key", async (t) => {
      const header = { keepPurged: ["sale"] };
      const snapshot = (since: number, key: readonly ("id" | "till")[]) => {
        const row = { id: 1, till: 2, cents: 5 };
        return [
          { ...reset("id", "till", "cents"), key },
          { op: "snapshot", key: Object.fromEntries(key.map((name) => [name, row[name]])), row },
          { op: "complete", since, rows: 1 },
        ];
      };
      const total = () => rows("SELECT sum(cents) FROM sale WHERE site = 'reordered'");
      await siteOf("reordered", header)("sale", [
        ...snapshot(1, ["id", "till"]),
        ...snapshot(4, ["till", "id"]),
      ]);
      t.strictSame(await total(), ["5"]);
      const restored = siteOf("reordered", {
        ...header,
        timeline: "b",
        ancestors: [{ timeline: "a", id: 3 }],
      });
      await restored("sale", snapshot(1, ["id", "till"]));
      t.strictSame(await total(), ["5"]);
    });

    await t.test("a row that a REPLACE has removed is not kept as purged", async (t) => {
      await siteOf("retried", { keepPurged: ["sale"] })("sale", [
        reset("id", "cents"),
        put("insert", 1, 5),
        put("insert", 2, 5),
        { op: "delete", key: { id: 1 }, replaced: true },
      ]);
      t.strictSame(await rows("SELECT id FROM sale WHERE site = 'retried'"), ["2"]);
    });

    await t.test("a number in a text counts, or is a problem, also in a row that is purged", async (t) => {
      const send = siteOf("texts", { keepPurged: ["price"] });
      const insert = (id: number, cents: string) => ({ op: "insert", key: { id }, row: { id, cents } });
      t.equal(
        (await send("price", [reset("id", "cents"), insert(1, "007"), insert(2, "3.0")]))?.problem,
        null,
      );
      t.match(await send("price", [insert(3, "0.50"), { op: "delete", key: { id: 3 } }]), {
        problem: /price\.cents cannot hold/,
      });
      const snapshot = (since: number) =>
        send("price", [reset("id", "cents"), { op: "complete", since, rows: 0 }]);
      t.match(await snapshot(6), { problem: /price\.cents cannot hold/ });
      await rows("ALTER TABLE price DROP COLUMN cents");
      await rows("ALTER TABLE price ADD COLUMN cents numeric");
      t.equal((await snapshot(8))?.problem, null);
      t.strictSame(await rows("SELECT sum(cents) FROM price"), ["10.5"]);
    });

    await t.test("a row that the database refuses blocks neither its site nor its table", async (t) => {
      const send = siteOf("refused");
      await send("strict", [reset("id", "cents"), put("insert", 1, 5)]);
      await rows("CREATE UNIQUE INDEX once ON strict (cents)");
      t.match(await send("strict", [put("insert", 2, 5)]), {
        outcome: "stored",
        problem: /has refused a row of strict \(.*unique/i,
      });
      await send("strict", [put("insert", 3, 7)]);
      t.strictSame(await rows("SELECT id FROM strict ORDER BY id"), ["1", "3"]);
      t.strictSame(await rows("SELECT count(*) FROM trivet_message WHERE site = 'refused'"), ["4"]);
    });

    await t.test("head office stops asking for a snapshot that never arrives whole", async (t) => {
      const send = siteOf("endless");
      const attempt = (since: number) =>
        send("sale", [reset("id", "cents"), { op: "complete", since, rows: 1 }]);
      for (const since of [1, 3]) t.equal((await attempt(since))?.scans.length, 1);
      t.match(await attempt(5), { scans: { length: 0 }, problem: /keep arriving incomplete/ });
    });

    await t.test("a table may have the name of an alias", async (t) => {
      for (const name of ["v", "t", "excluded"]) {
        const added = { op: "add column", column: { name: "vat", type: "INT" }, value: 3 };
        await siteOf(`alias ${name}`)(name, [reset("id", "cents"), put("insert", 1, 5), added]);
        t.strictSame(await rows(`SELECT cents, vat FROM "${name}"`), ["5 3"]);
      }
    });

    if (engine === "PostgreSQL")
      await t.test("a long query delays only the sites that add a column", async (t) => {
        const adder = siteOf("adder");
        const seller = siteOf("seller");
        for (const send of [adder, seller]) await send("sale", [reset("id", "cents")]);
        await store.read(async ({ query }) => {
          await query("SELECT count(*) FROM sale");
          await t.rejects(adder("sale", [reset("id", "cents", "tip")]), /waits for a long query/);
          t.match(await seller("sale", [put("insert", 1, 5)]), { outcome: "stored" });
        });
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
        id: fc.option(text, { nil: undefined }),
        replaces: fc.option(text, { nil: undefined }),
        type: fc.constantFrom(
          "",
          "INT",
          "REAL",
          "DECIMAL",
          "BLOB",
          "BOOL",
          "JSON",
          "DATE",
          "TIME",
          "DATETIME",
          "');--",
        ),
      });
      const since = fc.nat(50);
      // Few names and values, so that keys are reused and refer to each other.
      const names = fc.array(fc.constantFrom("id", "cents"), { maxLength: 2 });
      const reference = fc.record({ columns: names, table: fc.constant("fuzz"), to: names });
      const small = fc.record({ id: fc.nat(2), cents: fc.nat(2) }, { requiredKeys: ["id"] });
      const payload = fc.oneof(
        fc.record({ op: fc.constantFrom("insert", "update", "snapshot", "delete"), key: row, row }),
        fc.record({ op: fc.constant("reset"), columns: fc.array(column), key: fc.array(text) }),
        fc
          .record({ columns: names, key: names, dropped: names, references: fc.array(reference) })
          .map(({ columns, ...rest }) => ({ ...reset(...columns), ...rest })),
        fc.record({ op: fc.constantFrom("insert", "update", "snapshot", "delete"), key: small, row: small }),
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
        siteOf(
          "fuzz",
          { timeline, ancestors: [{ timeline: "a", id: 2 ** 50 }], keepPurged: ["fuzz"] },
          timeline === "a" ? 60_000 : 5,
        ),
      );
      const table = fc.oneof({ arbitrary: fc.constant("fuzz"), weight: 5 }, { arbitrary: text, weight: 1 });
      const property = fc.property(
        fc.constantFrom(...sites),
        table,
        fc.array(payload),
        async (send, name, payloads) => {
          await send(name, payloads);
          await store.requestCheck("fuzz", "fuzz").catch(() => undefined);
        },
      );
      const dump = () =>
        rows(
          "SELECT id, cents, purged_at, gone_at, _odd, _key, _born, _exact, _changed, _events, _shown, _displaced FROM fuzz ORDER BY _born",
        );
      const honest = [
        reset("id", "cents"),
        { op: "complete", since: 1, rows: 0 },
        put("insert", 1, 5),
        put("insert", 2, 7),
        { op: "delete", key: { id: 1 } },
      ];
      await sites[0]?.("fuzz", honest, { keepPurged: ["fuzz"] });
      await delay(2);
      const before = await dump();
      const sinceMs = Date.now();
      await t.resolves(
        fc.assert(property, { numRuns: parameter("RUNS", 150), seed: SEED, endOnFailure: true }),
      );
      t.strictNotSame(await dump(), before);
      const theft = { sinceMs, staying: [], tokenRevision: null };
      while (
        !(await store.replaceKey("fuzz", { keyId: "second", replaced: [{ keyId: "first", theft }] }, 0))
      );
      t.strictSame(await dump(), before, "and all of that can be undone");
      t.strictSame(await rows("SELECT count(*) FROM trivet_message WHERE site = 'fuzz'"), ["5"]);
      await t.rejects(
        siteOf("fuzz")("fuzz", []),
        /newer key/,
        "also if another collector still has the old key",
      );
    });

    await t.test("the end of a slice does not split a sale's transaction", async (t) => {
      await siteOf("split")("split", [reset("id", "cents")]);
      const sales = [1, 2, 3, 4].map((id) => put("insert", id, 5));
      const { messages, ...rest } = changesOf("split", 2, sales);
      const inPairs = messages.map((message, nth) => ({ ...message, at: Math.floor(nth / 2) }));
      const batch = { ...USUAL, ...rest, messages: inPairs };
      await store.store([{ site: "split", keys: FIRST_KEY, batch }], 0);
      t.strictSame(await rows("SELECT id FROM split ORDER BY id"), ["1", "2"]);
    });

    await t.test("a change to all of a site's rows goes on over several slices", async (t) => {
      const many = Array.from({ length: 4_500 }, (_, id) => put("insert", id, 1));
      const added = { op: "add column", column: { name: "vat", type: "INT" }, value: 2 };
      const total = () => rows("SELECT sum(vat), count(purged_at), count(gone_at) FROM large");
      const batch = {
        ...USUAL,
        ...changesOf("large", 1, [reset("id", "cents"), { op: "complete", since: 1, rows: 0 }, ...many]),
      };
      await store.store([{ site: "large", keys: FIRST_KEY, batch }], 60_000);
      await delay(2);
      const sinceMs = Date.now();
      const slices = async (more: Partial<Batch>): Promise<number> => {
        const next = [
          { site: "large", keys: FIRST_KEY, batch: { ...batch, keepPurged: ["large"], ...more } },
        ];
        for (let count = 1; ; count++) if ((await store.store(next, 0)).outcomes[0]?.receipt) return count;
      };
      t.ok((await slices(changesOf("large", 5_000, [added]))) >= 3);
      t.strictSame(await total(), ["9000 0 0"]);
      t.ok(
        (await slices(
          changesOf("large", 5_001, [reset("id", "cents"), { op: "complete", since: 5_001, rows: 0 }]),
        )) >= 3,
      );
      t.strictSame(await total(), ["9000 4500 0"]);
      t.ok(
        (await slices({
          timeline: "b",
          ancestors: [{ timeline: "a", id: 102 }],
          ...changesOf("large", 1, [reset("id", "cents")]),
        })) >= 3,
      );
      t.strictSame(await total(), ["9000 4400 4400"]);

      const theft = { sinceMs, staying: [], tokenRevision: null };
      let count = 1;
      while (
        !(await store.replaceKey("large", { keyId: "second", replaced: [{ keyId: "first", theft }] }, 0))
      )
        count++;
      t.ok(count >= 3, "and so does undoing it");
      t.strictSame(await rows("SELECT count(*), count(vat), count(purged_at), count(gone_at) FROM large"), [
        "4500 0 0 0",
      ]);
    });

    await t.test("a small message cannot make the rows huge", async (t) => {
      const send = siteOf("bloated");
      await send("bloat", [reset("id", "cents"), put("insert", 1, 5)]);
      const added = { op: "add column", column: { name: "note", type: "TEXT" }, value: "x".repeat(900_000) };
      t.match(await send("bloat", [added]), { outcome: "stored", problem: /The row is too large/ });
    });

    await t.test(
      "what the old key has claimed does not suppress the new key, even if nobody knows of a theft",
      async (t) => {
        const send = (site: string, keyId: string, more: Partial<Batch> & Pick<Batch, "last">) =>
          store.store(
            [{ site, keys: { keyId, replaced: [] }, batch: { ...USUAL, messages: [], ...more } }],
            60_000,
          );
        const first = changesOf("sale", 1, [put("insert", 1, 5)]);
        const second = changesOf("sale", 2, [put("insert", 2, 5)]);
        const previous = { timeline: "a", id: 1 };
        for (const [site, claim] of [
          ["jumped", { last: 2 ** 40 - 1 }],
          ["unconfirmed", second],
        ] as const) {
          for (const batch of [first, claim]) await send(site, "old", batch);
          await send(site, "new", { ...second, previous });
          t.strictSame(
            await rows(`SELECT id FROM trivet_message WHERE site = '${site}' ORDER BY id`),
            ["1", "2"],
            site,
          );
        }
      },
    );

    await t.test("a database serves one fleet", async (t) => {
      await t.rejects(new OfficeStore(database, "towers", systemClock).store([]), {
        code: "cannot-start",
        message: /fleet shop/,
      });
    });
  });
