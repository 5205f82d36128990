import { t } from "tap";
import type { MemberStatus } from "../../../agent/core/status/agent-status.ts";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { areSettled } from "../../harness/are-settled.ts";
import { checkKept } from "../../harness/clients/check-kept.ts";
import { RecordedClients } from "../../harness/clients/recorded-clients.ts";
import { parameter, SEED } from "../../harness/parameter.ts";
import { memberIdOf, OrderedCluster } from "./ordered-cluster.ts";

/** Three voters and a learner. */
const SIZE = 4;
const ROUNDS = parameter("ROUNDS", 5);
const WRITES = 5;
/** Small enough that new members need a snapshot. */
const RETAIN_BYTES = 64 * 1024;

t.test("members of real processes are swapped while clients read and write", async (t) => {
  const ordered = await OrderedCluster.start(SIZE, ["--log-retain", String(RETAIN_BYTES)]);
  const { cluster, agents } = ordered;
  t.teardown(() => cluster.end());
  const workload = await RecordedClients.start(cluster, { perAgent: 2, seed: SEED });
  t.teardown(() => workload.stop());

  const swap = async (
    who: "a follower" | "the leader",
    then: (swap: Swap) => Promise<void>,
  ): Promise<void> => {
    const next = await nextSwap(ordered, who);
    const stay = agents.filter((agent) => agent !== next.leaver);
    const startMs = performance.now();
    await then(next);
    await workload.writesThroughEach(stay, WRITES, startMs);
    t.comment(
      `${who} swapped; ${WRITES} writes through each of the others after ${(performance.now() - startMs).toFixed(0)} ms`,
    );
    const retired = await ordered.change(await ordered.leader(), next.before, []);
    t.equal(retired, "member-retired", "a removed member cannot return");
    // The node can return as a new, empty member, and becomes the next learner.
    const id = await ordered.replace(next.leaver);
    t.equal(await ordered.change(await ordered.leader(), next.after, [id]), "done");
    await next.leaver.untilStatus(
      "has caught up",
      ({ raft }) => raft.role === "learner" && raft.lastIndex > 0,
    );
  };

  for (let round = 0; round < ROUNDS; round++) {
    await swap("a follower", async ({ leader, after }) => {
      t.equal(await ordered.change(leader, after, []), "done");
    });
    await swap("the leader", async ({ leader, after }) => {
      t.equal(
        await ordered.change(leader, after, []),
        "done",
        "the leader responds although it is no longer a voter",
      );
      await leader.untilStatus("has handed over", ({ raft }) => raft.role !== "leader");
    });
    await swap("a follower", async ({ leader, before, after }) => {
      const change = ordered.change(leader, after, []).catch(() => "lost");
      await leader.untilStatus("has begun", ({ members }) => !isOf(members, before));
      await leader.kill();
      t.comment(`the leader killed: ${await change}`);
      leader.start();
      const members = await ordered.settled();
      t.ok(isOf(members, before) || isOf(members, after), "the old members or the new ones");
      if (isOf(members, before)) t.equal(await ordered.change(await ordered.leader(), after, []), "done");
    });
  }
  await cluster.untilLed();
  await checkKept(t, cluster, workload);
});

interface Swap {
  readonly leader: AgentProcess;
  readonly leaver: AgentProcess;
  /** The voters before the swap. Afterwards, the learner has replaced `leaver`. */
  readonly before: readonly string[];
  readonly after: readonly string[];
}

async function nextSwap(ordered: OrderedCluster, who: "a follower" | "the leader"): Promise<Swap> {
  const leader = await ordered.cluster.untilLed();
  const { members } = await leader.status();
  const before = voterIds(members);
  const newcomer = members.find(({ role }) => role === "learner");
  const ids = new Map(
    await Promise.all(ordered.agents.map(async (agent) => [await memberIdOf(agent), agent] as const)),
  );
  const leaving = before.find((id) => (ids.get(id) === leader) === (who === "the leader"));
  const leaver = ids.get(leaving ?? "");
  if (leaver === undefined || newcomer === undefined)
    throw new Error(`no member to swap: ${JSON.stringify(members)}`);
  return { leader, leaver, before, after: before.map((id) => (id === leaving ? newcomer.memberId : id)) };
}

function voterIds(members: readonly MemberStatus[]): readonly string[] {
  return members.filter(({ role }) => role === "voter").map(({ memberId }) => memberId);
}

/** True if no change is in progress, and these are the voters. */
function isOf(members: readonly MemberStatus[], voters: readonly string[]): boolean {
  const present = voterIds(members);
  return (
    areSettled(members) && present.length === voters.length && voters.every((id) => present.includes(id))
  );
}
