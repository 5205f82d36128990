import { writeFile } from "node:fs/promises";
import { fileURLToPath } from "node:url";
import { t } from "tap";
import { BUNDLE } from "../../harness/bundle.ts";
import { plugIn } from "../../harness/plug-in.ts";
import { until } from "../../harness/until.ts";

/** Each box has to be up for a while before it gets a vote. */
const START_DEADLINE_MS = 180_000;
/** A slow disk is detected within 90 seconds. Another box then has to score better for 5 minutes, with no other change in that time. */
const SWAP_DEADLINE_MS = 900_000;
const WRITE_EVERY_MS = 500;

const PROGRAM = ["--import", fileURLToPath(new URL("slow-sync.ts", import.meta.url)), BUNDLE, "agent"];

t.test("a voter whose disk becomes slow gives its vote to a better box", async (t) => {
  const agents = await plugIn(t, 4, { program: PROGRAM });
  for (const agent of agents) agent.start();
  const membersOf = async (role: string) => {
    const statuses = await Promise.all(agents.map((agent) => agent.status().catch(() => null)));
    const leader = statuses.find((status) => status?.raft.role === "leader");
    const members = leader?.members.filter((member) => member.role === role) ?? [];
    return members.map(({ nodeId, name }) => ({ name, leads: nodeId === leader?.node.id }));
  };
  const voters = await until("three voters and a standby", START_DEADLINE_MS, async () => {
    const found = await membersOf("voter");
    const others = await membersOf("learner");
    return found.length === 3 && others.length === 1 ? found : null;
  });
  const slow = agents.find(({ name }) => voters.some((voter) => voter.name === name && !voter.leads));
  if (slow === undefined) throw new Error("a voter that does not lead");
  t.match(await slow.execute(["CREATE TABLE t (x)"]), { status: 200 });
  await writeFile(`${slow.directory}-slow`, "");

  let written = 0;
  const startMs = performance.now();
  let nextMs = startMs;
  await until(`${slow.name} is no longer a voter`, SWAP_DEADLINE_MS, async () => {
    if (performance.now() >= nextMs) {
      nextMs += WRITE_EVERY_MS;
      written += 1;
      const { status } = (await agents[0]?.execute([`INSERT INTO t VALUES (${written})`])) ?? {};
      if (status !== 200) throw new Error(`write ${written} was answered with ${status}`);
    }
    const now = await membersOf("voter");
    return now.length === 3 && now.every(({ name }) => name !== slow.name) ? true : null;
  });
  t.comment(`after ${Math.round((performance.now() - startMs) / 1_000)} s and ${written} writes`);
  t.strictSame((await slow.query("SELECT count(*) FROM t", "linearizable")).results?.[0]?.values, [
    [written],
  ]);
});
