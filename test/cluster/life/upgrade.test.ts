import { execFile } from "node:child_process";
import { cp, mkdtemp, readFile, symlink, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { promisify } from "node:util";
import t from "tap";
import { ALL_KEYS } from "../../../agent/core/store/data/kv.ts";
import { PUT_REQUEST, RANGE_REQUEST, RANGE_RESPONSE } from "../../../agent/core/store/data/kv-messages.ts";
import { FORMAT } from "../../../agent/platform/encoding/format.ts";
import { GrpcClient } from "../../bench/grpc-client.ts";
import { AgentProcess } from "../../harness/agent-process.ts";
import { BUNDLE } from "../../harness/bundle.ts";
import { checkKept, createKept, startWriters, stopWriters } from "../../harness/clients/kept-rows.ts";
import { type Seen, Watcher } from "../../harness/clients/watcher.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { ownProblems } from "../../harness/problems.ts";
import { projectPath } from "../../harness/project.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const NODES = ["n1", "n2", "n3", "spare"] as const;
const NEXT_FORMAT = FORMAT + 1;
const run = promisify(execFile);
const root = projectPath();

/** Builds this tree with the next format in `directory`, and resolves with the path of its bundle. */
async function buildNext(directory: string): Promise<string> {
  for (const name of ["agent", "build.mjs", "configs", "LICENSE", "package.json", "tsconfig.json"])
    await cp(join(root, name), join(directory, name), { recursive: true });
  await symlink(join(root, "node_modules"), join(directory, "node_modules"));
  const path = join(directory, "agent/platform/encoding/format.ts");
  const source = await readFile(path, "utf8");
  await writeFile(path, source.replace(/(?<=const FORMAT = )\d+/, `${NEXT_FORMAT}`));
  // The tests' NODE_OPTIONS name files relative to the root.
  await run(process.execPath, ["build.mjs"], { cwd: directory, env: { ...process.env, NODE_OPTIONS: "" } });
  return join(directory, "dist/trivet.mjs");
}

t.test("a cluster is upgraded box by box while clients write, and one box is downgraded", async (t) => {
  const directory = await mkdtemp(join(tmpdir(), "trivet-upgrade-"));
  const before = [BUNDLE, "agent"];
  const now = [await buildNext(join(directory, "next")), "agent", "--upgrade-delay", "0"];
  const ports = await freePorts(3 * NODES.length);
  const portOf = (kind: 0 | 1 | 2, nth: number): number => ports[kind * NODES.length + nth] ?? 0;
  const peers = [0, 1, 2].flatMap((nth) => ["--peer", `mqtts://127.0.0.1:${portOf(1, nth)}`]);
  const boxes = NODES.map((name, nth) => {
    const program = [...before];
    const etcd = `127.0.0.1:${portOf(2, nth)}`;
    const part = name === "spare" ? ["--voter", "never"] : ["--bootstrap-expect", "3"];
    const args = ["--etcd", etcd, ...part, ...peers];
    const agent = new AgentProcess({
      name,
      directory: join(directory, name),
      http: portOf(0, nth),
      mqtt: portOf(1, nth),
      args,
      program,
    });
    /** Installs a release the way a package upgrade does. */
    const install = async (release: readonly string[]): Promise<void> => {
      if (agent.isRunning) t.equal(await agent.stop(), 0, `${name} stops cleanly`);
      program.splice(0, program.length, ...release);
      agent.start();
    };
    return { agent, install, etcd: new GrpcClient(`http://${etcd}`) };
  });
  const [n1, n2, n3, spare] = boxes;
  if (!n1 || !n2 || !n3 || !spare) throw new Error("four boxes");
  const agents = [n1.agent, n2.agent, n3.agent];
  const cluster = await TestCluster.startAll(directory, agents);
  t.teardown(async () => {
    if (spare.agent.isRunning) await spare.agent.kill();
    await cluster.end();
  });
  await createKept(cluster);
  const writers = startWriters(agents);
  const watchers = [new Watcher(agents)];
  t.teardown(() => Promise.all([stopWriters(writers), ...watchers.map((watcher) => watcher.stop())]));

  const written: Seen[] = [];
  let keys = 0;
  /** Every box writes objects and a key, and all read the same. */
  const useAll = async (): Promise<void> => {
    for (const { agent, etcd } of boxes) {
      await agent.untilStatus("may lose one", ({ cluster }) => cluster.failuresTolerated === 1);
      const body = `ž\0${written.length}`;
      for (const [method, name] of [
        ["PUT", `kept-${keys % 6}`],
        ["PUT", "gone"],
        ["DELETE", "gone"],
      ] as const) {
        const answer = await fetch(`${agent.url}/objects/till/shop/${name}`, {
          method,
          ...(method === "PUT" && { body }),
        });
        const { revision } = (await answer.json()) as { revision: number };
        written.push({ revision, name, body: method === "PUT" ? body : "" });
      }
      await etcd.call("/etcdserverpb.KV/Put", PUT_REQUEST.encode({ key: Buffer.from(`key ${keys++}`) }));
    }
    const lists = new Set<string>();
    for (const { agent, etcd } of boxes) {
      const list = (await (await fetch(`${agent.url}/objects/till`)).json()) as { objects: unknown[] };
      t.equal(list.objects.length, Math.min(keys, 6));
      lists.add(JSON.stringify(list.objects));
      const range = RANGE_RESPONSE.decode(
        await etcd.call("/etcdserverpb.KV/Range", RANGE_REQUEST.encode(ALL_KEYS)),
      );
      t.match(range, { count: keys, header: { revision: keys + 1 } });
      t.strictSame(await agent.rows("SELECT 1"), [[1]]);
    }
    t.equal(lists.size, 1, "all have the same objects");
    // Watch from the first revision, so that each release reads the history that the other wrote.
    const late = boxes.map(({ agent }) => new Watcher([agent]));
    try {
      for (const { seen, failures } of [...watchers, ...late]) {
        await until("a watcher has seen all", DEADLINE_MS, async () => seen.length >= written.length || null);
        t.strictSame([seen, failures], [written, []]);
      }
    } finally {
      await Promise.all(late.map((watcher) => watcher.stop()));
    }
    for (const { acknowledged, agent } of writers) {
      const count = acknowledged.length;
      await agent.untilStatus("writes continue", () => acknowledged.length > count);
    }
  };
  const upgraded = new RegExp(`All nodes run this release.*format\\W+${NEXT_FORMAT}`);
  const isClosed = (): boolean => agents.some(({ lines }) => lines.some((line) => upgraded.test(line)));

  // The spare starts out newer than all members and ends up older than all of them.
  const steps = [
    [spare, now],
    [n1, now],
    [spare, before],
    [n2, now],
    [n1, before],
    [n3, now],
    [n1, now],
  ] as const;
  for (const [box, release] of steps) {
    await box.install(release);
    await cluster.untilLed();
    await useAll();
  }
  t.notOk(isClosed(), "downgrading stays possible while one box is older");
  await spare.install(now);
  await until("the upgrade entry", DEADLINE_MS, async () => isClosed() || null);
  await useAll();

  await n1.install(before);
  t.equal(await n1.agent.exited(), 1, "the previous release now refuses the data");
  t.match(n1.agent.lines.slice(-5).join("\n"), /needs a newer release/);
  await n1.install(now);
  await cluster.untilLed();
  await useAll();

  await stopWriters(writers);
  await cluster.untilEqual();
  await checkKept(t, agents, writers);
  t.strictSame(cluster.termsWithSeveralLeaders(), new Map());
  for (const agent of agents) {
    t.strictSame(ownProblems(await agent.status()), [], `${agent.name} reports no problems`);
    t.strictSame(
      // The refused start counts as a downgrade, so the replicas may have been compared by now.
      agent.lines.filter((line) => /differs|diverged(?!=\[\])/.test(line)),
      [],
      "and its data never differed",
    );
  }
});
