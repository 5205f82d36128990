import { chmod, mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { t } from "tap";
import { Desk } from "../../harness/fleet/desk.ts";
import { openPublisher } from "../../harness/fleet/price-list.ts";
import { Postgres } from "../../harness/postgres.ts";

t.test("tables at the desk", async (t) => {
  const { office, trust } = await openPublisher(t, "0421", "--boxes=1");
  const box = await office.prepareBox("0421", "till", trust);
  box.start();
  await office.until("fleet status 0421", /health +ok/);
  const select = async (sql: string) => (await box.query(sql, "strong")).results?.[0]?.values;

  await t.test("the first list decides the columns", async (t) => {
    await office.write({
      "products.csv":
        '\ufeffsku;ean;name;cents;kg\r\n1;0012;"Tea; ""green""\n茶";250;0.1\r\n2;4006381333931;;-5;2\r\n3;7;c;1;1e3\r\n',
    });
    const { code, stderr } = await office.try("table publish product products.csv");
    t.equal(code, 0);
    t.match(stderr, "sku INTEGER, ean TEXT, name TEXT, cents INTEGER, kg REAL; key sku");
    await office.write({
      "products.csv": (await office.read("products.csv")).replace("250", "9007199254740993"),
    });
    await office.run("table publish product products.csv");
    t.strictSame(
      await select("SELECT sku, ean, name, cents || '', kg, typeof(kg) FROM product WHERE sku < 3"),
      [
        [1, "0012", 'Tea; "green"\n茶', "9007199254740993", 0.1, "real"],
        [2, "4006381333931", null, "-5", 2, "real"],
      ],
    );
    t.match(await office.run("table publish product products.csv"), /Nothing has changed/);
  });

  await t.test("bad input is refused before anything is sent", async (t) => {
    const header = "sku,ean,name,cents,kg\n";
    await office.write({
      "twice.csv": `${header}1,a,a,1,1\n2,a,a,1,1\n1,b,b,2,2\n`,
      "keyless.csv": `${header}1,a,a,1,1\n,a,a,1,1\n`,
      "typo.csv": `${header}1,a,a,"2,50",1\n2,a,a,1,heavy\n`,
      "short.csv": `${header}1,a,a,1,1\n`,
      "renumbered.csv": `${header}7,a,a,1,1\n8,a,a,1,1\n9,a,a,1,1\n`,
      "narrow.csv": "sku,ean,name,cents\n1,a,a,1\n2,a,a,1\n3,a,a,1\n",
      "unkeyed.csv": "ean,name,cents,kg\na,a,1,1\n",
      "ragged.csv": `${header}1,a\n`,
      "empty.csv": "",
      "slip.csv": "sku,cents\na,1\nb,2\nc,2.5O\n",
      "reserved.csv": "sku,removed_at\na,1\n",
      "schema.sql":
        "CREATE TABLE price (sku TEXT, cents INT NOT NULL, PRIMARY KEY (sku)); CREATE TABLE loose (sku)",
      "priceless.csv": "sku,cents\na,\n",
      "narrow.sql": "CREATE TABLE product (sku INT PRIMARY KEY, ean TEXT, name TEXT, cents INT)",
    });
    await writeFile(office.path("latin.csv"), Buffer.from("sku\ncafé\n", "latin1"));
    for (const [line, stderr] of Object.entries({
      "product twice.csv": /line 4: the key 1 is also in line 2/,
      "product keyless.csv": /line 3: sku is missing/,
      "product typo.csv":
        /line 2: cents is "2,50", which is not an INTEGER\n.*line 3: kg is "heavy", which is not a REAL/,
      "product short.csv": /would lose 2 of its 3 rows. If you want that, pass --force/,
      "product renumbered.csv": /would lose 3 of its 3 rows/,
      "product narrow.csv": /would lose its column kg/,
      "product narrow.csv --schema narrow.sql": /would lose its column kg/,
      "product unkeyed.csv": /the column sku is missing/,
      "product ragged.csv": /Cannot read ragged.csv: .*line 2/,
      "product empty.csv": /it is empty/,
      "product latin.csv": /not UTF-8/,
      "product absent.csv": /Cannot read absent.csv/,
      "price slip.csv": /line 4: cents is "2.5O", which is not an INTEGER/,
      "price reserved.csv": /other than removed_at/,
      "price priceless.csv --schema schema.sql": /line 2: cents is missing/,
      "loose priceless.csv --schema schema.sql": /`key` must not be empty/,
      "price short.csv --for region=north": /Publish one without --for first/,
      "product short.csv price": /Name a CSV file after the table price/,
      "sqlite_master short.csv": /Cannot name a table/,
    }))
      t.match(await office.try(`table publish ${line}`), { code: 2, stderr }, line);
    t.match(await office.run("table list"), /^table-product +product +2 +1 ready +-\n$/m);
    t.match(await office.try("table status produce"), { code: 2, stderr: /did you mean "?product/ });
    await office.run("table publish product short.csv --force");
    t.strictSame(await select("SELECT count(*) FROM product"), [[1]]);
  });

  await t.test("with 1 GiB of memory, ten times a limit is refused by that limit", async (t) => {
    const MIB = 2 ** 20;
    const small = new Desk(office.directory, {
      ...office.options,
      enter: ["prlimit", `--data=${1024 * MIB}`],
    });
    const levels = Array.from(
      { length: 12 },
      (_, nth) => `a${nth + 1}: &a${nth + 1} [${Array(10).fill(`*a${nth}`)}]`,
    );
    await office.write({
      "big/aliases.yaml": ["a0: &a0 x", ...levels].join("\n"),
      "big/values.yaml": `a: [${"1,".repeat(7 * MIB)}]`,
      "big/map.yaml": "{ apiVersion: v1, kind: ConfigMap, metadata: { name: a } }",
      "big/record.csv": `sku,name\na,"${"x".repeat(20 * MIB)}"\n`,
      "big/columns.csv": Array.from({ length: 20_000 }, (_, nth) => `c${nth}`).join(),
      "big/row.csv": `sku,name\na,${"x".repeat(640 * 1024)}\n`,
    });
    const rows = Buffer.alloc(MIB, `tea,${"x".repeat(123)}\n`);
    await writeFile(office.path("big/list.csv"), ["sku,name\n", ...Array(320).fill(rows)]);
    await writeFile(office.path("big/file.yaml"), Array(160).fill(rows));
    for (const [line, stderr] of Object.entries({
      "app deploy big/aliases.yaml": /limit of 4 MiB/,
      "app deploy big/map.yaml --site-values big/aliases.yaml": /limit of 4 MiB/,
      "fleet publish big/aliases.yaml": /limit of 4 MiB/,
      "app deploy big/values.yaml": /limit of 2 million/,
      "app deploy big/file.yaml": /16 MiB/,
      "fleet publish big/file.yaml": /16 MiB/,
      "table publish big big/list.csv": /exceed 32 MiB/,
      "table publish big big/row.csv": /exceeds 64 KiB/,
      "table publish big big/record.csv": /more than 2 MiB/,
      [`import big/record.csv big --api ${box.url}`]: /more than 2 MiB/,
      [`import big/columns.csv big --api ${box.url}`]: /more than 2000 columns/,
    }))
      t.match(await small.try(line), { code: line.startsWith("import") ? 1 : 2, stderr }, line);
    await rm(office.path("big"), { recursive: true });
  });

  await t.test("mangled numbers are refused, unless a schema says what they are", async (t) => {
    await office.write({
      "short-ean.csv": "sku,ean\ntea,4.00638E+12\n",
      "later.csv": "sku;ean;name;cents;kg\n1;4,00638E+12;a;1;1\n",
      "comma.csv": "sku;price\ntea;1.299\njam;3\n",
      "long.csv": "sku,kg\ntea,0.30000000000000004\njam,2.500000000000000000\npie,9007199254740993.5\n",
      "text.sql": `CREATE TABLE a (sku PRIMARY KEY, ean TEXT); CREATE TABLE b (sku PRIMARY KEY, price TEXT);
        CREATE TABLE c (sku PRIMARY KEY, kg TEXT); CREATE TABLE d (sku PRIMARY KEY, ean NUMERIC(13, 0))`,
      "ean.csv": "sku,ean\ntea,4006381333931\n",
    });
    for (const [line, stderr] of Object.entries({
      "a short-ean.csv":
        /ean is "4.00638E\+12", which a spreadsheet has shortened\n.*export it again.*--schema/s,
      "product later.csv": /ean is "4,00638E\+12", which a spreadsheet has shortened/,
      "b comma.csv": /line 2: price is "1.299", which is 1.299 with --decimal point, and 1299 with/,
      "c long.csv": /csv:\n.*line 4: kg is "9007199254740993.5", which has more digits than a REAL keeps/,
    }))
      t.match(await office.try(`table publish ${line} --dry-run`), { code: 2, stderr }, line);
    t.match(
      await office.run(
        "table publish a short-ean.csv b comma.csv c long.csv d ean.csv --schema text.sql --dry-run",
      ),
      /ean TEXT.*price TEXT.*kg TEXT.*ean INTEGER/s,
    );
    await office.run("table publish television comma.csv --decimal comma");
    t.strictSame(await select("SELECT sum(price) FROM television"), [[1302]]);
  });

  await t.test("the rows may come from PostgreSQL, with a key of two columns", async (t) => {
    const directory = await mkdtemp(join(tmpdir(), "trivet-erp-"));
    await chmod(directory, 0o755);
    const erp = await Postgres.start(join(directory, "postgres"));
    t.teardown(() => erp.kill("SIGQUIT").then(() => rm(directory, { recursive: true, maxRetries: 10 })));
    await erp.rows(`CREATE TABLE offer (sku text, day date, price numeric(6, 2), active boolean);
      INSERT INTO offer VALUES ('tea', '2027-01-04', 2.50, true), ('tea', '2027-01-05', 2, false)`);
    await office.write({
      "offer.sql":
        "CREATE TABLE offer (sku TEXT, day DATE, price DECIMAL(6, 2), active BOOLEAN, PRIMARY KEY (sku, day))",
    });
    const publish = (...more: readonly string[]) =>
      office.try(`table publish --from ${erp.url} offer`, ...more);
    t.match(await publish("SELECT * FROM offer"), { code: 2, stderr: /the key "tea" is also in row 1/ });
    t.match(await publish("DELETE FROM offer RETURNING *"), { code: 2, stderr: /read-only transaction/ });
    t.equal((await publish("SELECT * FROM offer", "--schema=offer.sql")).code, 0);
    await erp.rows("DELETE FROM offer WHERE NOT active");
    t.equal((await publish("SELECT * FROM offer")).code, 0, "the schema is remembered");
    t.strictSame(await select("SELECT * FROM offer"), [["tea", "2027-01-04", 2.5, 1, null]]);

    await erp.rows(`CREATE TABLE article (sku char(8) PRIMARY KEY, price money, starts timestamptz);
      INSERT INTO article VALUES ('tea', 2.50, '2027-01-04 09:30:00+00')`);
    await office.run(`table publish --from ${erp.url} article`, "SELECT * FROM article");
    t.strictSame(
      await select("SELECT count(*), datetime(starts), sum(price) FROM article WHERE sku = 'tea'"),
      [[1, "2027-01-04 09:30:00", 2.5]],
    );

    const publishCodes = (query: string) => office.try(`table publish --from ${erp.url} code`, query);
    t.match(await publishCodes("SELECT 1 AS id, 340123450000000017::numeric AS sscc"), {
      code: 2,
      stderr: /more digits than a REAL keeps/,
    });
    await publishCodes(
      "SELECT 1 AS id, 340123450000000017::numeric(18, 0) AS sscc, 4006381333931::numeric(13) AS ean",
    );
    t.strictSame(await select("SELECT sscc || '', ean || '' FROM code"), [
      ["340123450000000017", "4006381333931"],
    ]);
  });

  await t.test("a team's key publishes only its own tables", async (t) => {
    t.match(await office.run("table key menu allergen"), /It can publish only menu, allergen/);
    await office.reloadBroker();
    const env = { TRIVET_APP_KEY: await office.read("table-menu-team.key") };
    const team = new Desk(await mkdtemp(office.path("team-")), { ...office.options, env });
    await team.write({
      "a.csv": "name\ntea\n",
      "b.csv": "name\ntea\npie\n",
      "map.yaml": "{ apiVersion: v1, kind: ConfigMap, metadata: { name: a } }",
    });
    await team.until("table status menu", /^0421 +absent/m);
    await team.run("table publish menu a.csv allergen a.csv");
    await team.run("table publish allergen b.csv");
    t.strictSame(
      await select("SELECT (SELECT count(*) FROM menu), count(*) FROM allergen"),
      [[1, 2]],
      "the other table stays",
    );
    for (const table of ["product", "other"])
      t.match(await team.try(`table publish ${table} a.csv`), {
        code: 2,
        stderr: /This key may not publish/,
      });
    t.match(await team.try("app deploy map.yaml"), { code: 2, stderr: /holds tables/ });
    t.match(await office.try("table publish product short.csv menu short.csv"), {
      code: 2,
      stderr: /menu is published by table-menu/,
    });
    await office.run("table key menu --revoke");
    t.match(await team.try("table publish menu b.csv"), { code: 1, stderr: /revoked/ });
    t.strictSame(await select("SELECT count(*) FROM menu"), [[1]]);
  });
});
