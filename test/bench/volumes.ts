import { readdirSync, readFileSync } from "node:fs";
import { rm } from "node:fs/promises";
import { join } from "node:path";
import { deployPostgres, inPod, query, untilReady, writePostgresImage } from "../system/apps/postgres.ts";
import { openScene } from "../system/apps/scene.ts";
import type { Box } from "../system/kubernetes/shop.ts";

/**
 * Measures the backups of a PostgreSQL volume on one of three boxes, and its restore. The site's router counts the bytes in both directions,
 * with all headers. Each figure includes a backup of the site's own, nearly empty database.
 */
const SCALE = Number(process.env["TRIVET_SCALE"] ?? 33);
const ROWS = 100_000 * SCALE;
const LOAD_S = 60;
const SALES_PER_S = 20;

let peakKib = 0;
const sampler = setInterval(() => {
  for (const pid of readdirSync("/proc"))
    try {
      const [, kib = 0] =
        /^Name:\trestic$.*^VmHWM:\s+(\d+)/ms.exec(readFileSync(`/proc/${pid}/status`, "latin1")) ?? [];
      peakKib = Math.max(peakKib, Number(kib));
    } catch {
      // The entry is no process, or the process has ended.
    }
}, 200);

const cleanups: (() => unknown)[] = [() => clearInterval(sampler)];
try {
  const teardown = (each: () => unknown) => void cleanups.unshift(each);
  const { shop, office, countBytes } = await openScene({ teardown }, ["shop-1", "shop-2", "shop-3"]);
  const [one, two] = shop.boxes as [Box, Box];
  writePostgresImage(office.path("postgres.tar"));
  await deployPostgres(office, "books", { kind: "StatefulSet", box: "shop-2", scale: 1 });
  const sql = (statement: string) => query(one, "books", statement);
  // pgbench's filler is blank, and would compress to nothing. A real row has names and numbers.
  const rows = (from: number, count: number) =>
    `INSERT INTO pgbench_accounts SELECT n, 1, n % 9973, md5(n::text) || ' Main Street ' || n FROM generate_series(${from + 1}, ${from + count}) n`;
  await sql("ALTER SYSTEM SET max_wal_size = '80MB'");
  await sql("SELECT pg_reload_conf()");
  for (let from = 100_000; from < ROWS; from += 400_000)
    await sql(rows(from, Math.min(400_000, ROWS - from)));
  await sql("VACUUM (FREEZE)");

  const measure = async (what: string): Promise<void> => {
    await sql("CHECKPOINT");
    peakKib = 0;
    const before = await countBytes();
    const startMs = performance.now();
    await office.run("--site 0421 backup create");
    const log = readFileSync(join(two.directory, "log/trivet.log"), "utf8");
    const cells = [
      `${(((await countBytes()) - before) / 1e6).toFixed(1)} MB`,
      `${Math.round((performance.now() - startMs) / 1_000)} s`,
      `${[...log.matchAll(/pausedMs\W+(\d+)/g)].at(-1)?.[1]} ms`,
      `${Math.round(peakKib / 1_024)} MiB`,
    ];
    console.log(`| ${what} | ${cells.join(" | ")} |`);
  };
  /** Resolves with the latency of the slowest of pgbench's transactions, on all accounts. */
  const sell = async (): Promise<string> => {
    const script = `cd /data; rm -f sales.*
      printf '%s\\n' '\\set aid random(1, ${ROWS})' 'UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid = :aid' > sale.sql
      pgbench --no-vacuum --file=sale.sql --rate=${SALES_PER_S} --time=${LOAD_S} --log --log-prefix=sales > /dev/null
      cut -d' ' -f3 sales.* | sort -n | tail -n 1`;
    return `${Math.round(Number(await inPod(one, "books", "sh", "-ec", script)) / 1_000)} ms`;
  };

  console.log(`\nThe database has ${await sql("SELECT pg_database_size('postgres') / 1000000")} MB.\n`);
  console.log("| backup | sent | took | pause | restic's peak memory |\n|---|---|---|---|---|");
  await measure("the first");
  await measure("nothing has changed");
  await sql(rows(ROWS, ROWS / 100));
  await measure("1 % of the rows added");
  await sql("UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE random() < 0.01");
  await measure("1 % of the rows updated at random");
  const calm = await sell();
  const [busy] = await Promise.all([sell(), measure(`during ${SALES_PER_S} random updates a second`)]);
  console.log(`\nThe slowest sale took ${busy} during that backup, and ${calm} without one.`);

  await two.cutPower();
  await rm(join(two.directory, "lib"), { recursive: true });
  await office.until("--site 0421 node remove shop-2 --yes", /Removed/);
  const before = await countBytes();
  const startMs = performance.now();
  await untilReady(one, "books", (box) => box !== "shop-2");
  const seconds = (performance.now() - startMs) / 1_000;
  const mb = ((await countBytes()) - before) / 1e6;
  console.log(
    `PostgreSQL was ready ${Math.round(seconds)} s after its box was removed, and the site fetched ${Math.round(mb)} MB.`,
  );
} finally {
  for (const cleanup of cleanups) await cleanup();
}
