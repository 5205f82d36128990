import { existsSync } from "node:fs";
import { join } from "node:path";
import type { ProblemId } from "../core/status/problem-kinds.ts";
import { atDesk, entryOf, type Problem, recognize, worstSeverity } from "../core/status/problems.ts";
import { EXIT_CODE, type RemoteSite } from "./command.ts";

/** How the commands present problems. */

/** A checkout and the npm package have the documentation beside `dist/`. The Debian package has it in the system's directory. */
const PLACES = [join(import.meta.dirname, "../docs"), "/usr/share/doc/trivet/docs"];

/** Like `entryOf`, for the documentation that is installed on this machine. */
function installedEntryOf(id: ProblemId): string {
  const docs = PLACES.find((place) => existsSync(join(place, "troubleshooting.md")));
  return entryOf(id, docs);
}

/** Adds the address of the problem's entry, for `--json`. */
export function withEntry(problem: Problem): Problem & { readonly see: string } {
  return { ...problem, see: installedEntryOf(problem.id) };
}

/** Returns the problem with a remedy for whoever runs the command. With `--site`, that person is not at the box. */
export function forReader(problem: Problem, site: RemoteSite | undefined): Problem {
  return site ? atDesk({ ...problem, ...recognize(problem) }, site.name) : problem;
}

const SEVERITY_WIDTH = 9;

/** Returns one line for each problem, after its `label`. Below each run of similar problems come their remedy and their entry. */
export function formatProblems<T extends Problem>(
  problems: readonly T[],
  label = ({ severity }: T): string => severity.padEnd(SEVERITY_WIDTH),
): string[] {
  return problems.flatMap((problem, nth) => {
    const { id, text, remedy } = problem;
    const next = problems[nth + 1];
    const advice = next?.id === id && next.remedy === remedy ? [] : [remedy, `See ${installedEntryOf(id)}`];
    const indent = " ".repeat(label(problem).length);
    return [`${label(problem)}${text}`, ...advice.map((line) => `${indent}${line}`)];
  });
}

const EXIT_CODE_OF = {
  critical: EXIT_CODE.noQuorum,
  warning: EXIT_CODE.degraded,
  notice: EXIT_CODE.done,
  none: EXIT_CODE.done,
} as const;

/** Returns the exit code of a command that checks for problems. */
export function checkCodeOf(problems: readonly Problem[]): number {
  return EXIT_CODE_OF[worstSeverity(problems)];
}
