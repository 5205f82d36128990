import type { Context } from "../../../platform/async/context.ts";
import type { Timeout } from "../../../platform/async/scope.ts";
import type { Raft } from "../../raft/raft.ts";
import type { LogPosition } from "../../store/data/types.ts";

/**
 * The log may grow to this multiple of `retainBytes` while its old entries are still needed. They may be needed by the receiver of a
 * snapshot, by a follower that is catching up, or by this member's own replica if it is slow or out of service.
 */
const HELD_FACTOR = 4;

/** Returns the size up to which the log may grow while its old entries are still needed. */
export function logBoundBytes(retainBytes: number): number {
  return HELD_FACTOR * retainBytes;
}

/** After a compaction that freed nothing, the next one waits until the log has grown by `retainBytes / RETRY_FRACTION`. */
const RETRY_FRACTION = 8;
/** An open snapshot, such as a backup's, holds the checkpoint back. Nothing announces its end, so compaction is retried after this time. */
const PINNED_RETRY_MS = 5_000;

type RetainedLog = Pick<Raft, "firstIndex" | "lastIndex" | "applicableIndex" | "logBytes" | "entries">;

/** Returns the last entry to drop in order to keep about `keepBytes`, or null if there is none. The result is never after `upTo`. */
export function chooseBase(log: RetainedLog, keepBytes: number, upTo: number): LogPosition | null {
  const surplusBytes = log.logBytes - keepBytes;
  if (surplusBytes <= 0 || upTo < log.firstIndex) return null;
  const last = log.entries(log.firstIndex, upTo, surplusBytes).at(-1);
  return last === undefined ? null : { index: last.index, term: last.term };
}

interface LogRetentionOptions extends Pick<Context, "scope" | "logger"> {
  readonly retainBytes: number;
  readonly log: RetainedLog;
  readonly appliedIndex: () => number;
  /** False while the log holds the only copy of some data, because the database lacks that data or cannot be trusted. */
  readonly mayDrop: () => boolean;
  /** Resolves with the last entry that is durable in the database. While a snapshot is open, that is the snapshot's last entry. */
  readonly checkpoint: () => Promise<LogPosition>;
  /** The receiver of a snapshot needs the entries after this index. Null if there is no receiver. */
  readonly heldIndex: () => number | null;
  /** Applies when the log fills up during a snapshot transfer. If true, writes wait. If false, `endSnapshot` aborts the transfer. */
  readonly waitsForReceiver: () => boolean;
  readonly endSnapshot: () => void;
  /** Followers that are catching up need the entries after this index. Infinity if there are none. */
  readonly neededFrom: () => number;
  /** Drops the entries up to `base`. They leave memory at once, and leave the disk as soon as there is space to write the new base. */
  readonly compact: (base: LogPosition) => Promise<void>;
}

/**
 * Keeps the log near `retainBytes`. A larger log is compacted to half that size, so that compactions are rare. Only entries that are
 * durable in the database are dropped. Entries that other members still need are kept, up to `logBoundBytes`.
 */
export class LogRetention {
  readonly #options: LogRetentionOptions;
  readonly #boundBytes: number;
  readonly #pinnedRetry: Timeout;
  #isRunning = false;
  /** The next compaction starts when the log is larger than this. */
  #thresholdBytes: number;
  /** Compaction is retried once `#releasedIndex` reaches this index, even if the log has not grown. Null if no retry is planned. */
  #retryIndex: number | null = null;
  /** See `dropUpTo`. */
  #unwantedIndex = 0;

  constructor(options: LogRetentionOptions) {
    this.#options = options;
    this.#thresholdBytes = options.retainBytes;
    this.#pinnedRetry = options.scope.timeout();
    this.#boundBytes = logBoundBytes(options.retainBytes);
  }

  /** Starts a compaction if one is due and none is running. Call this when more entries were appended, replicated or applied. */
  maybeRun(): void {
    if (this.#isRunning || this.#options.scope.isClosed || !this.#options.mayDrop() || !this.#isDue()) return;
    this.#isRunning = true;
    this.#options.scope.spawn(
      this.#run().finally(() => {
        this.#isRunning = false;
      }),
    );
  }

  /** Drops the entries up to `index`, however small the log is, as soon as nothing needs them. */
  dropUpTo(index: number): void {
    this.#unwantedIndex = index;
    this.maybeRun();
  }

  /**
   * True while the log exceeds its bound. If the log is full because the replica cannot apply entries, the member must refuse new entries.
   * It must not drop unapplied entries to make room, because it has acknowledged them and the leader relies on that.
   */
  get isFull(): boolean {
    return this.#options.log.logBytes > this.#boundBytes;
  }

  /** The last entry that this member has applied and that no follower still needs. */
  get #releasedIndex(): number {
    return Math.min(this.#options.appliedIndex(), this.#options.neededFrom());
  }

  get #hasUnwanted(): boolean {
    const { log, heldIndex } = this.#options;
    if (log.firstIndex > this.#unwantedIndex) return false;
    return this.#releasedIndex >= this.#unwantedIndex && heldIndex() === null;
  }

  #isDue(): boolean {
    const { retainBytes, log, heldIndex } = this.#options;
    if (log.logBytes > this.#thresholdBytes || this.#hasUnwanted) return true;
    // During a snapshot transfer, always compact a full log. It may be blocking writes, and would then never grow to the threshold.
    if (this.isFull && heldIndex() !== null) return true;
    return this.#retryIndex !== null && log.logBytes > retainBytes && this.#releasedIndex >= this.#retryIndex;
  }

  async #run(): Promise<void> {
    const { retainBytes, log, appliedIndex, heldIndex, checkpoint, compact } = this.#options;
    const { logBytes, firstIndex, lastIndex } = log;
    this.#maybeEndSnapshot();
    const held = heldIndex();
    // During a snapshot transfer, cap the threshold at the size of a full log. Otherwise a log left full might never be compacted.
    const thresholdBytesMax = held === null ? Number.POSITIVE_INFINITY : this.#boundBytes;
    this.#thresholdBytes = Math.min(logBytes + retainBytes / RETRY_FRACTION, thresholdBytesMax);
    this.#retryIndex = this.#releasedIndex < lastIndex ? lastIndex : null;
    if (held !== null && held < firstIndex) return;
    const applied = appliedIndex();
    const durable = await checkpoint();
    // The replica may have left service during the checkpoint.
    if (this.#options.scope.isClosed || !this.#options.mayDrop()) return;
    if (durable.index < applied)
      this.#pinnedRetry.set(PINNED_RETRY_MS, () => {
        this.#thresholdBytes = retainBytes;
        this.maybeRun();
      });
    const needed = Math.min(heldIndex() ?? Number.POSITIVE_INFINITY, this.#neededByFollowers(log));
    const upTo = Math.min(durable.index, log.applicableIndex, needed);
    const base = chooseBase(log, this.#hasUnwanted ? 0 : retainBytes / 2, upTo);
    if (base === null) return;
    this.#thresholdBytes = retainBytes;
    await compact(base);
  }

  #maybeEndSnapshot(): void {
    const { log, heldIndex, waitsForReceiver, endSnapshot, logger } = this.#options;
    const index = heldIndex();
    if (index === null || !this.isFull || waitsForReceiver()) return;
    // mark: replica: a full log ends a snapshot transfer
    const message = "Aborted an outgoing snapshot: the Raft log grew too large during the transfer.";
    logger.log("warn", message, { index, logBytes: log.logBytes });
    endSnapshot();
  }

  /** Returns the index after which followers need entries. If those overfill the log, returns infinity, so followers get a snapshot. */
  #neededByFollowers(log: RetainedLog): number {
    const needed = this.#options.neededFrom();
    const surplus = chooseBase(log, this.#boundBytes, log.lastIndex);
    return surplus !== null && surplus.index > needed ? Number.POSITIVE_INFINITY : needed;
  }
}
