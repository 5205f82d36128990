import * as v from "valibot";
import { object } from "../../core/config/schema.ts";
import { summarize } from "../../core/status/node-problems.ts";
import { kindOf, type Problem, recognize, worstFirst, worstSeverity } from "../../core/status/problems.ts";

/** A problem in a site's report. It has no remedy. That keeps the report small, and keeps a site from choosing the commands that an operator runs. */
export type ReportedProblem = Omit<Problem, "remedy">;

/** A report must fit into one message, and may be sent over a metered link. */
const PROBLEMS_MAX = 30;
const SUBJECT_LENGTH_MAX = 200;
const TEXT_LENGTH_MAX = 600;
const DIGEST_LENGTH_MAX = 64;

/** Prepares the site's problems for its report. The result is the same on every node, and changes only when a problem does. */
export function reportProblems(problems: readonly Problem[]): readonly ReportedProblem[] {
  return limit(
    problems.map((problem) =>
      kindOf(problem.id).summary
        ? { ...problem, text: `${summarize(problem.subject, problem.id)}.` }
        : problem,
    ),
  );
}

const PROBLEM = v.pipe(
  object({
    id: v.string(),
    severity: v.string(),
    subject: v.string(),
    text: v.string(),
    digest: v.exactOptional(v.string()),
  }),
  v.transform((found): ReportedProblem => ({ ...found, ...recognize(found) })),
);

/** The problems in a report. */
export const PROBLEMS = v.pipe(
  v.array(PROBLEM),
  v.transform((problems) => limit(problems)),
);

/** Keeps the first problem of each kind, then the second, and so on. Many problems of one kind therefore cannot hide another kind. */
function limit(problems: readonly ReportedProblem[]): readonly ReportedProblem[] {
  const counts = new Map<string, number>();
  const numbered = worstFirst(problems).map((problem, place) => {
    const nth = counts.get(problem.id) ?? 0;
    counts.set(problem.id, nth + 1);
    return { problem, place, nth };
  });
  return numbered
    .sort((one, other) => one.nth - other.nth)
    .slice(0, PROBLEMS_MAX)
    .sort((one, other) => one.place - other.place)
    .map(({ problem: { id, severity, subject, text, digest } }) => ({
      id,
      severity,
      subject: subject.slice(0, SUBJECT_LENGTH_MAX),
      text: text.slice(0, TEXT_LENGTH_MAX),
      ...(digest && { digest: digest.slice(0, DIGEST_LENGTH_MAX) }),
    }));
}

const HEALTH_OF = { critical: "no writes", warning: "degraded", notice: "ok", none: "ok" } as const;

export type Health = "no quorum" | (typeof HEALTH_OF)[keyof typeof HEALTH_OF];

/** Names the worst severity. A lost quorum has a word of its own, because it may need a recovery. */
export function healthOf(problems: readonly ReportedProblem[]): Health {
  return problems.some(({ id }) => id === "there-is-no-quorum")
    ? "no quorum"
    : HEALTH_OF[worstSeverity(problems)];
}
