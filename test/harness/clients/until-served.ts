import type { AgentProcess } from "../agent-process.ts";
import { DEADLINE_MS, until } from "../until.ts";

/**
 * Sends many writes per second through the agent, and resolves with the time of the first acknowledgement. No write waits for the response
 * to an earlier one, which may have been lost.
 */
export function untilServed(agent: AgentProcess, statement: string): Promise<number> {
  let servedMs: number | null = null;
  return until(`${agent.name} acknowledges a write`, DEADLINE_MS, async () => {
    agent.execute([statement], "?timeout=2s").then(
      ({ results }) => {
        if (results?.[0]?.rows_affected === 1) servedMs ??= performance.now();
      },
      () => undefined,
    );
    return servedMs;
  });
}
