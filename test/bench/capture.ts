import { CLIENTS, compareMedians, print, takeTurns, warmUp } from "./compare.ts";
import { type LoadFigures, measureLoad } from "./load.ts";
import { TrivetContender } from "./trivet-contender.ts";

/** What capturing adds to an INSERT, on three agents. Rounds with and without it take turns, and every figure is the median of its rounds. */
const ROUNDS = 7;
const SECONDS = 2;
const COLUMNS = "till INTEGER, what TEXT, cents INTEGER, at TEXT";
const VALUES = "(till, what, cents, at) VALUES (1, 'a cup of green tea', 250, '2026-12-26T12:00:00Z')";
const TABLES = { sale: "", receipt: ", code UNIQUE" };

const contender = await TrivetContender.start();
try {
  await warmUp([contender], "write", 8);
  print("", ["captured", "plain", "ratio"]);
  for (const [table, more] of Object.entries(TABLES)) {
    await (await contender.untilLed()).agent.execute([
      `CREATE TABLE ${table} (id INTEGER PRIMARY KEY, ${COLUMNS}${more})`,
    ]);
    console.log(more ? "INSERT into a table with a second unique index" : "INSERT");
    for (const clients of CLIENTS) {
      const measured = await takeTurns([true, false], ROUNDS, (isCaptured) =>
        measure(table, isCaptured, clients),
      );
      const row = (unit: string, digits: number, figure: (figures: LoadFigures) => number): void =>
        compareMedians(`  ${clients} at a time, ${unit}`, digits, measured, figure);
      if (clients === 1) row("median ms", 2, ({ p50Ms }) => p50Ms);
      else row("per second", 0, ({ perSecond }) => perSecond);
      row("CPU us per write, all members", 0, ({ cpuUsEach }) => cpuUsEach);
    }
  }
} finally {
  await contender.end();
}

async function measure(table: string, isCaptured: boolean, clients: number): Promise<LoadFigures> {
  const leader = await contender.untilLed();
  const { status } = await leader.agent.post("/stream/capture", JSON.stringify({ table, off: !isCaptured }));
  if (status !== 200) throw new Error(`cannot switch the capture: HTTP ${status}`);
  const body = JSON.stringify([`INSERT INTO ${table} ${VALUES}`]);
  const request = [new URL(leader.agent.url).port, "http", "POST", "/db/execute", body] as const;
  return measureLoad(contender, leader, request, { clients, seconds: SECONDS });
}
