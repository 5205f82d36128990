import type { AgentStatus } from "../../agent/core/membership/view/agent-status.ts";

/** Returns the texts of the cluster's problems, one per line. */
export function problemsIn({ problems }: AgentStatus["cluster"]): string {
  return problems.map(({ text }) => text).join("\n");
}
