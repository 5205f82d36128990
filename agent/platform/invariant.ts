/** Signals a bug in Trivet. This error must stop the agent before the bug can do harm. */
export class InvariantError extends Error {
  override readonly name = "InvariantError";
}

/** Throws an `InvariantError` if `condition` is false. The check is also active in production. */
export function invariant(condition: boolean, message: string): asserts condition {
  if (!condition) throw new InvariantError(message);
}
