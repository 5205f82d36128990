import { type Test, t } from "tap";
import type { AgentStatus, MemberStatus } from "../../../agent/core/status/agent-status.ts";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { plugIn } from "../../harness/plug-in.ts";
import { until } from "../../harness/until.ts";

/** Longer than the planner waits before it drops a voter that it cannot replace. */
const SETTLED_DEADLINE_MS = 180_000;
const WRITE = "?timeout=20s";

const isVoter = ({ role }: MemberStatus): boolean => role !== "learner";

class Boxes {
  readonly #agents: readonly AgentProcess[];
  #written = 0;

  constructor(agents: readonly AgentProcess[]) {
    this.#agents = agents;
  }

  get running(): readonly AgentProcess[] {
    return this.#agents.filter((agent) => agent.isRunning);
  }

  /** Resolves with the leader's status once all nodes follow it and it has `voters` reachable voters. */
  untilSettled(voters: number, standbys: number): Promise<AgentStatus> {
    return until(`${voters} voters and ${standbys} standbys`, SETTLED_DEADLINE_MS, async () => {
      const statuses = await Promise.all(this.running.map((agent) => agent.status().catch(() => null)));
      const leader = statuses.find((status) => status?.raft.role === "leader");
      if (leader == null || new Set(statuses.map((status) => status?.cluster.id)).size !== 1) return null;
      const there = leader.members.filter(({ reachable }) => reachable);
      const isSettled = there.length === voters + standbys && there.filter(isVoter).length === voters;
      const isWhole = leader.members.filter(isVoter).length === voters;
      return isSettled && isWhole ? leader : null;
    });
  }

  /** The agents of these members. */
  agentsOf(members: readonly MemberStatus[]): readonly AgentProcess[] {
    return members.flatMap(({ name }) => this.#agents.find((agent) => agent.name === name) ?? []);
  }

  /** Writes through any remaining node. */
  async write(test: Test): Promise<void> {
    this.#written += 1;
    const [agent] = this.running;
    const answer = await agent?.execute([`INSERT INTO t VALUES (${this.#written})`], WRITE);
    test.match(answer, { status: 200 }, `write ${this.#written}`);
  }

  async rows(): Promise<number> {
    const [agent] = this.running;
    const answer = await agent?.query("SELECT count(*) FROM t", "linearizable");
    return Number(answer?.results?.[0]?.values?.[0]?.[0]);
  }

  get written(): number {
    return this.#written;
  }
}

t.test("ten boxes plugged in at once, then lost one after the other", async (t) => {
  const agents = await plugIn(t, 10);
  const boxes = new Boxes(agents);
  for (const agent of agents) agent.start();
  const first = await boxes.untilSettled(5, 3);
  t.match(await agents[0]?.execute(["CREATE TABLE t (x)"]), { status: 200 });
  await boxes.write(t);

  const [one, two] = first.members.filter(isVoter);
  const both = boxes.agentsOf([one, two].filter((member) => member !== undefined));
  await Promise.all(both.map((agent) => agent.kill()));
  await boxes.write(t);

  // Go from eight boxes down to two.
  for (let left = 8; left > 2; left--) {
    const voters = Math.min(5, left % 2 === 1 ? left : left - 1);
    const standbys = Math.min(left - voters, (voters - 1) / 2 + 1);
    const { members } = await boxes.untilSettled(voters, standbys);
    const victims = members.filter(isVoter);
    const [victim] = boxes.agentsOf(victims.filter(({ reachable }) => reachable));
    await victim?.kill();
    await boxes.write(t);
  }
  t.equal(await boxes.rows(), boxes.written, "nothing that was acknowledged is lost");
});
