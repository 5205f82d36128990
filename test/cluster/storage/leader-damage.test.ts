import { readdir, readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { t } from "tap";
import { Writer } from "../../harness/clients/writer.ts";
import { ownProblems } from "../../harness/problems.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const RETAIN_BYTES = 64 * 1024;
/** More data than fits in SQLite's page cache or in the log. */
const BALLAST_ROWS = 30;
const BALLAST_BYTES = 200_000;
/** Gives each writer its own range of IDs. */
const IDS_PER_WRITER = 10_000_000;

t.test(
  "the leader hits a damaged page of app.db: the others continue, and it recovers from a snapshot",
  async (t) => {
    const cluster = await TestCluster.start(3, ["--log-retain", String(RETAIN_BYTES)]);
    t.teardown(() => cluster.end());
    const leader = await cluster.untilLed();
    await leader.execute(["CREATE TABLE kept (id INTEGER NOT NULL, writer TEXT NOT NULL)"]);
    await leader.execute(["CREATE TABLE ballast (id INTEGER PRIMARY KEY, body TEXT NOT NULL)"]);
    for (let row = 0; row < BALLAST_ROWS; row++) {
      const insert = ["INSERT INTO ballast VALUES (?, ?)", row, "b".repeat(BALLAST_BYTES)];
      t.match(await leader.execute([insert]), { results: [{ rows_affected: 1 }] });
    }
    await cluster.untilEqual();
    const { memberId } = (await leader.status()).node;
    const writers = cluster.agents.map((agent, nth) => new Writer(agent, nth * IDS_PER_WRITER + 1));
    t.teardown(() => Promise.all(writers.map((writer) => writer.stop())));
    const others = writers.filter(({ agent }) => agent !== leader);

    for (const name of ["app.db", "app.db-wal"]) await spoil(join(leader.directory, name));
    const spoiltMs = performance.now();
    const { pid } = leader;
    // A write may hit the damage first, in which case the node is already out of service.
    t.match(await leader.query("SELECT count(*) FROM ballast WHERE body LIKE '%c%'"), {
      status: 503,
      code: /^(store-)?damaged$/,
    });
    const endedMs = performance.now();
    const next = await until("writes through both of the others", DEADLINE_MS, async () => {
      const found = others.map((writer) => writer.firstSentAfter(endedMs));
      return found.every((write) => write !== null) ? found.map((write) => write?.acknowledgedMs ?? 0) : null;
    });
    t.comment(
      `found after ${ms(endedMs - spoiltMs)}, writes through both others ${ms(Math.max(...next) - endedMs)} later`,
    );

    await leader.untilStatus(
      "has a leader and an intact replica",
      ({ raft, node, problems }) =>
        raft.leader !== null && raft.replicaFault === null && ownProblems({ node, problems }).length === 0,
    );
    t.equal(leader.pid, pid, "in the same process");
    t.ok(leader.lines.some((line) => /node's database is corrupt/.test(line)));
    t.ok(leader.isRunning);
    t.equal((await leader.status()).node.memberId, memberId, "its log was intact, so it is the same member");
    t.equal(
      (await readdir(join(leader.directory, "quarantine"))).length,
      1,
      "the damaged database is quarantined",
    );
    const backMs = performance.now();
    await until("writes through all", DEADLINE_MS, async () =>
      writers.every((writer) => writer.firstSentAfter(backMs) !== null) ? true : null,
    );
    await Promise.all(writers.map((writer) => writer.stop()));
    await cluster.untilEqual();
    for (const agent of cluster.agents) {
      t.strictSame(await agent.rows("SELECT count(*), sum(length(body)) FROM ballast"), [
        [BALLAST_ROWS, BALLAST_ROWS * BALLAST_BYTES],
      ]);
      const kept = new Set((await agent.rows("SELECT id FROM kept")).map(([id]) => Number(id)));
      const lost = writers.flatMap(({ acknowledged }) => acknowledged).filter(({ id }) => !kept.has(id));
      t.strictSame(lost, [], `${agent.name}: every acknowledged row is there`);
    }
    t.strictSame([...cluster.termsWithSeveralLeaders()], [], "no term had two leaders");
  },
);

/** Zeroes all but the first page, as a failing SD card might while the agent is running. */
async function spoil(path: string): Promise<void> {
  const bytes = await readFile(path);
  await writeFile(path, bytes.fill(0, 4096), { flag: "r+" });
}

function ms(value: number): string {
  return `${value.toFixed(0)} ms`;
}
