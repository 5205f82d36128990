import { isDiskFullError } from "../../platform/files/directory.ts";
import { InvariantError } from "../../platform/invariant.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import type { Entry, HardState, LogPosition } from "../raft/types.ts";

/** The position before the first entry. */
export const LOG_START: LogPosition = { index: 0, term: 0 };

/** Changes that become durable atomically. */
export interface LogBatch {
  /**
   * The position up to which the state machine is durable. The log drops the entries up to it, then writes the rest of the batch.
   * If the log has no entry with this index and term, then a snapshot was installed, so all entries are dropped (Raft figure 13, step 7).
   * A base that is not ahead of the current one is ignored.
   */
  readonly base?: LogPosition | null;
  readonly hardState?: HardState;
  /**
   * Consecutive entries that leave no gap after the existing ones. If the first index already exists, the entries from that index on are
   * replaced (a conflict, Raft 5.3). May be empty.
   */
  readonly entries: readonly Entry[];
}

export interface LogContent {
  /** The position before the first retained entry. The state machine holds everything up to it. */
  readonly base: LogPosition;
  /** Consecutive entries starting at `base.index + 1`. */
  readonly entries: readonly Entry[];
  /** The stored `commit` may lag behind the real commit index, but is never below `base.index`. */
  readonly hardState: HardState;
}

export interface RecoveredLog extends LogContent {
  /** The size of the incomplete last batch that was discarded. That batch was never acknowledged. */
  readonly tornBytes: number;
}

/** Builds the error for acknowledged data that is missing or malformed. It is the only error that marks the log's files as unusable. */
export function logCorrupt(where: string, what: string, cause?: unknown): TrivetError {
  const next =
    "This node has stopped voting. The cluster keeps running if a quorum remains. " +
    "Keep the data directory: it may be the last replica.";
  return new TrivetError("log-corrupt", `The Raft log is corrupt in ${where}: ${what}. ${next}`, { cause });
}

/**
 * Wraps a disk error as `log-full` if the disk is full, and as `log-failed` otherwise. Trivet's own errors are returned unchanged.
 * `doing` starts the message, for example "Opening the Raft log".
 */
export function diskError(doing: string, error: unknown): Error {
  if (error instanceof TrivetError || error instanceof InvariantError) return error;
  if (isDiskFullError(error)) {
    const next = "Nothing was written. Free some space, and writes will resume";
    return new TrivetError("log-full", `${doing} failed: disk full. ${next}.`, { cause: error });
  }
  return logFailed(doing, error);
}

/** Builds the error for a failed write or sync. After such a failure, the contents of the disk are unknown until the log is read again. */
export function logFailed(doing: string, error: unknown): TrivetError {
  const next = "The log is no longer writable. Stop the agent, check the disk, then restart";
  return new TrivetError("log-failed", `${doing} failed: ${messageOf(error)}. ${next}.`, { cause: error });
}

const NAME = /^(\d{10})\.log$/;

/** The name of a segment file while it is being created. Recovery ignores its contents. */
export const UNFINISHED_SEGMENT_NAME = "next.tmp";

/** `number` is at least 1 and below 2^32. */
export function segmentName(number: number): string {
  return `${String(number).padStart(10, "0")}.log`;
}

export function parseSegmentName(name: string): number | undefined {
  const digits = NAME.exec(name)?.[1];
  return digits === undefined ? undefined : Number(digits);
}
