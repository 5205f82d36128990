import { mkdtemp, readdir, readFile, rm, stat, symlink } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { type Test, t } from "tap";
import type { AgentStatus } from "../../../agent/core/status/agent-status.ts";
import type { NodeSummary } from "../../../agent/core/status/node-summaries.ts";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { ownProblems } from "../../harness/problems.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { until } from "../../harness/until.ts";
import { Volume } from "./volume.ts";

const MIB = 1024 * 1024;
const WATERMARK = 12 * MIB;
/** Below the watermark, but above the reserve, which is a quarter of the watermark. */
const LOW = 7 * MIB;
const VOLUME_MIB = 64;
const DEADLINE_MS = 30_000;

/** Starts three agents. The first `small` of them each get a small file system of their own. */
async function start(
  t: Test,
  small: number,
): Promise<{ readonly cluster: TestCluster; readonly volumes: readonly Volume[] }> {
  const volumes: Volume[] = [];
  let cluster: TestCluster | null = null;
  t.teardown(async () => {
    // The agents' logs explain a failure better than the failed assertion does.
    await cluster?.end();
    for (const volume of volumes) await volume.end();
  });
  for (let nth = 0; nth < small; nth++) volumes.push(await Volume.create(VOLUME_MIB));
  cluster = await TestCluster.start(3, ["--disk-watermark", String(WATERMARK)], {
    prepare: async (directory) => {
      for (const [nth, volume] of volumes.entries())
        await symlink(volume.path, join(directory, `n${nth + 1}`));
    },
  });
  await cluster.agents[0]?.execute(["CREATE TABLE kept (id INTEGER NOT NULL)"]);
  return { cluster, volumes };
}

let lastId = 0;

/** Writes through `agent`, retrying until the write is accepted. */
function write(agent: AgentProcess): Promise<true> {
  return until(`a write through ${agent.name}`, DEADLINE_MS, async () => {
    lastId += 1;
    const answer = await agent.execute([["INSERT INTO kept VALUES (?)", lastId]]);
    return answer.status === 200 ? true : null;
  });
}

async function idsOf(agent: AgentProcess): Promise<string> {
  return (await agent.rows("SELECT id FROM kept ORDER BY id")).join();
}

const reports = (pattern: RegExp) => (status: AgentStatus) =>
  ownProblems(status).some((problem) => pattern.test(problem));
const isHealthy = (status: AgentStatus): boolean => ownProblems(status).length === 0;

t.test("one of three disks fills up", async (t) => {
  const { cluster, volumes } = await start(t, 1);
  const [small, second, third] = cluster.agents;
  const [volume] = volumes;
  if (!small || !second || !third || !volume) throw new Error("three agents and a volume");

  // Make the node with the small disk the leader. A restarted node soon becomes an equally good successor, so the other two have to
  // be down at the same time.
  for (let leader = await cluster.untilLed(); leader !== small; leader = await cluster.untilLed()) {
    await leader.stop();
    const next = await cluster.untilLed();
    const away = next === small ? [leader] : [leader, next];
    if (next !== small) await next.stop();
    for (const agent of away) agent.start();
  }
  await volume.fill(LOW);
  await small.untilStatus("says that it is short of space", reports(/Free some space/));
  await until("another one leads", DEADLINE_MS, async () => {
    const { raft } = await second.status();
    return raft.leader !== null && raft.leader.name !== small.name ? true : null;
  });
  await second.untilStatus("hears of it", ({ problems }) =>
    problems.some(({ text }) => text === "n1 is low on disk space."),
  );
  for (const agent of cluster.agents) await write(agent);
  await cluster.untilEqual();
  t.equal(await idsOf(small), await idsOf(third), "it keeps replicating while the reserve lasts");

  const large = join(cluster.directory, "large.db");
  await second.execute(["CREATE TABLE large AS SELECT zeroblob(2000000)"]);
  const trivet = (...args: readonly string[]) =>
    runTrivet([...args, "--api", second.url, "--data", second.directory]);
  await trivet("backup", "create", large);
  await second.execute(["DROP TABLE large"]);
  await until("its free space is known", DEADLINE_MS, async () => {
    const nodes: readonly NodeSummary[] = JSON.parse(
      (await runTrivet(["node", "list", "--json", "--api", second.url])).stdout,
    );
    return nodes.some(({ freeBytes }) => freeBytes !== null && freeBytes < WATERMARK) || null;
  });
  const refusal = { code: 1, stderr: /n1 needs at least \d+ MiB more/ };
  t.match(
    await trivet("restore", "--yes", "--no-backup", large),
    refusal,
    "a restore must fit on every node",
  );

  await volume.fill(0);
  await small.untilStatus("says that its disk is full", reports(/^Disk full/));
  for (let count = 0; count < 30; count++) await write(second);
  t.ok(small.isRunning, "a full disk does not crash the agent");

  // After a power cut on a full disk, the agent starts again as soon as there is free space.
  await small.kill();
  await volume.fill(0);
  small.start();
  await until("it says why it waits", DEADLINE_MS, async () =>
    small.lines.some((line) => /Disk full: the agent cannot start/.test(line)) ? true : null,
  );
  t.ok(small.isRunning);
  for (let count = 0; count < 3; count++) await write(second);

  await volume.empty();
  await small.untilStatus("has free space again", isHealthy);
  await cluster.untilEqual();
  t.equal(await idsOf(small), await idsOf(third), "it has all that it missed");
});

t.test("all three disks fill up", async (t) => {
  const { cluster, volumes } = await start(t, 3);
  const [first] = cluster.agents;
  if (!first) throw new Error("three agents");
  await write(first);
  for (const leftBytes of [LOW, 0]) {
    await Promise.all(volumes.map((volume) => volume.fill(leftBytes)));
    // Wait for this. Otherwise a database might hit the full disk just as space is freed, and conclude that the disk is broken.
    const text = leftBytes === 0 ? /^Disk full/ : /Free some space/;
    for (const agent of cluster.agents) await agent.untilStatus("is short of space", reports(text));
    for (const agent of cluster.agents) {
      const refused = await until("a refusal", DEADLINE_MS, async () => {
        const answer = await agent.execute([["INSERT INTO kept VALUES (?)", -1]]);
        return answer.status === 200 || answer.code === "no-leader" ? null : answer;
      });
      t.match(refused, { status: 507, code: "disk-full", error: /Nothing was changed.*to unblock writes/s });
      t.match(await runTrivet(["status", "--check", "--api", agent.url]), { code: 4 });
      // With no free space at all, a database that was in the middle of a write blocks until space is freed.
      if (leftBytes === 0) continue;
      t.match(await agent.query("SELECT count(*) FROM kept", "linearizable"), { status: 200 });
    }
  }
  t.ok(cluster.agents.every((agent) => agent.isRunning));

  await Promise.all(volumes.map((volume) => volume.empty()));
  for (const agent of cluster.agents) await write(agent);
  await cluster.untilEqual();
  const copies = await Promise.all(cluster.agents.map(idsOf));
  for (const copy of copies.slice(1)) t.equal(copy, copies[0]);
  for (const agent of cluster.agents) await agent.untilStatus("reports no problems", isHealthy);
});

/** `GENERATED` fills the disk much faster than it grows the log. */
const GENERATED = "INSERT INTO photo (jpeg) VALUES (zeroblob(1000000))";
const SENT = ["INSERT INTO photo (jpeg) VALUES (?)", "x".repeat(1_000_000)];

t.test("the database fills all three disks, and the user can recover", async (t) => {
  const { cluster, volumes } = await start(t, 3);
  const [first] = cluster.agents;
  if (!first) throw new Error("three agents");
  const directory = await mkdtemp(join(tmpdir(), "trivet-backups-"));
  t.teardown(() => rm(directory, { recursive: true }));
  const trivet = (...args: readonly string[]) =>
    runTrivet([...args, "--api", first.url, "--data", first.directory], {
      cwd: directory,
      timeoutMs: 60_000,
    });
  const fill = async (insert: unknown): Promise<void> => {
    const table = "CREATE TABLE IF NOT EXISTS photo (id INTEGER PRIMARY KEY, jpeg BLOB)";
    await until("a table", DEADLINE_MS, async () => (await first.execute([table])).status === 200 || null);
    const add = () => first.execute([insert]);
    // The write-ahead log and checkpoints make the free space fluctuate around the watermark for a while.
    const refusal = await until("the disks stay full", 120_000, async () => {
      while ((await add()).status === 200);
      const statuses = await Promise.all(cluster.agents.map((agent) => agent.status()));
      const answer = await add();
      return statuses.filter(reports(/Free some space/)).length > 1 && answer.status === 507 ? answer : null;
    });
    t.match(refusal.error, /DELETE or DROP TABLE/);
  };
  const untilFreed = async (): Promise<void> => {
    await write(first);
    for (const volume of volumes)
      await until("the file system has the space back", DEADLINE_MS, async () =>
        (await volume.freeBytes()) > 2 * WATERMARK ? true : null,
      );
    for (const agent of cluster.agents) await agent.untilStatus("reports no problems", isHealthy);
  };
  t.match(await trivet("backup", "create", "small.db"), { code: 0 });

  await fill(GENERATED);
  t.match(await trivet("backup", "create", "full.db"), { code: 0, stderr: /^$/ });
  t.ok((await stat(join(directory, "full.db"))).size > 2 * WATERMARK);
  t.notMatch(await readFile(join(directory, "full.db"), "latin1"), /_trivet_(?!objects)/);
  t.strictSame(await readdir(directory), ["full.db", "small.db"]);
  t.match(await runTrivet(["sql", "--api", first.url, "DELETE FROM photo WHERE id > 3"]), { code: 0 });
  await untilFreed();

  await fill(SENT);
  t.match(await runTrivet(["sql", "--api", first.url, "DROP TABLE photo"]), { code: 0 });
  await untilFreed();

  await fill(GENERATED);
  t.match(await trivet("restore", "--yes", "small.db"), {
    code: 0,
    stdout: /The previous data is saved in/,
  });
  await untilFreed();
});
