import { execFile } from "node:child_process";
import { chmod, chown, mkdtemp, rm, stat } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { promisify } from "node:util";
import { t } from "tap";
import { RowSpool } from "../../../agent/cli/tables/row-spool.ts";
import { readPostgres } from "../../../agent/desk/tables/read-postgres.ts";
import { toList } from "../../../agent/desk/tables/table-lines.ts";
import { inferLayout } from "../../../agent/desk/tables/table-schema.ts";
import { openPostgres } from "../../../agent/server/database/postgres.ts";
import { requireTls } from "../../../agent/server/database/postgres-tls.ts";
import { Postgres } from "../../harness/postgres.ts";

const directory = await mkdtemp(join(tmpdir(), "trivet-erp-"));
await chmod(directory, 0o755);
const erp = await Postgres.start(join(directory, "postgres"));
t.teardown(() => erp.kill("SIGQUIT").then(() => rm(directory, { recursive: true, maxRetries: 10 })));

/** Resolves with the lines that the sites would get. */
async function publish(query: string, url = erp.url): Promise<readonly string[]> {
  using spool = new RowSpool(2 ** 20);
  const [source] = await readPostgres(url, [query], () => spool);
  return source ? [...toList("item", source, await inferLayout(source, undefined, null)).lines] : [];
}

await t.test("values arrive in the form that SQLite compares and sums", async (t) => {
  await erp.rows("CREATE TYPE size AS ENUM ('small'); CREATE DOMAIN sku AS char(8)");
  await erp.rows(
    "ALTER USER trivet SET timezone = 'Asia/Tokyo'; ALTER USER trivet SET extra_float_digits = -3",
  );
  for (const [value, json] of Object.entries({
    "'tea'::char(8)": '"tea"',
    "'tea'::sku": '"tea"',
    "' tea '::varchar": '" tea "',
    "''::text": '""',
    "NULL::money": "null",
    "'2027-01-04 10:30:00.25+01'::timestamptz": '"2027-01-04 09:30:00.25"',
    "'2027-01-04 10:30'::timestamp": '"2027-01-04 10:30:00"',
    "'09:30+01'::timetz": '"09:30:00+01:00"',
    "'2027-01-04'::date": '"2027-01-04"',
    "2.50::money": "2.5",
    "(-1299.05)::money": "-1299.05",
    "1.299::numeric": "1.299",
    "340123450000000017::numeric(18, 0)": "340123450000000017",
    "0.1::float8 + 0.2": "0.30000000000000004",
    "1 < 2": "1",
    "'small'::size": '"small"',
    "'{\"a\": 1}'::jsonb": '"{\\"a\\": 1}"',
  }))
    t.strictSame(await publish(`SELECT 1 AS id, ${value} AS v`), [`+[1,${json}]`], value);
});

await t.test("what a site could not query alike is refused with a cast", async (t) => {
  for (const [value, message] of Object.entries({
    "'ab'::bytea": /v is bytea.*Select encode\(v, 'hex'\) AS v/,
    "'1 day'::interval": /v is interval.*Select v::text AS v/,
    "ARRAY[1]": /v is an array.*Select v::text AS v/,
    "'infinity'::date": /row 1: v is "infinity".*::text/s,
    "'NaN'::numeric": /row 1: v is "NaN".*::text/s,
  }))
    await t.rejects(publish(`SELECT 1 AS id, ${value} AS v`), message, value);
  await t.rejects(publish("SELECT 1 AS id, 'ab'::bytea AS v WHERE false"), /v is bytea/, "even without rows");
  await t.rejects(publish("SELECT 1 AS a; SELECT 2 AS b"), /exactly one query/);
});

await t.test("a query that fails is reported, also after its first rows", async (t) => {
  await t.rejects(publish("SELECT * FROM absent"), /"absent" does not exist/);
  await t.rejects(publish("SELECT 1 / (9 - generate_series(1, 9)) AS id"), /division by zero/);
  await t.rejects(publish("SELECT pg_terminate_backend(pg_backend_pid())"), /terminating connection/);
});

await t.test("a result is refused as soon as it is too large", async (t) => {
  await t.rejects(publish("SELECT generate_series(1, 1e12::bigint)"), /the rows exceed 1 MiB/);
});

await t.test("requireTls() leaves only this machine and sslmode=disable unencrypted", async (t) => {
  for (const [address, mode] of Object.entries({
    "db.example/shop": "verify-full",
    "192.0.2.1/shop?ssl=0": "verify-full",
    "localhost/shop?host=db.example": "verify-full",
    "db.example/shop?sslmode=prefer": "verify-full",
    "localhost/shop?sslmode=require": "verify-full",
    "db.example/shop?sslmode=disable": "disable",
    "localhost/shop": null,
    "[::1]/shop": null,
    "%2Frun%2Fpostgresql/shop": null,
    "/shop?host=/run/postgresql": null,
  }))
    t.equal(new URL(requireTls(new URL(`postgres://${address}`))).searchParams.get("sslmode"), mode, address);
});

await t.test("both kinds of connection verify the server, and say how to go on", async (t) => {
  // The resolver reads this as 127.0.0.1, but Trivet does not know it for loopback.
  const remote = erp.url.replace("127.0.0.1", "127.1");
  const connections = [
    (url: string): Promise<unknown> => publish("SELECT 1 AS id", url),
    (url: string): Promise<unknown> =>
      openPostgres(new URL(url)).transaction(({ query }) => query("SELECT 1")),
  ];
  for (const connect of connections) {
    await t.rejects(connect(remote), /add \?sslmode=disable to the URL/);
    await t.resolves(connect(`${remote}?sslmode=disable`));
  }

  const data = join(directory, "postgres");
  const subject = ["-subj", "/CN=erp", "-addext", "subjectAltName=IP:127.0.0.1"];
  const files = ["-keyout", "server.key", "-out", "server.crt"];
  await promisify(execFile)(
    "openssl",
    ["req", "-x509", "-newkey", "rsa:2048", "-nodes", ...subject, ...files],
    { cwd: data },
  );
  const { uid, gid } = await stat(data);
  await chown(join(data, "server.key"), uid, gid);
  await erp.administer("ALTER SYSTEM SET ssl = on");
  await erp.kill("SIGINT");
  await erp.start();
  const trust = `sslrootcert=${join(data, "server.crt")}`;
  for (const connect of connections) {
    await t.rejects(
      connect(remote),
      /self-signed certificate. To trust a private CA, add \?sslrootcert=FILE/,
    );
    await t.resolves(connect(`${erp.url}?${trust}`));
    await t.rejects(connect(`${remote}?${trust}`), /does not match certificate/);
  }
});
