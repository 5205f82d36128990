import { readdir, stat } from "node:fs/promises";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { parseArgs } from "node:util";
import { Shop, series } from "../harness/fleet/company.ts";
import { Office } from "../harness/fleet/desk.ts";
import { childPeakMib } from "./process-memory.ts";

/**
 * Measures what the backups of a 500 MB SQL database and its restore cost a site of one box. The fleet's server is on loopback, and there is
 * no rate limit.
 *
 *     --scale 2      multiplies the number of rows
 *     --scattered    new rows go into all pages of the index, and not only into its last ones
 */
const { values: flags } = parseArgs({
  options: {
    scale: { type: "string", default: "1" },
    scattered: { type: "boolean", default: false },
  },
});

const ROWS = 2_000_000 * Number(flags.scale);
const BATCH = 20_000;
const MB = 1e6;
/** About 250 bytes, which compress to half. */
const SALE = "abs(random() % 10000), hex(randomblob(108))";
const AT = flags.scattered ? "unixepoch() + i" : "unixepoch()";

const cleanups: (() => unknown)[] = [];

async function bytesIn(directory: string): Promise<number> {
  const entries = await readdir(directory, { recursive: true });
  const files = await Promise.all(entries.map((name) => stat(join(directory, name))));
  return files.reduce((sum, file) => sum + (file.isFile() ? file.size : 0), 0);
}

try {
  const office = await Office.openAt(
    { teardown: (cleanup: () => unknown) => void cleanups.push(cleanup) },
    { address: "127.99.0.1", timeoutMs: 1_800_000 },
    "0421",
  );
  await office.server.startRegistry();
  const shop = new Shop(await office.prepareBox("0421", "till", "--boxes=1", "--update-rate=1000000000"));
  shop.box.start();
  const add = (rows: number) =>
    shop.execute(`${series(rows)} INSERT INTO sale (at, cents, receipt) SELECT ${AT}, ${SALE} FROM n`);
  await shop.execute("CREATE TABLE sale (id INTEGER PRIMARY KEY, at INTEGER, cents INTEGER, receipt TEXT)");
  await shop.execute("CREATE INDEX sale_at ON sale (at)");
  await office.until("--site 0421 backup list", /database/);

  const measure = async (what: string, work: () => Promise<unknown>): Promise<void> => {
    const stored = () => bytesIn(office.path("server/backups"));
    const before = await stored();
    const startMs = performance.now();
    const done = work().then(() => true);
    let peakMib = 0;
    let slowestMs = 0;
    while (!(await Promise.race([done, delay(50, false)]))) {
      const saleMs = performance.now();
      await shop.box.execute(["INSERT INTO sale (at, cents) VALUES (unixepoch(), 250)"]);
      slowestMs = Math.max(slowestMs, performance.now() - saleMs);
      peakMib = Math.max(peakMib, childPeakMib(shop.box.pid));
    }
    const figures = [
      `${(((await stored()) - before) / MB).toFixed(1)} MB sent`,
      `${((performance.now() - startMs) / 1_000).toFixed(0)} s`,
      `restic ${peakMib.toFixed(0)} MiB`,
      `slowest sale ${slowestMs.toFixed(0)} ms`,
    ];
    console.log(`${what.padEnd(28)} ${figures.join(", ")}`);
  };
  const backUp = () => office.run("--site 0421 backup create");

  for (let rows = 0; rows < ROWS; rows += BATCH) await add(BATCH);
  await measure("no backup", () => delay(20_000));
  await measure("first backup", backUp);
  await add(ROWS / 100);
  await measure("1 % of the rows added", backUp);
  for (let nth = 0; nth < 20; nth++)
    await shop.execute(
      `${series(ROWS / 2_000)} UPDATE sale SET cents = cents + 1 WHERE id IN (SELECT abs(random() % ${ROWS}) FROM n)`,
    );
  await measure("1 % updated at random", backUp);
  console.log(await office.run("--site 0421 backup list"));

  await office.run("backup create sales.db", ...shop.box.adminFlags);
  await measure("restore", () => office.run("restore sales.db --yes --no-backup", ...shop.box.adminFlags));
} finally {
  for (const cleanup of cleanups.reverse()) await cleanup();
}
