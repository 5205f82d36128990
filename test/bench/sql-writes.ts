import { parseArgs } from "node:util";
import { BUNDLE } from "../harness/bundle.ts";
import { CLIENTS, compare, median, print, warmUp } from "./compare.ts";
import { type LoadFigures, measureLoad } from "./load.ts";
import { TrivetContender } from "./trivet-contender.ts";

/**
 * The cost of each kind of SQL write, on three agents with a database above 64 MiB. With `--beside OTHER/trivet.mjs`, a second cluster runs
 * that build, and the two take turns. Every figure is the median of its rounds.
 */
const { values: flags } = parseArgs({
  options: { beside: { type: "string" }, rounds: { type: "string", default: "3" } },
});
const SECONDS = 2;
const TABLES = 1_200;

const contenders: TrivetContender[] = [];
try {
  for (const bundle of [BUNDLE, flags.beside ?? []].flat())
    contenders.push(await TrivetContender.start(bundle));
  print("", ["this", "beside"].slice(0, contenders.length), contenders.length > 1 ? "ratio" : "");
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
} finally {
  await Promise.all(contenders.map((contender) => contender.end()));
}

async function execute(...statements: readonly string[]): Promise<void> {
  for (const contender of contenders) await (await contender.untilLed()).agent.execute([...statements]);
}

async function measure(title: string, sql: string): Promise<void> {
  console.log(title);
  for (const clients of CLIENTS) {
    const measured = contenders.map((): LoadFigures[] => []);
    // The first round only warms up.
    for (let round = 0; round <= Number(flags.rounds); round++) {
      for (const [nth, contender] of contenders.entries()) {
        const leader = await contender.untilLed();
        const request = [
          new URL(leader.agent.url).port,
          "http",
          "POST",
          "/db/execute",
          JSON.stringify([sql]),
        ] as const;
        const figures = await measureLoad(contender, leader, request, { clients, seconds: SECONDS });
        if (round > 0) measured[nth]?.push(figures);
      }
    }
    const row = (unit: string, digits: number, figure: (figures: LoadFigures) => number): void =>
      compare(
        `  ${clients === 1 ? "1 client" : `${clients} clients`}, ${unit}`,
        digits,
        measured.map((own) => median(own.map(figure))),
      );
    if (clients === 1) row("median ms", 2, ({ p50Ms }) => p50Ms);
    else row("per second", 0, ({ perSecond }) => perSecond);
    row("CPU us per write, all members", 0, ({ cpuUsEach: [leader, follower] }) => leader + 2 * follower);
  }
}
