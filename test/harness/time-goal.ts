import type { Test } from "tap";

/** Matches the comments of `reportTime` in TAP output. */
export const TIME_REPORT = /# (?<what>.+): (?<tookMs>\S+) ms, the goal is less than (?<goalMs>\S+) ms$/gm;

/** Records how long something took. A busy machine must not fail a test, so only `npm run bench -- goals` enforces the goal. */
export function reportTime(t: Test, goalMs: number, tookMs: number, what: string): void {
  t.comment(`${what}: ${tookMs.toFixed(0)} ms, the goal is less than ${goalMs} ms`);
}
