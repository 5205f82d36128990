import type { AgentStatus } from "../../agent/core/status/agent-status.ts";
import { describeProblem, type Problem } from "../../agent/core/status/problems.ts";
import { isAboutChange } from "../../agent/protocol/reports/change-problems.ts";

/** Returns the problems with their remedies, one per line. */
export function problemsIn(problems: readonly Problem[]): string {
  return problems.map(describeProblem).join("\n");
}

/** Returns the problems that a node has found in itself, each with its remedy. */
export function ownProblems({ node, problems }: Pick<AgentStatus, "node" | "problems">): readonly string[] {
  return problems.filter(({ subject }) => subject === node.name).map(describeProblem);
}

/** Returns the texts of the problems that say how far a site has got with its documents and updates. */
export function changesIn(problems: readonly Omit<Problem, "remedy">[] = []): readonly string[] {
  return problems.filter(isAboutChange).map(({ text }) => text);
}
