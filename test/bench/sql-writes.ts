import { setTimeout as delay } from "node:timers/promises";
import { parseArgs } from "node:util";
import { CLIENTS, compare, compareMedians, median, printHead, takeTurns, warmUp } from "./compare.ts";
import { type LoadFigures, measureLoad } from "./load.ts";
import { memoryOf } from "./process-memory.ts";
import { compareTransactions } from "./transactions.ts";
import { TrivetContender } from "./trivet-contender.ts";

/**
 * `npm run bench -- sql`: transactions beside dqlite, the cost of a long query, and that of each kind of SQL write to a database above 64 MiB, on three agents. Every figure
 * is the median of its rounds.
 *
 *     --beside OTHER/trivet.mjs    a second cluster runs that build, and the two take turns
 *     --only PART                  measures only `transactions`, `query` or `writes`
 */
const { values: flags } = parseArgs({
  options: {
    beside: { type: "string" },
    rounds: { type: "string", default: "3" },
    only: { type: "string" },
  },
});
const SECONDS = 2;
const TABLES = 1_200;
const SALES = 500_000;
const SALES_AT_ONCE = 50_000;
const QUERIES = 11;
const SETTLE_MS = 10_000;

const isWanted = (part: string): boolean => (flags.only ?? part) === part;

if (isWanted("transactions")) await compareTransactions();
if (flags.only === "transactions") process.exit();
const contenders: TrivetContender[] = [];
try {
  contenders.push(await TrivetContender.start());
  if (flags.beside !== undefined) contenders.push(await TrivetContender.start(flags.beside));
  printHead("", contenders);
  if (isWanted("query")) await compareLongQuery();
  if (isWanted("writes")) await compareWrites();
} finally {
  await Promise.all(contenders.map((contender) => contender.end()));
}

async function compareLongQuery(): Promise<void> {
  await compareMemory("idle at the start");
  await execute("CREATE TABLE sale (item, cents)");
  for (let rows = 0; rows < SALES; rows += SALES_AT_ONCE)
    await execute(
      `WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ${SALES_AT_ONCE})
       INSERT INTO sale SELECT 'item ' || (i * 7919 % 1000), i % 5000 FROM n`,
    );
  await compareMemory(`idle with ${SALES} rows`);
  const tookMs = await takeTurns(contenders, QUERIES, async (contender) => {
    const { agent } = await contender.untilLed();
    const startMs = performance.now();
    await agent.rows("SELECT item, count(*), sum(cents) FROM sale GROUP BY item");
    return performance.now() - startMs;
  });
  compare(
    `GROUP BY over ${SALES} rows, the first time, ms`,
    0,
    tookMs.map(([first]) => first ?? null),
  );
  compare(`the same, median of ${QUERIES}, ms`, 0, tookMs.map(median));
  await compareMemory("idle after these queries");
}

async function compareMemory(when: string): Promise<void> {
  await delay(SETTLE_MS);
  const leaders = await Promise.all(contenders.map((contender) => contender.untilLed()));
  compare(
    `${when}: MiB RSS of the leader`,
    1,
    leaders.map(({ pid }) => memoryOf(pid).rss),
  );
}

async function compareWrites(): Promise<void> {
  await execute(
    "CREATE TABLE line (id INTEGER PRIMARY KEY, sale, n, body)",
    "CREATE INDEX by_sale ON line (sale)",
    "INSERT INTO line (sale, n) VALUES (1, 0), (1, 0), (1, 0)",
    "CREATE TABLE audited (a)",
  );
  for (let row = 0; row < 5; row++) await execute("INSERT INTO line (body) VALUES (zeroblob(15000000))");
  await warmUp(contenders, "write", 8);
  await measure("INSERT", "INSERT INTO audited VALUES (1)");
  await measure("UPDATE by a key", "UPDATE line SET n = n + 1 WHERE id = 1");
  await measure("UPDATE by another index", "UPDATE line SET n = n + 1 WHERE sale = 1");
  await measure("UPDATE by a range", "UPDATE line SET n = n + 1 WHERE sale > 0");
  await measure(
    "UPDATE with a subquery",
    "UPDATE line SET n = (SELECT n + 1 FROM line WHERE id = 2) WHERE id = 1",
  );
  await execute(
    "CREATE TRIGGER audit AFTER INSERT ON audited BEGIN UPDATE line SET n = n + 1 WHERE id = 1; END",
  );
  await measure("INSERT that fires a trigger", "INSERT INTO audited VALUES (1)");
  await measure("INSERT while another table has a trigger", "INSERT INTO row (content) VALUES (1)");
  await execute(
    "DROP TRIGGER audit",
    ...Array.from({ length: TABLES }, (_, nth) => `CREATE TABLE t${nth} (a)`),
  );
  await measure(`CREATE TABLE IF NOT EXISTS among ${TABLES} tables`, "CREATE TABLE IF NOT EXISTS t0 (a)");
}

async function execute(...statements: readonly string[]): Promise<void> {
  for (const contender of contenders) {
    const answer = await (await contender.untilLed()).agent.executeSlow(statements);
    if (answer.results?.every(({ error }) => error === undefined) !== true)
      throw new Error(JSON.stringify(answer));
  }
}

async function measure(title: string, sql: string): Promise<void> {
  console.log(title);
  for (const clients of CLIENTS) {
    const load = async (contender: TrivetContender): Promise<LoadFigures> => {
      const leader = await contender.untilLed();
      const request = [
        new URL(leader.agent.url).port,
        "http",
        "POST",
        "/db/execute",
        JSON.stringify([sql]),
      ] as const;
      return measureLoad(contender, leader, request, { clients, seconds: SECONDS });
    };
    // This round only warms up.
    await takeTurns(contenders, 1, load);
    const measured = await takeTurns(contenders, Number(flags.rounds), load);
    const row = (unit: string, digits: number, figure: (figures: LoadFigures) => number): void =>
      compareMedians(
        `  ${clients === 1 ? "1 client" : `${clients} clients`}, ${unit}`,
        digits,
        measured,
        figure,
      );
    if (clients === 1) row("median ms", 2, ({ p50Ms }) => p50Ms);
    else row("per second", 0, ({ perSecond }) => perSecond);
    row("CPU us per write, all members", 0, ({ cpuUsEach }) => cpuUsEach);
  }
}
