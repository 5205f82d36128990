/** The code under test has broken one of its guarantees. */
export class Violation extends Error {
  override readonly name = "Violation";
}

/** A liveness violation: the cluster did not make progress in time. */
export class Stuck extends Violation {}

/** The checker could not decide whether there was a violation. */
export class Undecided extends Violation {}

/** How a run failed: a safety violation, no progress, a programming error, or an undecided check. */
export type FailureKind = "wrong" | "stuck" | "program-error" | "undecided";

export function failureKindOf(error: unknown): FailureKind {
  if (error instanceof Stuck) return "stuck";
  if (error instanceof Undecided) return "undecided";
  return isProgramError(error) ? "program-error" : "wrong";
}

export function check(condition: boolean, violation: () => string): asserts condition {
  if (!condition) throw new Violation(violation());
}

/** True if the error or its cause is a built-in JavaScript error. That means a programming error rather than a broken guarantee. */
export function isProgramError(error: unknown): boolean {
  const isOne = [TypeError, ReferenceError, RangeError, SyntaxError].some((kind) => error instanceof kind);
  return isOne || (error instanceof Error && error.cause !== undefined && isProgramError(error.cause));
}
