import type { Test } from "tap";

/**
 * Set by `npm test -- long`. Some tests repeat for many cases or random seeds. `npm test` runs a sample that covers each kind of case, and
 * the long form runs all of them.
 */
export const IS_LONG = process.env["TRIVET_LONG_TESTS"] === "1";

/**
 * Checks a timing goal. Timings on a busy machine are arbitrary, so only the long form, which runs on a quiet one, asserts the goal. `npm
 * test` just prints the figure.
 */
export function reaches(t: Test, goalMs: number, tookMs: number, what: string): void {
  const figures = `${what}: ${tookMs.toFixed(0)} ms, the goal is less than ${goalMs} ms`;
  if (IS_LONG) t.ok(tookMs < goalMs, figures);
  else t.comment(figures);
}
