import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { AgentProcess } from "../harness/agent-process.ts";
import { freePorts } from "../harness/free-ports.ts";
import { until } from "../harness/until.ts";

const DEADLINE_MS = 30_000;

/** Milliseconds from the start of a lone agent to its first acknowledged write, both without data and after a restart. */
export async function measureStartUp(): Promise<{ readonly firstMs: number; readonly againMs: number }> {
  const directory = await mkdtemp(join(tmpdir(), "trivet-start-"));
  const [http = 0, mqtt = 0] = await freePorts(2);
  const agent = new AgentProcess({
    name: "alone",
    directory: join(directory, "alone"),
    http,
    mqtt,
    args: ["--bootstrap-expect", "1"],
  });
  try {
    const firstMs = await startToWrite(agent);
    await agent.stop();
    return { firstMs, againMs: await startToWrite(agent) };
  } finally {
    if (agent.isRunning) await agent.kill();
    await rm(directory, { recursive: true, force: true });
  }
}

async function startToWrite(agent: AgentProcess): Promise<number> {
  const startMs = performance.now();
  agent.start();
  await until("a write", DEADLINE_MS, async () => {
    const answer = await agent.execute(["CREATE TABLE IF NOT EXISTS t (x)"]).catch(() => null);
    return answer?.status === 200 ? true : null;
  });
  return performance.now() - startMs;
}
