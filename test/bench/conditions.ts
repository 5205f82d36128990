import { execFileSync, spawn } from "node:child_process";
import { readdir, stat } from "node:fs/promises";
import { availableParallelism } from "node:os";
import { dirname, join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { parseArgs } from "node:util";
import { KILL_WITH_PARENT } from "../harness/agent-place.ts";
import { BUNDLE } from "../harness/bundle.ts";
import { findProgram } from "../harness/programs.ts";
import { CLIENTS, compare, compareLoad, KIB, median, print, printHead, warmUp } from "./compare.ts";
import type { Contender } from "./contender.ts";
import { EtcdContender } from "./etcd-contender.ts";
import { measureCleanStop } from "./failover.ts";
import { measureFence } from "./fence.ts";
import { startLimit } from "./limit-contender.ts";
import { measureLoad, usageOf, wireBytesOf } from "./load.ts";
import { cpuMsOf, memoryOf } from "./process-memory.ts";
import { measureStartUp } from "./start-up.ts";
import { TrivetContender } from "./trivet-contender.ts";

/**
 * `npm run bench -- conditions`: compares three agents with three etcd members while they are idle, just started, or short of CPU. Both run
 * on loopback and on one disk, and one light client loads them in turn. Every figure is the median of its rounds.
 */
const LOAD = { rounds: 3, seconds: 2 };
const WARM_UP_SECONDS = 8;
const COLD_WRITES = 800;
const CORES = availableParallelism();
const FLAGS = parseArgs({ options: { limit: { type: "string" } } }).values;
const IDLE_SECONDS = 20;
/** The last write reaches SQLite's files a second later. */
const IDLE_SETTLE_MS = 5_000;
const OCCASIONAL_WRITES = 12;
const OCCASIONAL_MS = 5_000;
const BULK_REQUESTS = 25;
const BULK_ROWS = 4_000;

const hasEtcd = findProgram("etcd") !== null;
if (!hasEtcd) console.log("Skipping etcd, which is not installed. The Debian package is etcd-server.");
const trivet = await TrivetContender.start();
const contenders: Contender[] = [trivet];
try {
  if (hasEtcd) contenders.push(await EtcdContender.start());
  printHead("", contenders);
  await compareIdle("memory per member at the start, MiB RSS");
  await compareOccasionalWrites();
  await compareCold();
  await warmUp(contenders, "write", WARM_UP_SECONDS);
  if (FLAGS.limit !== undefined) await compareToLimit(FLAGS.limit);
  await compareCrowded();
  await compareOnOwnCore();
  await warmUp(contenders, "put an object", WARM_UP_SECONDS);
  await compareLoad(contenders, { operation: "put an object", clients: 64, ...LOAD });
  await compareCleanStop();
  await compareIdle("memory per member after the load, MiB RSS");
  await printOwn();
} finally {
  await Promise.all(contenders.map((contender) => contender.end()));
}

/** An idle Kubernetes writes about this often. */
async function compareOccasionalWrites(): Promise<void> {
  const used = await Promise.all(
    contenders.map(async (contender) => {
      const leader = await contender.untilLed();
      const pids = [leader, contender.members.find((member) => member !== leader) ?? leader].map(
        ({ pid }) => pid,
      );
      const before = pids.map(cpuMsOf);
      for (let write = 0; write < OCCASIONAL_WRITES; write++)
        await Promise.all([leader.write(), delay(OCCASIONAL_MS)]);
      return pids.map(
        (pid, nth) => (100 * (cpuMsOf(pid) - (before[nth] ?? 0))) / (OCCASIONAL_WRITES * OCCASIONAL_MS),
      );
    }),
  );
  for (const [nth, role] of ["leader", "follower"].entries())
    compare(
      `a write every ${OCCASIONAL_MS / 1_000} s: % of a core, ${role}`,
      2,
      used.map((own) => own[nth] ?? null),
    );
}

function compareCold(): Promise<void> {
  const prepare = async ({ members }: Contender): Promise<void> => {
    await Promise.all(members.map((member) => member.stop()));
    for (const member of members) member.start();
  };
  const remark = `the first ${COLD_WRITES} after a start`;
  return compareLoad(contenders, {
    operation: "write",
    clients: 1,
    ...LOAD,
    seconds: 60,
    count: COLD_WRITES,
    remark,
    prepare,
  });
}

async function compareToLimit(program: string): Promise<void> {
  const limit = await startLimit(program);
  try {
    await warmUp([trivet, limit], "write", WARM_UP_SECONDS);
    const remark = "against the limit instead of etcd";
    await compareLoad([trivet, limit], { operation: "write", clients: 1, ...LOAD, remark });
  } finally {
    await limit.end();
  }
}

async function compareCrowded(): Promise<void> {
  const [program = "", ...args] = [...KILL_WITH_PARENT, "sh", "-c", "while :; do :; done"];
  const others = Array.from({ length: CORES }, () => spawn(program, args));
  try {
    await compareLoad(contenders, {
      operation: "write",
      clients: 64,
      ...LOAD,
      remark: "all cores busy with other work",
    });
  } finally {
    for (const other of others) other.kill();
  }
}

/** Gives the leader its own core, as if it had its own box. The client inherits this process's CPU affinity. */
async function compareOnOwnCore(): Promise<void> {
  if (CORES === 1) return;
  const pin = (pid: number, cores: string): unknown =>
    execFileSync("taskset", ["-a", "-c", "-p", cores, String(pid)]);
  const pinAll = (cores: string): void => {
    for (const { pid } of [process, ...contenders.flatMap(({ members }) => members)]) pin(pid, cores);
  };
  const prepare = async (contender: Contender): Promise<void> => {
    pinAll(`1-${CORES - 1}`);
    pin((await contender.untilLed()).pid, "0");
  };
  for (const clients of CLIENTS)
    await compareLoad(contenders, {
      operation: "write",
      clients,
      ...LOAD,
      remark: "the leader alone on one core",
      prepare,
    });
  pinAll(`0-${CORES - 1}`);
}

async function compareCleanStop(): Promise<void> {
  const failed: number[] = [];
  for (const contender of contenders) failed.push((await measureCleanStop(contender)).failed);
  compare("writes that fail while the leader is stopped", 0, failed);
}

async function compareIdle(memoryTitle: string): Promise<void> {
  await delay(IDLE_SETTLE_MS);
  const before = contenders.map((contender) => usageOf(contender));
  const wireBefore = await Promise.all(contenders.map(wireBytesOf));
  await delay(IDLE_SECONDS * 1_000);
  const wireAfter = await Promise.all(contenders.map(wireBytesOf));
  const used = contenders
    .map((contender, nth) => usageOf(contender, before[nth]))
    .map(({ cpuMs, diskBytes }) => ({
      cpuPercent: cpuMs / (IDLE_SECONDS * 10),
      diskKib: diskBytes / KIB,
    }));
  const each = contenders.map(({ members }) => members.length);
  compare(
    "idle: % of a core per member",
    2,
    used.map(({ cpuPercent }, nth) => cpuPercent / (each[nth] ?? 1)),
  );
  compare(
    `idle: KiB to disk in ${IDLE_SECONDS} s, all members`,
    0,
    used.map(({ diskKib }) => diskKib),
  );
  compare(
    "idle: KiB between members per hour",
    0,
    wireAfter.map((bytes, nth) => bytes && ((bytes - (wireBefore[nth] ?? 0)) * 3_600) / IDLE_SECONDS / KIB),
  );
  compare(
    memoryTitle,
    0,
    contenders.map(({ members }) => median(members.map(({ pid }) => memoryOf(pid).rss))),
  );
}

/** Prints the measurements that have no counterpart in etcd. */
async function printOwn(): Promise<void> {
  const leader = await trivet.untilLed();
  const follower = trivet.members.find((member) => member !== leader) ?? leader;
  await warmUp([trivet], "read", WARM_UP_SECONDS);
  const { perSecond } = await measureLoad(trivet, follower, follower.requestOf("read here"), {
    clients: 64,
    ...LOAD,
  });
  print("reads with level=none, 64 clients, per second", [perSecond.toFixed(0)]);

  const startMs = performance.now();
  for (let request = 0; request < BULK_REQUESTS; request++) await leader.writeMany(BULK_ROWS);
  print(`${BULK_REQUESTS} requests of ${BULK_ROWS} rows, s`, [
    ((performance.now() - startMs) / 1_000).toFixed(2),
  ]);

  for (const hasAddress of [false, true]) {
    const what = `the fence, idle${hasAddress ? ", on standby for a site address" : ""}: % of a core`;
    print(what, [(await measureFence(hasAddress))?.toFixed(2) ?? "-"]);
  }

  const { firstMs, againMs } = await measureStartUp();
  print("one agent alone: first start to the first write, ms", [firstMs.toFixed(0)]);
  print("the same, started again, ms", [againMs.toFixed(0)]);
  const files = (await readdir(dirname(BUNDLE))).filter((name) => name.endsWith(".mjs"));
  const sizes = await Promise.all(files.map(async (name) => (await stat(join(dirname(BUNDLE), name))).size));
  print("JavaScript of the bundle, KiB", [(sizes.reduce((sum, size) => sum + size, 0) / KIB).toFixed(0)]);
}
