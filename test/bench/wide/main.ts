import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { copyFileSync } from "node:fs";
import { join, resolve } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { parseArgs } from "node:util";
import { messageOf } from "../../../agent/platform/trivet-error.ts";
import { KILL_WITH_PARENT } from "../../harness/agent-place.ts";
import { BUNDLE, newDirectory } from "../../harness/bundle.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { median, print, takeTurns } from "../compare.ts";
import { EtcdContender } from "../etcd-contender.ts";
import { CREATE_TABLE, TrivetContender } from "../trivet-contender.ts";
import { type Case, type Job, ROWS, type Stage } from "./case.ts";
import { commandCases } from "./command-cases.ts";
import { coldCases, etcdCases } from "./etcd-cases.ts";
import { mqttCases } from "./mqtt-cases.ts";
import { pageCases } from "./page-cases.ts";
import { hranaCases, httpCases } from "./sql-cases.ts";

/**
 * `npm run bench -- wide`: times each feature through each interface, beside a peer or a floor, and prints the worst ratio first. One client
 * calls the leader of three agents. Every figure is the median of its rounds.
 *
 *     --build OTHER/trivet.mjs     measures that build instead of this one
 *     --only "MQTT: deliver"       runs the cases whose title begins like that; repeatable
 */
const { values: flags } = parseArgs({
  options: { build: { type: "string" }, only: { type: "string", multiple: true, default: [""] } },
});
const ROUNDS = 3;
/** A round repeats a job for this long, and runs it at least once. */
const ROUND_MS = 150;
const CASE_MS_MAX = 120_000;

/** A restore replaces the database, and the last group restarts the members, so the order matters. */
const INTERFACES: Readonly<Record<string, (stage: Stage) => readonly Case[] | Promise<readonly Case[]>>> = {
  command: commandCases,
  HTTP: httpCases,
  Hrana: hranaCases,
  etcd: etcdCases,
  MQTT: mqttCases,
  page: pageCases,
  "after a start": coldCases,
};

const SALES = [
  "CREATE TABLE sale (id INTEGER PRIMARY KEY, at TEXT, item TEXT, quantity INTEGER, price REAL)",
  `WITH RECURSIVE n(id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM n WHERE id < ${ROWS})
   INSERT INTO sale SELECT id, datetime(1767225600 + 97 * id, 'unixepoch'), 'item ' || (31 * id % 5000), 1 + id % 9, id % 9973 / 100.0 FROM n`,
];

interface Result {
  readonly title: string;
  readonly peer: string;
  readonly oursMs: number;
  readonly theirsMs: number;
}

await using stack = new AsyncDisposableStack();
const stage = await setStage();
const results: Result[] = [];
for (const [name, casesOf] of Object.entries(INTERFACES)) {
  if (!flags.only.some((start) => start.startsWith(name) || name.startsWith(start))) continue;
  await using stack = new AsyncDisposableStack();
  const leader = await stage.trivet.untilLed();
  for (const { title: own, ours, peer, theirs } of await casesOf({ ...stage, stack, leader })) {
    const title = `${name}: ${own}`;
    if (!flags.only.some((start) => title.startsWith(start))) continue;
    try {
      const rounds = await Promise.race([takeTurns([ours, theirs], ROUNDS, measureRound), failWhenLate()]);
      const [oursMs, theirsMs] = rounds.map(median);
      results.push({ title, peer, oursMs, theirsMs });
    } catch (error) {
      // An older build may lack a feature.
      console.log(`${title} fails: ${messageOf(error).trim()}`);
      process.exitCode = 1;
    }
  }
}

const ratioOf = ({ oursMs, theirsMs }: Result): number => oursMs / theirsMs;
print("ms, worst ratio first", ["Trivet", "peer", "ratio", "peer is"]);
for (const result of results.toSorted((a, b) => ratioOf(b) - ratioOf(a))) {
  const { title, oursMs, theirsMs, peer } = result;
  print(title, [oursMs.toFixed(2), theirsMs.toFixed(2), ratioOf(result).toFixed(1), peer]);
}

/** Resolves with the median time of the job, in ms. */
async function measureRound(job: Job): Promise<number | null> {
  const tookMs: number[] = [];
  const endMs = performance.now() + ROUND_MS;
  do tookMs.push(await measureMs(job));
  while (performance.now() < endMs);
  return median(tookMs);
}

async function measureMs(job: Job): Promise<number> {
  if ("measureMs" in job) return job.measureMs();
  if ("prepare" in job) return job.prepare().then(() => measureMs(job.run));
  const startMs = performance.now();
  await job();
  return performance.now() - startMs;
}

async function failWhenLate(): Promise<never> {
  await delay(CASE_MS_MAX, null, { ref: false });
  throw new Error("timed out");
}

async function setStage(): Promise<Omit<Stage, "stack" | "leader">> {
  const directory = newDirectory("wide");
  const [floorPort, ...devicePorts] = await freePorts(4);
  const bundle = resolve(flags.build ?? BUNDLE);
  // The default rate would measure the limit, and not the broker.
  const argsOf = (nth: number): string[] => [
    "--device-mqtt",
    `127.0.0.1:${devicePorts[nth]}`,
    "--device-rate",
    "1000000",
  ];
  const trivet = stack.adopt(await TrivetContender.start(bundle, undefined, [], argsOf), (each) =>
    each.end(),
  );
  const etcd = stack.adopt(await EtcdContender.start(), (each) => each.end());
  const leader = await trivet.untilLed();
  await leader.agent.execute(SALES);

  const [seedFile, peerFile, floorFile] = ["seed.db", "peer.db", "floor.db"].map((name) =>
    join(directory, name),
  );
  execFileSync("sqlite3", [seedFile, CREATE_TABLE, ...SALES]);
  for (const file of [peerFile, floorFile]) copyFileSync(seedFile, file);
  const script = join(import.meta.dirname, "floor-server.ts");
  const [program, ...args] = [...KILL_WITH_PARENT, process.execPath, script, floorFile, String(floorPort)];
  const floor = stack.adopt(
    spawn(program, args, { stdio: ["ignore", "pipe", "inherit"] }),
    (child) => void child.kill(),
  );
  await once(floor.stdout, "data");

  const deviceUrl = `mqtt://127.0.0.1:${devicePorts[trivet.members.indexOf(leader)]}`;
  return { directory, bundle, trivet, etcd, deviceUrl, floorUrl: `http://127.0.0.1:${floorPort}`, peerFile };
}
