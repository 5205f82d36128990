import { t } from "tap";
import type { AgentStatus } from "../../../agent/core/status/agent-status.ts";
import { plugIn } from "../../harness/plug-in.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const VOTE_DEADLINE_MS = 2 * DEADLINE_MS;

const votersIn = ({ members }: AgentStatus): number => members.filter(({ role }) => role === "voter").length;

t.test("boxes that are plugged in one after the other become one cluster of three voters", async (t) => {
  const agents = await plugIn(t, 3);
  const [first, second, third] = agents;
  if (!first || !second || !third) throw new Error("three agents");
  first.start();
  await first.untilStatus("it leads alone", ({ raft }) => raft.role === "leader");
  t.match(await first.execute(["CREATE TABLE t (x)", "INSERT INTO t VALUES (1)"]), { status: 200 });
  second.start();
  third.start();
  // A new node has to be up for a while before it gets a vote.
  await until("three voters", VOTE_DEADLINE_MS, async () => {
    const statuses = await Promise.all(agents.map((agent) => agent.status().catch(() => null)));
    return statuses.every((status) => status !== null && votersIn(status) === 3) ? true : null;
  });
  await first.kill();
  t.match(await second.execute(["INSERT INTO t VALUES (2)"]), { status: 200 });
  t.strictSame((await third.query("SELECT x FROM t ORDER BY x", "linearizable")).results?.[0]?.values, [
    [1],
    [2],
  ]);
});
