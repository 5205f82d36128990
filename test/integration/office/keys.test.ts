import { type Test, t } from "tap";
import { systemClock } from "../../../agent/platform/clock.ts";
import { OfficeStore } from "../../../agent/server/database/office-store.ts";
import { parameter, SEED } from "../../harness/parameter.ts";
import { type Rng, seededRng } from "../../harness/rng.ts";
import { openDatabases, WiredSite } from "./wired-site.ts";

const TYPES = ["", "BINARY(16)", "UUID", "TEXT", "BLOB", "INT", "REAL", "DECIMAL"];
/** A key that is no such value, or a second form of one, is a problem of the site in PostgreSQL. All other keys must still join. */
const RICH_TYPES = ["DATETIME", "DATE", "BOOLEAN", "JSON"];
/** The values of a group look alike in one way or another. */
const LOOKALIKES = [
  ["1", "'1'", "x'31'", "'''1'''", "'x''31'''", "'01'", "' 1'", "'true'"],
  ["1.5", "'1.5'", "'1.50'", "x'312e35'", "9e999", "'Infinity'"],
  ["x'ff'", "x'fe'", "CAST(x'fd' AS TEXT)", "'\ufffd'", "'x''ff'''", "'ff'"],
  ["x'00'", "char(0)", "''", "x''", "'null'", "NULL", "NULL"],
  ["9223372036854775807", "9223372036854775806", "'9223372036854775807'", "-9223372036854775808"],
  ["'2027-01-04'", "'2027-01-04 00:00:00'", "'2027-01-04T00:00Z'", "20270104"],
  ["'a'", "'A'", "'a '", "x'61'", "printf('%.200c', 'a')", "CAST(printf('%.200c', 'a') AS BLOB)"],
];
/** Each collation has ways to write a key that it takes for the same. */
const SPELLINGS: Readonly<Record<string, readonly string[]>> = {
  BINARY: ["?"],
  NOCASE: ["?", "upper(?)", "lower(?)"],
  RTRIM: ["?", "? || ' '", "rtrim(?)"],
};
const ROUNDS = parameter("ROUNDS", 1);

/** Returns a function that draws one value as SQL. */
function valuesFrom({ pick, below }: Rng): () => string {
  const pool = [...pick(LOOKALIKES), ...pick(LOOKALIKES), "NULL"];
  const drawBytes = () => Buffer.from(Array.from({ length: 16 }, () => below(256))).toString("hex");
  return () => (below(5) === 0 ? `x'${drawBytes()}'` : pick(pool));
}

for (const [engine, database] of Object.entries(await openDatabases(t)))
  await t.test(engine, async (t) => {
    const office = new OfficeStore(database, "shop", systemClock);
    let sites = 0;
    const open = (t: Test, ...tables: readonly string[]) => WiredSite.open(t, office, `${++sites}`, tables);

    await t.test("members with binary keys stay apart, also without a declared foreign key", async (t) => {
      const shop = await open(t, "card", "visit");
      await shop.execute(
        "CREATE TABLE card (id BINARY(16) PRIMARY KEY)",
        "CREATE TABLE visit (id INTEGER PRIMARY KEY, card BINARY(16), cents INT)",
        "INSERT INTO card VALUES (x'f0'), (x'f1'), (x'f2'), (x'f3')",
        "INSERT INTO visit SELECT NULL, id, 100 FROM card",
      );
      await shop.settle();
      t.strictSame(
        await shop.rows("SELECT count(DISTINCT c.id), sum(cents) FROM card AS c JOIN visit ON card = c.id"),
        ["4 400"],
      );
      t.strictSame(await shop.rows("SELECT min(id) FROM card"), ["x'f0'"]);
    });

    await t.test("a text is quoted only once its column has a number that looks the same", async (t) => {
      const shop = await open(t, "tag");
      await shop.execute(
        "CREATE TABLE tag (id PRIMARY KEY, n INT)",
        "INSERT INTO tag VALUES ('1', 1), ('a', 2)",
      );
      await shop.settle();
      t.strictSame(await shop.rows("SELECT id FROM tag ORDER BY n"), ["1", "a"]);
      await shop.execute("INSERT INTO tag VALUES (1, 3)");
      await shop.settle();
      t.strictSame(await shop.rows("SELECT id FROM tag ORDER BY n"), ["'1'", "a", "1"]);
    });

    await t.test("a migration that changes the key's type doubles no row", async (t) => {
      const shop = await open(t, "retyped");
      shop.header = { keepPurged: ["retyped"] };
      await shop.execute("CREATE TABLE retyped (id INT PRIMARY KEY)", "INSERT INTO retyped VALUES (1), (2)");
      await shop.execute(
        "DROP TABLE retyped",
        "CREATE TABLE retyped (id TEXT PRIMARY KEY)",
        "INSERT INTO retyped VALUES (1), (2)",
      );
      await shop.settle();
      t.strictSame([await shop.rows("SELECT count(*) FROM retyped"), shop.problem], [["2"], null]);
    });

    await t.test("NULL keys are a problem until the site's format tells such rows apart", async (t) => {
      const shop = await open(t, "serial");
      const total = () => shop.rows("SELECT count(*), sum(cents) FROM serial");
      await shop.execute("CREATE TABLE serial (id SERIAL PRIMARY KEY, cents INT)");
      await shop.settle();
      await shop.execute("INSERT INTO serial (cents) VALUES (1), (2), (4)");
      await shop.settle();
      t.strictSame(await total(), ["3 7"]);
      t.match(shop.problem, "cannot tell some rows of serial apart");
      await shop.execute("UPDATE serial SET cents = 8 WHERE cents = 4");
      await shop.upgrade();
      await shop.execute("DELETE FROM serial WHERE cents = 2");
      await shop.settle();
      t.strictSame([await total(), shop.problem], [["2 9"], null]);
    });

    await t.test("a foreign key shows its parent's spelling, also in a purged row", async (t) => {
      const shop = await open(t, "item", "sold");
      shop.header = { keepPurged: ["sold"] };
      shop.sliceMs = 60_000;
      const joined = async () => {
        await shop.settle();
        return shop.rows("SELECT sku, sum(cents) FROM item JOIN sold USING (sku) GROUP BY sku ORDER BY 2");
      };
      await shop.execute(
        "CREATE TABLE item (sku TEXT COLLATE NOCASE PRIMARY KEY, ean TEXT COLLATE RTRIM UNIQUE)",
        "CREATE TABLE sold (id INTEGER PRIMARY KEY, sku TEXT REFERENCES item, ean TEXT REFERENCES item (ean), cents INT)",
        "INSERT INTO item VALUES ('Tea', '40')",
      );
      await shop.settle();
      await shop.execute(
        "INSERT INTO sold VALUES (1, 'TEA', '40 ', 1), (2, 'tea', '40', 2), (3, 'Tea', NULL, 4)",
      );
      await shop.execute("DELETE FROM sold WHERE id = 2");
      t.strictSame(await joined(), ["Tea 7"]);
      t.strictSame(await shop.rows("SELECT sum(cents) FROM item JOIN sold USING (ean)"), ["3"]);
      t.strictSame(await shop.rows("SELECT _odd FROM sold WHERE id = 2"), ['{"sku":"tea"}']);
      await shop.execute("UPDATE item SET sku = 'TEA'");
      t.strictSame([await joined(), shop.problem], [["TEA 7"], null]);
      await shop.execute("UPDATE item SET ean = '40  '");
      await shop.settle();
      t.strictSame(await shop.rows("SELECT count(*) FROM item JOIN sold USING (ean) WHERE id = 1"), ["1"]);
    });

    await t.test("another spelling in a column that two foreign keys share is a problem", async (t) => {
      const shop = await open(t, "brand", "model", "unit");
      await shop.execute(
        "CREATE TABLE brand (name TEXT COLLATE NOCASE PRIMARY KEY)",
        "CREATE TABLE model (brand TEXT REFERENCES brand, n INT, PRIMARY KEY (brand, n))",
        "CREATE TABLE unit (id INTEGER PRIMARY KEY, brand TEXT, n INT, FOREIGN KEY (brand, n) REFERENCES model)",
        "INSERT INTO brand VALUES ('Acme')",
        "INSERT INTO model VALUES ('Acme', 1)",
      );
      await shop.settle();
      t.equal(shop.problem, null);
      await shop.execute("INSERT INTO model VALUES ('ACME', 1)");
      await shop.settle();
      t.match(shop.problem, "joins to brand may be wrong");
    });

    if (engine === "PostgreSQL")
      await t.test("two ways to write one time, as keys of a parent, are a problem", async (t) => {
        const shop = await open(t, "shift", "tip");
        await shop.execute(
          "CREATE TABLE shift (at DATETIME PRIMARY KEY)",
          "CREATE TABLE tip (id INTEGER PRIMARY KEY, at DATETIME REFERENCES shift)",
          "INSERT INTO shift VALUES ('2027-01-04T08:00Z'), ('2027-01-05T08:00Z')",
        );
        await shop.settle();
        t.equal(shop.problem, null);
        await shop.execute("INSERT INTO shift VALUES ('2027-01-04 08:00:00')");
        await shop.settle();
        t.match(shop.problem, "joins to shift may be wrong");
      });

    for (let seed = SEED; seed < SEED + ROUNDS; seed++)
      await t.test(`counts, sums and joins equal the site's for any keys: seed ${seed}`, async (t) => {
        const rng = seededRng(seed);
        const shop = await open(t);
        await shop.upgrade();
        for (const [nth, first] of [...TYPES, ...RICH_TYPES].entries()) {
          const types = rng.below(3) === 0 ? [first, rng.pick(TYPES)] : [first];
          const [parent, child] = ["parent", "child"].map((name) => `${name}_${seed}_${nth}`) as [
            string,
            string,
          ];
          const key = types.map((_, part) => `k${part}`);
          const collation = Object.keys(SPELLINGS)[(seed + nth) % 3] ?? "";
          const columns = types.map((type, part) => `k${part} ${type} COLLATE ${collation}`);
          const respell = (column: string) =>
            `iif(typeof(${column}) = 'text', ${rng.pick(SPELLINGS[collation] ?? []).replace("?", column)}, ${column})`;
          const draw = valuesFrom(rng);
          let serial = 0;
          const some = () => `rowid % 7 = ${rng.below(7)}`;
          const add = () =>
            `INSERT OR IGNORE INTO ${parent} VALUES (${key.map(draw)}, ${++serial}, ${rng.below(900)})`;
          const steps = [
            add,
            add,
            add,
            () => add().replace("IGNORE", "REPLACE"),
            () => `INSERT OR IGNORE INTO ${parent} VALUES (${key.map(draw)}, ${rng.below(serial)}, 1)`,
            () => `REPLACE INTO ${parent} VALUES (${key.map(draw)}, ${rng.below(serial)}, 2)`,
            () => `INSERT INTO ${child} SELECT NULL, ${key.map(respell)}, ${1 + rng.below(9)} FROM ${parent}`,
            () => `UPDATE ${parent} SET k0 = ${respell("k0")} WHERE ${some()}`,
            () => `UPDATE ${parent} SET cents = cents + 1 WHERE ${some()}`,
            () => `UPDATE OR IGNORE ${parent} SET ${rng.pick(key)} = ${draw()} WHERE ${some()}`,
            () => `DELETE FROM ${parent} WHERE ${some()}`,
          ];
          const walk = async () => {
            for (let step = 0; step < 4; step++)
              await shop.execute(...Array.from({ length: 6 }, () => rng.pick(steps)()));
          };
          await shop.execute(
            `CREATE TABLE ${parent} (${columns}, serial INT UNIQUE, cents INT, PRIMARY KEY (${key}))`,
            `CREATE TABLE ${child} (id INTEGER PRIMARY KEY, ${columns}, n INT,
              FOREIGN KEY (${key}) REFERENCES ${parent} ON UPDATE CASCADE ON DELETE CASCADE)`,
          );
          await walk();
          await shop.capture([parent, child]);
          for (const moment of ["the snapshot", "more changes"]) {
            await walk();
            await shop.settle();
            const isLimited = RICH_TYPES.includes(first) && engine === "PostgreSQL";
            const unshown = isLimited
              ? await shop.rows(`SELECT serial FROM ${parent} AS own WHERE (SELECT count(*) FROM ${parent}
                  WHERE (${key}) = (${key.map((column) => `own.${column}`)})) <> 1`)
              : [];
            const withoutNull = `SELECT serial FROM ${parent} WHERE ${key.map((column) => `${column} NOT NULL`).join(" AND ")}`;
            const excused = (await shop.ownRows(withoutNull)).filter((each) => unshown.includes(each));
            if (excused.length > 0)
              t.ok(
                await shop.problemOf(parent),
                `${types}: keys that PostgreSQL cannot show apart are a problem`,
              );
            const shown = `(SELECT * FROM ${parent} WHERE serial NOT IN (${[-1, ...excused]}))`;
            const queries = [
              `SELECT count(*), sum(cents) FROM ${parent}`,
              // A key with NULL equals no other key.
              `SELECT count(*) FROM ${shown} AS one JOIN ${parent} AS other USING (${key})`,
              `SELECT count(*), sum(cents * n), sum(serial * id) FROM ${shown} AS one JOIN ${child} USING (${key})`,
            ];
            for (const sql of queries)
              t.strictSame(
                await shop.rows(sql),
                await shop.ownRows(sql),
                `${types} ${collation}, after ${moment}: ${sql}`,
              );
          }
        }
      });
  });
