import { once } from "node:events";
import { readdir, readFile } from "node:fs/promises";
import { get, type IncomingMessage } from "node:http";
import { json } from "node:stream/consumers";
import { t } from "tap";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { Watcher } from "../../harness/clients/watcher.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { reportTime } from "../../harness/time-goal.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const MIB = 1024 * 1024;
const OBJECTS = 12;
/** The maximum number of watches per node. */
const WATCHES = 900;
const STALLED = 250;
/** With this many more stalled watches, over 16 MiB are unread. */
const TOO_MANY = 60;
const AT_A_TIME = 5;
const WRITES = 50;

/**
 * The budget for 250 clients that do not read: 64 KiB of socket buffer each (16 MiB), 8 MiB of pages as text, four history pages
 * being read and encoded (1 MiB each, in three forms), about 20 KiB per connection and request, and uncollected garbage. Measured:
 * 65 to 80 MiB. It was over 900 MiB when each client held its own page.
 */
const GROWTH_BYTES_MAX = 128 * MIB;

/** The agent has to copy what the kernel buffers for these clients, about 2 MiB each. Writes used to stall for 7 s or more, repeatedly. */
const MEANWHILE_MS_MAX = 2_000;

t.test("clients that do not read use little memory and do not slow down others", async (t) => {
  const cluster = await TestCluster.start(1);
  t.teardown(() => cluster.end());
  const [agent] = cluster.agents;
  if (agent === undefined) throw new Error("one agent");
  await agent.execute(["CREATE TABLE kept (id INTEGER NOT NULL)"]);
  const names = Array.from({ length: OBJECTS }, (_, nth) => String.fromCharCode(97 + nth));
  for (const name of names) t.ok((await put(agent, name, name.repeat(MIB))) > 0);
  const quietMs = median(await writes(agent, (count) => count === WRITES));
  const before = await residentBytes(agent);

  const stalled: IncomingMessage[] = [];
  let most = 0;
  // Connect a few at a time, to measure the cost of the watches rather than that of a burst of connections.
  const stallSome = async (): Promise<void> => {
    for (let nth = 0; nth < STALLED; nth += AT_A_TIME) stalled.push(await watch(agent, 0));
  };
  const stalling = Promise.all(Array.from({ length: AT_A_TIME }, stallSome));
  const isDone = async (count: number): Promise<boolean> => {
    most = Math.max(most, await residentBytes(agent));
    return stalled.length >= STALLED && count >= WRITES;
  };
  const meanwhileMs = median(await writes(agent, isDone));
  await stalling;
  t.strictSame(new Set(stalled.map(({ statusCode }) => statusCode)), new Set([200]));
  const afterMs = median(await writes(agent, isDone));
  const growth = most - before;
  t.ok(growth < GROWTH_BYTES_MAX, `they cost ${Math.round(growth / MIB)} MiB`);
  reportTime(t, MEANWHILE_MS_MAX, meanwhileMs, "a write while they come");
  t.ok(
    afterMs < 10 * quietMs + 100,
    `${Math.round(afterMs)} ms then, ${Math.round(quietMs)} ms without them`,
  );

  const revision = await put(agent, "new", "told");
  const reader = new Watcher([agent], revision - 1);
  await until("a client that reads gets the event", DEADLINE_MS, async () => reader.seen[0] ?? null);
  t.strictSame(reader.seen, [{ revision, name: "new", body: "told" }]);
  await reader.stop();

  const late = stalled.shift();
  if (late === undefined) throw new Error("one of them");
  const seen = await bodiesUntil(late, "told");
  t.strictSame(
    seen,
    [...names.map((name) => name.repeat(MIB)), "told"],
    "a client that resumes reading misses nothing",
  );

  const sockets = async (): Promise<number> => (await readdir(`/proc/${agent.pid}/fd`)).length;
  const withAll = (await sockets()) + TOO_MANY;
  for (let nth = 0; nth < TOO_MANY; nth++) stalled.push(await watch(agent, 0));
  await until(
    "some that do not read are cut off",
    DEADLINE_MS,
    async () => (await sockets()) < withAll - TOO_MANY / 2 || null,
  );

  const leaver = await watch(agent, revision);
  const quiet: IncomingMessage[] = [];
  while (quiet.length + stalled.length < WATCHES - 5) quiet.push(await watch(agent, revision));
  t.strictSame(new Set(quiet.map(({ statusCode }) => statusCode)), new Set([200]));
  // The agent may not have noticed the closed connections yet.
  const more = await until("the maximum number of watches", DEADLINE_MS, async () => {
    const one = await watch(agent, revision);
    return one.statusCode === 200 ? null : one;
  });
  t.match([more.statusCode, await json(more)], [503, { code: "overloaded", error: `${WATCHES} watches` }]);
  leaver.destroy();
  await until("a freed watch slot", DEADLINE_MS, async () => {
    const one = await watch(agent, revision);
    return one.statusCode === 200 ? one : null;
  });
});

/** Resolves with the revision. */
async function put(agent: AgentProcess, name: string, body: string): Promise<number> {
  const answer = await fetch(`${agent.url}/objects/big/n/${name}`, { method: "PUT", body });
  return ((await answer.json()) as { readonly revision: number }).revision;
}

/** Writes sequentially and returns the duration of each write. */
async function writes(
  agent: AgentProcess,
  isDone: (count: number) => boolean | Promise<boolean>,
): Promise<readonly number[]> {
  const times: number[] = [];
  while (!(await isDone(times.length))) {
    const startMs = performance.now();
    const { status } = await agent.execute([["INSERT INTO kept VALUES (?)", times.length]]);
    if (status !== 200) throw new Error(`a write was answered with ${status}`);
    times.push(performance.now() - startMs);
  }
  return times;
}

function median(values: readonly number[]): number {
  return values.toSorted((a, b) => a - b)[Math.floor(values.length / 2)] ?? 0;
}

async function residentBytes({ pid }: AgentProcess): Promise<number> {
  const [, kib] = /^VmRSS:\s+(\d+) kB$/m.exec(await readFile(`/proc/${pid}/status`, "utf8")) ?? [];
  return Number(kib) * 1024;
}

/** Opens a watch on its own connection. Only the response headers are read until the caller reads more. */
async function watch(agent: AgentProcess, from: number): Promise<IncomingMessage> {
  const request = get(`${agent.url}/objects?watch&from=${from}`, { agent: false });
  const [response] = await once(request, "response");
  // Either side may close the connection.
  for (const emitter of [request, response]) emitter.on("error", () => undefined);
  return response;
}

/** The bodies of the objects that a watch reports, up to the one that equals `last`. */
async function bodiesUntil(response: IncomingMessage, last: string): Promise<readonly string[]> {
  const bodies: string[] = [];
  let rest = "";
  response.setEncoding("utf8");
  for await (const text of response) {
    const lines = `${rest}${text}`.split("\n");
    rest = lines.pop() ?? "";
    for (const line of lines) {
      const { events } = JSON.parse(line) as { events: { object: { kind: string; body: string } }[] };
      // Skip the cluster's own objects.
      const others = events.filter(({ object }) => object.kind !== "node" && object.kind !== "time-zone");
      bodies.push(...others.map(({ object }) => Buffer.from(object.body, "base64").toString()));
    }
    if (bodies.at(-1) === last) break;
  }
  return bodies;
}
