import { isDiskFullError } from "../platform/files/directory.ts";
import { InvariantError } from "../platform/invariant.ts";
import { messageOf, TrivetError } from "../platform/trivet-error.ts";
import type { Entry, HardState, LogPosition } from "../raft/types.ts";

/** Before the first entry. */
export const LOG_START: LogPosition = { index: 0, term: 0 };

/** What becomes durable together. */
export interface LogBatch {
  /**
   * Everything up to it is in the state machine, durably: before all else, it is forgotten. Where the log has no entry of its term at
   * its index, the state machine came as a snapshot (Raft figure 13, step 7): all entries are forgotten. A base that is not ahead of
   * the present one changes nothing.
   */
  readonly base?: LogPosition | null;
  readonly hardState?: HardState;
  /**
   * Without a gap among themselves and behind what is there. If the first one's index is not behind the last entry,
   * everything from it on is replaced (Raft 5.3: a conflict). May be empty.
   */
  readonly entries: readonly Entry[];
}

/** What is on the disk. */
export interface LogContent {
  /** Before the first kept entry: everything up to it is in the state machine. */
  readonly base: LogPosition;
  /** From `base.index + 1`, without a gap. */
  readonly entries: readonly Entry[];
  /** `commit` is a lower bound, never below `base.index`. */
  readonly hardState: HardState;
}

/** What a log goes on from. */
export interface RecoveredLog extends LogContent {
  /** Bytes of an incomplete last batch that were cut: the process died before they were acknowledged. */
  readonly tornBytes: number;
}

/** Acknowledged data is missing or malformed. This is the only error of the log that makes its files unusable. */
export function logCorrupt(where: string, what: string, cause?: unknown): TrivetError {
  const next =
    "This node has stopped voting. The cluster keeps running if a quorum remains. " +
    "Keep the data directory: it may be the last replica.";
  return new TrivetError("log-corrupt", `The Raft log is corrupt in ${where}: ${what}. ${next}`, { cause });
}

/**
 * The error for what went wrong with the disk `doing` something (a gerund, which begins a sentence): `log-full` if there
 * was no space, else `log-failed`. An error of ours is passed on as it is.
 */
export function diskError(doing: string, error: unknown): Error {
  if (error instanceof TrivetError || error instanceof InvariantError) return error;
  if (isDiskFullError(error)) {
    const next = "Nothing was written. Free some space, and writes will resume";
    return new TrivetError("log-full", `${doing} failed: disk full. ${next}.`, { cause: error });
  }
  return logFailed(doing, error);
}

/** A write or sync has failed: what the disk holds is unknown until it is read again. */
export function logFailed(doing: string, error: unknown): TrivetError {
  const next = "The log is no longer writable. Stop the agent, check the disk, then restart";
  return new TrivetError("log-failed", `${doing} failed: ${messageOf(error)}. ${next}.`, { cause: error });
}

const NAME = /^(\d{10})\.log$/;

/** A segment that is being made: not one yet, whatever is in it. */
export const UNFINISHED_SEGMENT_NAME = "next.tmp";

/** `number` from 1, below 2^32. */
export function segmentName(number: number): string {
  return `${String(number).padStart(10, "0")}.log`;
}

/** The number of the segment in this file; undefined if the file is none. */
export function parseSegmentName(name: string): number | undefined {
  const digits = NAME.exec(name)?.[1];
  return digits === undefined ? undefined : Number(digits);
}
