import { join } from "node:path";
import { t } from "tap";
import { flipInRow } from "../../harness/store/flip-in-row.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

/** Small enough that the databases cannot be rebuilt from the log. */
const RETAIN_BYTES = 64 * 1024;
const WRITES = 40;
const ROWS_PER_WRITE = 10;
/** Every row contains this text after its number. */
const TEXT = "x".repeat(400);
const CONTENT = "SELECT id, body FROM kept ORDER BY id";

for (const [what, damaged] of [
  ["one of three agents", 1],
  ["two of three agents", 2],
] as const)
  t.test(`a bit flips in a row of ${what} while they are down: the bad row is never served`, async (t) => {
    const cluster = await TestCluster.start(3, ["--log-retain", String(RETAIN_BYTES)]);
    t.teardown(() => cluster.end());
    const leader = await cluster.untilLed();
    await leader.execute(["CREATE TABLE kept (id INTEGER PRIMARY KEY, body TEXT NOT NULL)"]);
    for (let first = 0; first < WRITES * ROWS_PER_WRITE; first += ROWS_PER_WRITE) {
      const rows = Array.from({ length: ROWS_PER_WRITE }, (_, nth) => [
        "INSERT INTO kept VALUES (?, ?)",
        first + nth,
        bodyOf(first + nth),
      ]);
      t.match(await leader.execute(rows), { status: 200 });
    }
    const before = await cluster.untilEqual();
    t.ok(
      before.every(({ raft }) => raft.firstIndex > 1),
      "the databases cannot be rebuilt from any log",
    );
    // The victims include the previous leader, which is likely to be elected again.
    const victims = [leader, ...cluster.agents.filter((agent) => agent !== leader)].slice(0, damaged);
    await Promise.all(cluster.agents.map((agent) => agent.stop()));
    for (const victim of victims) await flipInRow(join(victim.directory, "app.db"), bodyOf(17));

    for (const agent of cluster.agents) agent.start();
    for (const victim of victims) {
      await until("a snapshot has arrived", DEADLINE_MS, async () =>
        victim.lines.some((line) => /Snapshot installed.*doubtful/.test(line)) ? true : null,
      );
      t.ok(victim.lines.some((line) => /app\.db: checksum mismatch on page \d+/.test(line)));
    }
    for (const agent of cluster.agents)
      await agent.untilStatus(
        "is repaired, and says so",
        ({ raft, cluster, problems }) =>
          raft.leader !== null &&
          raft.replicaDamage === null &&
          problems.length === damaged &&
          problems.every(({ id }) => id === "a-replica-was-replaced") &&
          cluster.failuresTolerated === 1,
      );
    const after = await Promise.all(cluster.agents.map((agent) => agent.status()));
    t.strictSame(
      after.map(({ node }) => node.memberId),
      before.map(({ node }) => node.memberId),
      "they are still the same members",
    );
    t.match(await leader.execute([["INSERT INTO kept VALUES (?, ?)", -1, "after"]]), { status: 200 });
    await cluster.untilEqual();
    const expected = Array.from({ length: WRITES * ROWS_PER_WRITE }, (_, id) => [id, bodyOf(id)]);
    for (const agent of cluster.agents)
      t.strictSame(await agent.rows(CONTENT), [[-1, "after"], ...expected], agent.name);
  });

function bodyOf(id: number): string {
  return `row ${id} ${TEXT}`;
}
