import { randomBytes } from "node:crypto";
import { writeFile } from "node:fs/promises";
import { join } from "node:path";
import type { AgentProcess } from "./agent-process.ts";
import { runTrivet } from "./run-trivet.ts";
import { DEADLINE_MS, until } from "./until.ts";

/** Creates a key file in `directory` and returns its path. */
export async function newKeyFile(directory: string): Promise<string> {
  const path = join(directory, "cluster.key");
  await writeFile(path, randomBytes(32).toString("hex"), { mode: 0o600 });
  return path;
}

/** Runs a command that takes `--data`, as a user who can read the agent's data. Resolves with the output. */
export async function operate(agent: AgentProcess, ...args: readonly string[]): Promise<string> {
  const answer = await runTrivet([...args, ...agent.adminFlags]);
  if (answer.code !== 0) throw new Error(`trivet ${args.join(" ")}: ${answer.stderr}`);
  return answer.stdout.trim();
}

/** Waits until all `agents` use the same key, numbered at least `number`, and no node lacks it. Resolves with the key's number. */
export function untilOneKey(agents: readonly AgentProcess[], number: number): Promise<number> {
  return until(`key ${number} everywhere`, DEADLINE_MS, async () => {
    const statuses = await Promise.all(agents.map((agent) => agent.status().catch(() => null)));
    const keys = statuses.map((status) => status?.cluster.keys);
    const inUse = keys[0]?.inUse ?? 0;
    const isSettled = keys.every((each) => {
      return each?.inUse === inUse && !each.isChanging && each.lacking.length === 0;
    });
    return isSettled && inUse >= number ? inUse : null;
  });
}
