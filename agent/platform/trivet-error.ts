import type { ErrorCode } from "./errors.ts";

/**
 * An operational error: one that is caused by the environment or by a request, not by a bug.
 *
 * `errors.ts` defines what each `code` means. The message says what failed, what was found and what to do next. Pass the original error as
 * `cause`.
 */
export class TrivetError extends Error {
  override readonly name = "TrivetError";
  readonly code: ErrorCode;

  constructor(code: ErrorCode, message: string, options?: { readonly cause?: unknown }) {
    super(message, options);
    this.code = code;
  }
}

/** True if `error` is a `TrivetError`. If codes are given, it must have one of them. */
export function isTrivetError(error: unknown, ...codes: readonly ErrorCode[]): error is TrivetError {
  return error instanceof TrivetError && (codes.length === 0 || codes.includes(error.code));
}

/** The message of any thrown value. */
export function messageOf(error: unknown): string {
  // When all addresses of a host fail, Node rejects with an AggregateError that has no message.
  if (error instanceof AggregateError && error.message === "") return error.errors.map(messageOf).join(", ");
  return error instanceof Error ? error.message : String(error);
}

/** Returns the result of `open`, or null if that throws a `TrivetError`. */
export function unlessInvalid<T>(open: () => T): T | null {
  try {
    return open();
  } catch (error) {
    if (error instanceof TrivetError) return null;
    throw error;
  }
}

/** Returns a `catch` handler that ignores errors with these codes and rethrows all others. */
export function ignore(...codes: readonly ErrorCode[]): (error: unknown) => undefined {
  return (error) => {
    if (!isTrivetError(error, ...codes)) throw error;
  };
}
