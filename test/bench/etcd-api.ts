import { randomBytes } from "node:crypto";
import { readFileSync, writeFileSync } from "node:fs";
import { setTimeout as delay } from "node:timers/promises";
import { parseArgs } from "node:util";
import { PUT_REQUEST } from "../../agent/core/store/data/kv-messages.ts";
import { below, EtcdClient, repeat, untilEvents } from "../harness/etcd/etcd-client.ts";
import { findProgram } from "../harness/programs.ts";
import { CLIENTS, compare, compareLoad, KIB, printHead, warmUp } from "./compare.ts";
import { type Contender, type Member, VALUE_BYTES } from "./contender.ts";
import { EtcdContender } from "./etcd-contender.ts";
import { GrpcClient } from "./grpc-client.ts";
import { usageOf } from "./load.ts";
import { memoryOf } from "./process-memory.ts";
import { TrivetContender } from "./trivet-contender.ts";

/**
 * `npm run bench -- etcd`: three agents and three etcd members get the same requests from the same gRPC client. The agents have a cluster
 * key, so they encrypt the traffic between them. The etcd members do not.
 *
 *     --minutes N    how long to measure the load of an idle Kubernetes (default 5); 0 skips it
 *     --short        only checks that the benchmark runs; the figures are meaningless
 */
const { values } = parseArgs({ options: { minutes: { type: "string" }, short: { type: "boolean" } } });
const KEYS = values.short ? 500 : 10_000;
const WATCHES = 100;
const OTHER_WATCHES = 250;
const LOAD = values.short ? { rounds: 1, seconds: 0.3 } : { rounds: 3, seconds: 2 };
const IDLE_SECONDS = values.short ? 4 : 60 * Number(values.minutes ?? 5);
/** SQLite commits once a minute, and earlier writes must reach the disk before the measurement starts. */
const SETTLE_SECONDS = values.short ? 0 : 70;
/** An idle Kubernetes renews a few Lease objects. */
const RENEWALS = { perSecond: 1.5, keys: 8, bytes: 500 };

const connections = new Map<Member, GrpcClient>();
const value = randomBytes(VALUE_BYTES);
const keyOf = (nth: number): Buffer => Buffer.from(`/registry/${nth % WATCHES}/${nth}`);

const contenders: Contender[] = [];
try {
  contenders.push(await TrivetContender.start());
  if (findProgram("etcd") !== null) contenders.push(await EtcdContender.start());
  else console.log("Skipping etcd, which is not installed. The Debian package is etcd-server.");
  printHead("By the etcd API", contenders);
  compare(
    `${KEYS} keys and ${WATCHES} watches: MiB RSS of the leader`,
    0,
    await Promise.all(contenders.map(measureMemory)),
  );
  compare(
    `a list of ${KEYS} values of 2 KiB: MiB that the leader grows`,
    0,
    await Promise.all(contenders.map(measureList)),
  );
  if (IDLE_SECONDS > 0) await compareIdleKubernetes();
  for (const operation of ["put", "range"] as const) {
    await warmUp(contenders, operation, 4 * LOAD.seconds);
    for (const clients of CLIENTS) await compareLoad(contenders, { operation, clients, ...LOAD });
  }
  await compareBesideWatches();
} finally {
  await Promise.all(contenders.map((contender) => contender.end()));
}

/** Each watch has its own connection, as in kube-apiserver, and sees its share of the keys. */
async function measureMemory(contender: Contender): Promise<number> {
  const leader = await contender.untilLed();
  const clients = Array.from({ length: WATCHES }, () => new EtcdClient(leader.etcdUrl));
  const watches = await Promise.all(clients.map((client, nth) => client.watch(below(`/registry/${nth}`))));
  await repeat(KEYS, 16, (nth) => put(leader, keyOf(nth), value));
  for (const watch of watches) await untilEvents(watch, KEYS / WATCHES);
  const { rss } = memoryOf(leader.pid);
  for (const client of clients) client.close();
  return rss;
}

/** Restarts the members before the list, so that it cannot reuse memory that the puts have left behind. Returns the peak growth of RSS. */
async function measureList(contender: Contender): Promise<number> {
  const writer = await contender.untilLed();
  const large = randomBytes(2 * KIB);
  await repeat(KEYS, 16, (nth) => put(writer, Buffer.from(`/large/${nth}`), large));
  await Promise.all(contender.members.map((member) => member.stop()));
  for (const member of contender.members) member.start();
  for (const member of contender.members) connections.delete(member);
  const { pid, etcdUrl } = await contender.untilLed();
  const client = new EtcdClient(etcdUrl);
  await client.range({ ...below("/large"), limit: 1 });
  const resident = (name: string): number =>
    Number(new RegExp(`${name}:\\s*(\\d+)`).exec(readFileSync(`/proc/${pid}/status`, "utf8"))?.[1]) / KIB;
  // Resets VmHWM (proc(5)).
  writeFileSync(`/proc/${pid}/clear_refs`, "5");
  const before = resident("VmRSS");
  const { kvs } = await client.range(below("/large"));
  client.close();
  if (kvs.length !== KEYS) throw new Error(`${contender.name} listed ${kvs.length} of ${KEYS} keys`);
  return resident("VmHWM") - before;
}

/** Measures both contenders at once. Omits the compaction that Kubernetes requests every five minutes. */
async function compareIdleKubernetes(): Promise<void> {
  const used = await Promise.all(
    contenders.map(async (contender) => {
      const leader = await contender.untilLed();
      await renewLeases(leader, SETTLE_SECONDS);
      const before = usageOf(contender);
      await renewLeases(leader, IDLE_SECONDS);
      const { cpuMs, diskBytes } = usageOf(contender, before);
      const seconds = IDLE_SECONDS * contender.members.length;
      return { cpuPercent: cpuMs / seconds / 10, mibAnHour: (3_600 * diskBytes) / seconds / KIB ** 2 };
    }),
  );
  const what = `${RENEWALS.perSecond} puts/s for ${IDLE_SECONDS} s, per member`;
  compare(
    `${what}: MiB to disk per hour`,
    1,
    used.map(({ mibAnHour }) => mibAnHour),
  );
  compare(
    `${what}: % of a core`,
    2,
    used.map(({ cpuPercent }) => cpuPercent),
  );
}

async function renewLeases(leader: Member, seconds: number): Promise<void> {
  const { perSecond, keys, bytes } = RENEWALS;
  const startMs = performance.now();
  for (let nth = 1; nth <= seconds * perSecond; nth++) {
    await put(leader, Buffer.from(`/registry/leases/${nth % keys}`), randomBytes(bytes));
    await delay(Math.max(0, startMs + (1_000 * nth) / perSecond - performance.now()));
  }
}

/** Watches of other keys should not slow down a put. Compare this with the same load above. */
async function compareBesideWatches(): Promise<void> {
  const clients = await Promise.all(
    contenders.map(async (each) => new EtcdClient((await each.untilLed()).etcdUrl)),
  );
  for (const client of clients)
    await repeat(OTHER_WATCHES, 16, (nth) => client.watch(below(`/other/${nth}`)));
  await compareLoad(contenders, {
    operation: "put",
    clients: 64,
    ...LOAD,
    remark: `beside ${OTHER_WATCHES} watches`,
  });
  for (const client of clients) client.close();
}

async function put(member: Member, key: Buffer, value: Buffer): Promise<void> {
  const client = connections.get(member) ?? new GrpcClient(member.etcdUrl);
  connections.set(member, client);
  await client.call("/etcdserverpb.KV/Put", PUT_REQUEST.encode({ key, value }));
}
