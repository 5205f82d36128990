import {
  PROBLEM_IDS,
  PROBLEM_KINDS,
  type ProblemId,
  type ProblemKind,
  SEVERITIES,
  type Severity,
  type SummarizedId,
} from "./problem-kinds.ts";

/**
 * The agent decides what is wrong, and how bad it is. It puts everything into one list of problems. The commands, the dashboard, the metrics
 * and head office only display that list, and never judge a site by other fields or by the wording of a text.
 */

export interface Problem<Id extends ProblemId = ProblemId> {
  readonly id: Id;
  readonly severity: Severity;
  /** What has the problem: a box's name, or a part of the site such as `cluster`, `kubernetes` or `software/till`. */
  readonly subject: string;
  /** One line that says what is wrong, and names the subject. Its wording may change in any release. */
  readonly text: string;
  /** One line that says what to do. */
  readonly remedy: string;
  /** Identifies the documents that the problem concerns: the `hashDocument` of a refused one, or the `etag` of those that failed. */
  readonly digest?: string | undefined;
}

/** A problem that only one node can see. The others learn just its id, and show the `summary` of its kind. */
export type NodeProblem = Problem<SummarizedId>;

const UNKNOWN = "a-site-has-an-unknown-problem";

export function kindOf(id: ProblemId): ProblemKind {
  return PROBLEM_KINDS[id];
}

/** Pass a `remedy` if you know a more precise one than the kind's. It is for someone at the box. */
export function createProblem<Id extends ProblemId>(
  id: Id,
  subject: string,
  text: string,
  remedy = kindOf(id).remedy,
): Problem<Id> {
  return { id, severity: kindOf(id).severity, subject, text, remedy: withApp(remedy, subject) };
}

/** Returns the app that a problem is about, or null. A site cannot slip a command into the name. */
export function appOf({ subject }: Pick<Problem, "subject">): string | null {
  return /^app ([a-z0-9][a-z0-9-]*)$/.exec(subject)?.[1] ?? null;
}

function withApp(remedy: string, subject: string): string {
  return remedy.replace(/\bAPP\b/g, appOf({ subject }) ?? "APP");
}

/**
 * Returns the id and the severity of a problem that a site has sent. A site cannot play down a known kind. A newer agent may send a kind
 * that this release does not know, and that problem must still be shown.
 */
export function recognize(found: {
  readonly id?: unknown;
  readonly severity?: unknown;
}): Pick<Problem, "id" | "severity"> {
  const id = PROBLEM_IDS.find((each) => each === found.id);
  if (id !== undefined && id !== UNKNOWN) return { id, severity: kindOf(id).severity };
  return {
    id: UNKNOWN,
    severity: SEVERITIES.find((each) => each === found.severity) ?? kindOf(UNKNOWN).severity,
  };
}

/** Returns the problem with a remedy that works from the operator's desk. */
export function atDesk(problem: Omit<Problem, "remedy">, site: string): Problem {
  const { remedy, deskRemedy = remedy } = kindOf(problem.id);
  return { ...problem, remedy: withApp(deskRemedy.replaceAll("SITE", site), problem.subject) };
}

/** Sorts by severity, and otherwise keeps the order. Drops repeated problems, because several boxes may report the same one. */
export function worstFirst<T extends Omit<Problem, "remedy">>(problems: readonly T[]): T[] {
  const distinct = new Map(problems.map((each) => [`${each.id} ${each.text} ${each.digest}`, each]));
  const rankOf = ({ severity }: T): number => SEVERITIES.indexOf(severity);
  return [...distinct.values()].sort((one, other) => rankOf(one) - rankOf(other));
}

export function worstSeverity(problems: readonly Pick<Problem, "severity">[]): Severity | "none" {
  return SEVERITIES.find((each) => problems.some(({ severity }) => severity === each)) ?? "none";
}

export function needsAttention({ severity }: Pick<Problem, "severity">): boolean {
  return severity !== "notice";
}

/** Returns the text and the remedy as one paragraph. */
export function describeProblem({ text, remedy }: Problem): string {
  return `${text} ${remedy}`;
}

/** Returns the address of a problem's entry. `docs` is the directory that holds the documentation. */
export function entryOf(id: ProblemId, docs = "docs"): string {
  return `${docs}/troubleshooting.md#${id}`;
}
