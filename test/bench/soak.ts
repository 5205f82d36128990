import { readdirSync } from "node:fs";
import { readdir, stat } from "node:fs/promises";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { parseArgs } from "node:util";
import type { AgentProcess } from "../harness/agent-process.ts";
import { Watcher } from "../harness/clients/watcher.ts";
import { TestCluster } from "../harness/test-cluster.ts";
import { memoryOf } from "./process-memory.ts";

/**
 * `npm run bench -- soak --minutes 600`: three agents run a shop's daily workload, and memory, open files, the data directory and the log
 * must stay bounded. Prints one line per minute. Exits with 1 if anything exceeds its ceiling, or if a write was lost.
 */
const { values } = parseArgs({ options: { minutes: { type: "string", default: "60" } } });
const MINUTES = Number(values.minutes);

/** How long a writer waits after each sale. */
const SALE_EVERY_MS = 50;
/** How many sales are kept. Older ones are deleted, so that the size of the database stays constant. */
const SALES_MAX = 20_000;
const TILLS = 20;
/** How often leadership moves, so that the agents change roles. */
const TRANSFER_EVERY_MINUTES = 5;
/** Growth is expected until then, while the caches, the retained log and V8's heap fill up. */
const WARM_UP_MINUTES = 3;

const CEILINGS = {
  /** systemd's MemoryHigh is 400 MiB. */
  rssMib: 200,
  files: 100,
  /** The retained log takes 8 MiB in segments, and the database a few MiB. Both databases have a write-ahead log of up to 4 MiB. */
  diskMib: 64,
  logLinesEachMinute: 20,
} as const;

type Figures = { readonly [Name in keyof typeof CEILINGS]: number };

const cluster = await TestCluster.start(3);
const watcher = new Watcher(cluster.agents);
const problems: string[] = [];
let isOver = false;
let sales = 0;
try {
  await cluster.agents[0]?.execute([
    "CREATE TABLE sale (id INTEGER PRIMARY KEY, till INTEGER NOT NULL, cents INTEGER NOT NULL, what TEXT NOT NULL)",
  ]);
  const load = [...cluster.agents.map(sell), monitor()];
  for (let minute = 1; minute <= MINUTES; minute++) await observe(minute);
  isOver = true;
  await Promise.all(load);
  await checkKept();
} finally {
  await watcher.stop();
  await cluster.end();
}
for (const problem of problems) console.error(problem);
console.log(problems.length === 0 ? `${MINUTES} minutes: nothing has grown beyond its ceiling` : "failed");
process.exitCode = problems.length === 0 ? 0 : 1;

/** Sells through one agent until the end. An unacknowledged sale is retried, and its session makes it count once. */
async function sell(agent: AgentProcess, nth: number): Promise<void> {
  const { session } = await agent.post("/db/session", "");
  for (let sequence = 1; !isOver; sequence++) {
    const sale = ["INSERT INTO sale (till, cents, what) VALUES (?, ?, ?)", nth, sequence, "x".repeat(100)];
    const old = ["DELETE FROM sale WHERE id <= (SELECT max(id) FROM sale) - ?", SALES_MAX];
    const body = sequence % 100 === 0 ? [sale, old] : [sale];
    while ((await agent.execute(body, `?session=${session}&sequence=${sequence}`)).status !== 200)
      await delay(100);
    sales += 1;
    const till = `${agent.url}/objects/till/-/${nth}-${sequence % TILLS}`;
    if (sequence % 10 === 0) await fetch(till, { method: "PUT", body: JSON.stringify({ sequence }) });
    await delay(SALE_EVERY_MS);
  }
}

/** Sends the requests of the people and programs that monitor a cluster. */
async function monitor(): Promise<void> {
  while (!isOver) {
    for (const agent of cluster.agents) {
      for (const path of [
        "/metrics",
        "/overview",
        "/nodes?ver=2",
        "/score",
        "/db/query?q=SELECT+sum(cents)+FROM+sale",
      ])
        await (await fetch(agent.url + path)).arrayBuffer();
    }
    await delay(1_000);
  }
}

async function observe(minute: number): Promise<void> {
  const before = { sales, lines: linesOfAll() };
  await delay(60_000);
  if (minute % TRANSFER_EVERY_MINUTES === 0) await transfer();
  const lines = (linesOfAll() - before.lines) / cluster.agents.length;
  const figures = await Promise.all(cluster.agents.map((agent) => measure(agent, lines)));
  const shown = figures.map(
    ({ rssMib, files, diskMib }) => `${rssMib} MiB, ${files} files, ${diskMib} MiB on disk`,
  );
  console.log(
    `minute ${minute}: ${sales - before.sales} sales; ${lines.toFixed(0)} log lines each; ${shown.join("; ")}`,
  );
  if (minute <= WARM_UP_MINUTES) return;
  for (const [nth, each] of figures.entries()) {
    for (const name of Object.keys(CEILINGS) as (keyof Figures)[])
      if (each[name] > CEILINGS[name])
        problems.push(
          `minute ${minute}, agent ${nth + 1}: ${name} is ${each[name]}, the ceiling is ${CEILINGS[name]}`,
        );
  }
}

async function measure({ pid, directory }: AgentProcess, logLinesEachMinute: number): Promise<Figures> {
  const names = await readdir(directory, { recursive: true });
  const sizes = await Promise.all(
    names.map((name) =>
      stat(join(directory, name)).then(
        ({ blocks }) => blocks * 512,
        () => 0,
      ),
    ),
  );
  return {
    rssMib: Math.round(memoryOf(pid).rss),
    files: readdirSync(`/proc/${pid}/fd`).length,
    diskMib: Math.round(sizes.reduce((sum, size) => sum + size, 0) / 2 ** 20),
    logLinesEachMinute,
  };
}

async function transfer(): Promise<void> {
  const leader = await cluster.untilLed();
  const next = cluster.agents.find((agent) => agent !== leader);
  await next?.administer("/cluster/lead");
}

/** Checks that every agent has each sale exactly once. */
async function checkKept(): Promise<void> {
  await cluster.untilEqual();
  for (const agent of cluster.agents) {
    const [[last] = []] = await agent.rows("SELECT max(id) FROM sale");
    if (last !== sales) problems.push(`${agent.name} has ${String(last)} sales, ${sales} were acknowledged`);
  }
}

function linesOfAll(): number {
  return cluster.agents.reduce((sum, { lineCount }) => sum + lineCount, 0);
}
