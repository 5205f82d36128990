import { readdir, rm } from "node:fs/promises";
import { join } from "node:path";
import type { Test } from "tap";
import { ownProblems } from "../../harness/problems.ts";
import type { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

/** Enough rows that even a short log takes seconds to replay. */
const ROWS = 50_000;
const UPDATES = 60;
const WAIT_MS = 2 * DEADLINE_MS;

/** A wiped node votes and reports ready once it has applied the log. */
export async function slowReplay(t: Test, cluster: TestCluster): Promise<void> {
  const leader = await cluster.untilLed();
  const victim = cluster.agents.find((agent) => agent !== leader);
  if (victim === undefined) throw new Error("There is no other agent.");
  const fill = `WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n WHERE x < ${ROWS}) INSERT INTO s SELECT x, x FROM n`;
  await leader.executeSlow(["CREATE TABLE s (id INTEGER PRIMARY KEY, price INTEGER)", fill]);
  for (let nth = 0; nth < UPDATES; nth++) {
    t.match(await leader.executeSlow(["UPDATE s SET price = price + 1 WHERE id > 0"]), { status: 200 });
  }
  const written = (await cluster.untilEqual())[0]?.raft.commitIndex ?? 0;

  await victim.kill();
  for (const name of await readdir(victim.directory)) {
    if (name !== "identity.key") await rm(join(victim.directory, name), { recursive: true });
  }
  victim.start();
  const untrue: string[] = [];
  await until("the wiped node is a voter", WAIT_MS, async () => {
    const { members } = await leader.status();
    const ready = await fetch(`${victim.url}/readyz`).catch(() => null);
    const own = await victim.status().catch(() => null);
    if (ready === null || own === null) return null;
    const hasAll = own.raft.appliedIndex >= written;
    const { health } = own.cluster;
    // The node may forward the query, as long as the result is up to date.
    if (ready.status === 200) {
      const { status, results } = await victim.query("SELECT price FROM s WHERE id = 1", "weak");
      const price = results?.[0]?.values?.[0]?.[0];
      if (price !== 1 + UPDATES) untrue.push(`ready, but answers ${status} with a price of ${price}`);
    }
    if (/no quorum/.test(health)) untrue.push(health);
    if (/not reached a leader/.test(health) && own.raft.leader !== null) untrue.push(health);
    const isVoter = members.some(({ memberId, role }) => memberId === own.node.memberId && role === "voter");
    if (isVoter && !hasAll) untrue.push(`votes at entry ${own.raft.appliedIndex}`);
    return isVoter ? true : null;
  });
  t.strictSame([...new Set(untrue)], []);
  await victim.untilStatus("the cluster is healthy", ({ cluster, node, problems }) => {
    return cluster.failuresTolerated === 1 && ownProblems({ node, problems }).length === 0;
  });
  t.equal((await fetch(`${victim.url}/readyz`)).status, 200);
  t.notMatch(victim.lines.join("\n"), /cannot add members/, "it belongs to the cluster");

  const before = cluster.agents.map(({ lineCount }) => lineCount);
  await Promise.all(cluster.agents.map((agent) => agent.stop()));
  const warnings = cluster.agents.flatMap(({ lines, lineCount }, nth) =>
    lines.slice((before[nth] ?? 0) - lineCount).filter((line) => /Leadership transfer timed out/.test(line)),
  );
  t.strictSame(warnings, [], "nobody was left to take over");
}
