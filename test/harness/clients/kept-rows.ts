import type { Test } from "tap";
import type { AgentProcess } from "../agent-process.ts";
import type { TestCluster } from "../test-cluster.ts";
import { until } from "../until.ts";
import { Writer } from "./writer.ts";

/** Gives each writer its own range of IDs. */
const IDS_PER_WRITER = 10_000_000;

/** Creates the empty table that `Writer` writes to. It has no primary key, so a write that was applied twice shows up as a duplicate. */
export async function createKept({ agents: [agent] }: TestCluster): Promise<void> {
  await until("a table", agent?.deadlineMs ?? 0, async () => {
    // Drop the table first, in case an earlier attempt was applied but timed out.
    const statements = [
      "DROP TABLE IF EXISTS kept",
      "CREATE TABLE kept (id INTEGER NOT NULL, writer TEXT NOT NULL)",
    ];
    const answer = await agent?.execute(statements);
    return answer?.status === 200 ? true : null;
  });
}

/** Starts one writer per agent. Stop them with `stopWriters`. */
export function startWriters(agents: readonly AgentProcess[]): readonly Writer[] {
  return agents.map((agent, nth) => new Writer(agent, nth * IDS_PER_WRITER + 1));
}

export async function stopWriters(writers: readonly Writer[]): Promise<void> {
  await Promise.all(writers.map((writer) => writer.stop()));
}

/** Each of `agents` holds every row that was acknowledged to one of `writers`, and no row twice. */
export async function checkKept(
  t: Test,
  agents: readonly AgentProcess[],
  writers: readonly Writer[],
): Promise<void> {
  const acknowledged = writers.flatMap((writer) => writer.acknowledged);
  for (const agent of agents) {
    const ids = (await agent.rows("SELECT id FROM kept")).map(([id]) => Number(id));
    const kept = new Set(ids);
    t.equal(kept.size, ids.length, `${agent.name}: no row is there twice`);
    const lost = acknowledged.filter(({ id }) => !kept.has(id));
    t.strictSame(lost, [], `${agent.name}: every acknowledged row is there`);
  }
}
