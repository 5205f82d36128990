import { rm } from "node:fs/promises";
import { t } from "tap";
import type { AgentStatus } from "../../../agent/core/status/agent-status.ts";
import { plugIn } from "../../harness/plug-in.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

t.jobs = 2;

t.test(
  "the founder hangs just after the others have joined: they keep serving, and it rejoins them",
  async (t) => {
    const agents = await plugIn(t, 3, { known: "all", args: ["--bootstrap-expect", "3"] });
    for (const agent of agents) agent.start();
    const hasLogged = (text: string) => (agent: (typeof agents)[number]) =>
      agent.lines.some((line) => line.includes(text));
    const founder = await until(
      "one has founded a cluster, and the others have joined it",
      DEADLINE_MS,
      async () =>
        agents.filter(hasLogged("Joined a cluster")).length === 2
          ? (agents.find(hasLogged("Created a cluster")) ?? null)
          : null,
    );
    founder.signal("SIGSTOP");
    const others = agents.filter((agent) => agent !== founder);
    const untilWritten = (agent: (typeof agents)[number] | undefined, sql: string) =>
      until("a write", DEADLINE_MS, async () => {
        const answer = await agent?.execute([sql], "?timeout=1s").catch(() => null);
        return answer?.status === 200 ? true : null;
      });
    await untilWritten(others[0], "CREATE TABLE IF NOT EXISTS t (x)");
    founder.signal("SIGCONT");
    await untilWritten(founder, "INSERT INTO t VALUES (1)");
    const isMember = ({ node, members }: AgentStatus) =>
      members.some(({ memberId }) => memberId === node.memberId);
    await founder.untilStatus("it has the member ID that it was assigned", isMember);

    await founder.kill();
    await rm(founder.directory, { recursive: true });
    founder.start();
    await untilWritten(founder, "INSERT INTO t VALUES (2)");
    await founder.untilStatus("with an empty disk it is a new member", isMember);
  },
);

t.test(
  "the founder is lost for good before the others have received any data: they found a new cluster",
  async (t) => {
    const agents = await plugIn(t, 4, { known: "all" });
    for (const agent of agents) agent.start();
    const hasLogged = (text: string) => (agent: (typeof agents)[number]) =>
      agent.lines.some((line) => line.includes(text));
    const founder = await until(
      "one has founded a cluster, and all others have joined it",
      DEADLINE_MS,
      async () => {
        const found = agents.find(hasLogged("Created a cluster"));
        const others = agents.filter((agent) => agent !== found);
        return found !== undefined && others.every(hasLogged("Joined a cluster")) ? found : null;
      },
    );
    await founder.kill();
    await rm(founder.directory, { recursive: true });
    const [first, ...others] = agents.filter((agent) => agent !== founder);
    if (first === undefined) throw new Error("three are left");
    await until("a write", 2 * DEADLINE_MS, async () => {
      const answer = await first.execute(["CREATE TABLE IF NOT EXISTS t (x)"], "?timeout=1s");
      return answer.status === 200 ? true : null;
    });
    await until("all are in one cluster", DEADLINE_MS, async () => {
      const statuses = await Promise.all([first, ...others].map((agent) => agent.status()));
      const ids = new Set(statuses.map(({ cluster }) => cluster.id));
      return ids.size === 1 && statuses.every(({ raft }) => raft.leader !== null) ? true : null;
    });
  },
);

t.test(
  "the founder is lost for good while one other node has an empty replica: they also found a new cluster",
  async (t) => {
    const agents = await plugIn(t, 4, { known: "all" });
    for (const agent of agents) agent.start();
    const founder = await until(
      "one has founded a cluster, and another one follows it",
      2 * DEADLINE_MS,
      async () => {
        const statuses = await Promise.all(agents.map((agent) => agent.status().catch(() => null)));
        const leader = statuses.find((status) => status?.raft.role === "follower")?.raft.leader;
        return agents.find((_, nth) => leader && statuses[nth]?.node.id === leader.nodeId) ?? null;
      },
    );
    await founder.kill();
    await rm(founder.directory, { recursive: true });
    const [first] = agents.filter((agent) => agent !== founder);
    await until("a write", 2 * DEADLINE_MS, async () => {
      const answer = await first?.execute(["CREATE TABLE IF NOT EXISTS t (x)"], "?timeout=1s");
      return answer?.status === 200 ? true : null;
    });
  },
);
