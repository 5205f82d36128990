import { type ErrorCode, errorTraits, parseErrorCode } from "../../platform/errors.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import type { CommandResult } from "../store/data/types.ts";

/** Decides which failed requests may be sent again. Also converts bus and replica errors into the errors that `SqlService` documents. */

/** True if the request did not reach a node that can execute it. It is safe to send it again, even without a session. */
export function isMisdirected(error: unknown): boolean {
  if (!isTrivetError(error)) return false;
  const { outcome, retry } = errorTraits(error.code);
  return retry === "resend" && outcome === "not-done";
}

/** True if the request was sent and no response came, so it may have been applied. */
export function isResponseLost(error: unknown): boolean {
  if (!isTrivetError(error)) return false;
  const { outcome, retry } = errorTraits(error.code);
  return retry === "resend" && outcome === "unknown";
}

/** True if the sender or the receiver had too many requests. Nothing was changed. */
export function isOverloaded(error: unknown): boolean {
  return isTrivetError(error, "busy", "too-many-requests", "overloaded");
}

/** True if the code means that the session no longer records whether an earlier attempt of the write was applied. */
export function isForgotten(code: string): boolean {
  return code === "session-expired" || code === "session-stale";
}

/** Throws if the result is an error of the whole command, not of one statement. */
export function throwIfRefused(result: CommandResult): void {
  throwIf(result, (code) => isForgotten(code) || code === "answer-too-large" || code === "conflict");
}

/** Throws if the session is expired or stale, in which case it is unknown whether an earlier attempt was applied. */
export function throwIfForgotten(result: CommandResult): void {
  throwIf(result, isForgotten);
}

function throwIf([first]: CommandResult, matches: (code: ErrorCode) => boolean): void {
  if (first?.kind !== "error") return;
  const code = parseErrorCode(first.code);
  if (matches(code)) throw new TrivetError(code, first.message);
}

/** Converts the `error` that ended a request into the error that `SqlService` reports to its caller. */
export function toSqlError(error: unknown): unknown {
  if (isOverloaded(error)) return overloaded(error);
  if (isResponseLost(error)) return outcomeUnknown(error);
  // No attempt reached a leader before the deadline.
  if (isMisdirected(error)) return noLeader(error);
  return error;
}

/** Converts the `error` of a retry into `outcome-unknown`, because an earlier attempt got no response and may have been applied. */
export function afterLostResponse(error: TrivetError): TrivetError {
  return isForgotten(error.code) ? outcomeForgotten(error) : outcomeUnknown(error);
}

/**
 * Extends a "not applied" error with a warning that an earlier attempt may have been applied. A client that retries with its own session
 * needs this warning, because a node can reject a write before it checks the session.
 */
export function withAttemptWarning(error: unknown): unknown {
  if (!isTrivetError(error) || errorTraits(error.code).outcome !== "not-done") return error;
  const { code, message } = error;
  return new TrivetError(
    code,
    `${message} However, an earlier attempt with the same session and sequence may have been applied.`,
    { cause: error },
  );
}

export function notLeader(): TrivetError {
  return new TrivetError(
    "not-leader",
    "This node is not the leader. Nothing was changed. Send the request to the leader.",
  );
}

export function noLeader(cause?: unknown): TrivetError {
  return new TrivetError(
    "no-leader",
    "No leader: too few voters can reach each other. Nothing was changed. Check `trivet status`, then try again.",
    { cause },
  );
}

export function overloaded(cause?: unknown): TrivetError {
  return new TrivetError("overloaded", "Too many pending requests. Nothing was changed. Try again later.", {
    cause,
  });
}

export function outcomeUnknown(cause?: unknown): TrivetError {
  return new TrivetError(
    "outcome-unknown",
    "Lost contact with the leader. The write may or may not have been applied. Check before you retry, or retry with the same session and sequence.",
    { cause },
  );
}

function outcomeForgotten(cause: TrivetError): TrivetError {
  return new TrivetError(
    "outcome-unknown",
    "The write may or may not have been applied: the response was lost, and the session has expired or is at a later sequence. Check before you retry with a new session or sequence.",
    { cause },
  );
}

export function writeTimeout(): TrivetError {
  return new TrivetError(
    "timeout",
    "The write timed out and may or may not be applied. Check before you retry, or retry with the same session and sequence.",
  );
}

export function readTimeout(): TrivetError {
  return new TrivetError(
    "timeout",
    "Timed out waiting for the leader to confirm the read. Try again, or use a weaker consistency level.",
  );
}

export function stopping(cause?: unknown): TrivetError {
  return new TrivetError("stopping", "This node is stopping. Nothing was changed. Try another node.", {
    cause,
  });
}

export function changePending(): TrivetError {
  return new TrivetError(
    "change-pending",
    "Another membership change is in progress. Nothing was changed. Try again when it finishes.",
  );
}
