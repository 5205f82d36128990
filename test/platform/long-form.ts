import type { Test } from "tap";

/**
 * `npm test -- long` sets it. Where a test repeats itself, at every place or for chance to find more, `npm test` takes a
 * sample that has each kind of place, and this all of them.
 */
export const IS_LONG = process.env["TRIVET_LONG_TESTS"] === "1";

/**
 * A machine that is busy with something else takes any time for anything: the long form, on a quiet one, judges how fast it
 * went, and `npm test` only says so.
 */
export function reaches(t: Test, goalMs: number, tookMs: number, what: string): void {
  const figures = `${what}: ${tookMs.toFixed(0)} ms, the goal is less than ${goalMs} ms`;
  if (IS_LONG) t.ok(tookMs < goalMs, figures);
  else t.comment(figures);
}
