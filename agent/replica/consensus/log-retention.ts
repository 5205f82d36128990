import type { Context } from "../../platform/async/context.ts";
import type { Raft } from "../../raft/raft.ts";
import type { LogPosition } from "../../store/data/types.ts";

/**
 * The log may exceed its retained size by this factor while its entries are still needed: by the receiver of a snapshot, by a follower
 * that is catching up, or by this member's replica if that is slow or out of service.
 */
const HELD_FACTOR = 4;

/** The log's bound in bytes, for the setting `retainBytes`. */
export function logBoundBytes(retainBytes: number): number {
  return HELD_FACTOR * retainBytes;
}

/** After a run that freed nothing, the next one waits until the log has grown by `retainBytes` divided by this. */
const RETRY_FRACTION = 8;

type RetainedLog = Pick<Raft, "firstIndex" | "lastIndex" | "applicableIndex" | "logBytes" | "entries">;

/** The last entry to drop so that about `keepBytes` remain, but no entry after `upTo`. Null if there is nothing to drop. */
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
  /** False while the log is the only record of something, because the database lacks it or cannot be trusted. */
  readonly mayDrop: () => boolean;
  /** Resolves with the last entry that is durable in the database. While a snapshot is open, that is the snapshot's last entry. */
  readonly checkpoint: () => Promise<LogPosition>;
  /** The receiver of a snapshot needs the entries after this index. Null if there is no receiver. */
  readonly heldIndex: () => number | null;
  /** True if writes wait for that receiver while the log is full. If not, a full log calls `endSnapshot`. */
  readonly waitsForReceiver: () => boolean;
  readonly endSnapshot: () => void;
  /** Followers that are catching up need the entries after this index. Infinity if there are none. */
  readonly neededFrom: () => number;
  /** Drops the entries up to `base`: from memory at once, and from the disk when it has space to record that. */
  readonly compact: (base: LogPosition) => Promise<void>;
}

/**
 * Keeps the log near `retainBytes`. Above that size it cuts the log to half, so that runs are rare. It drops only entries that are durable
 * in the database. Up to `logBoundBytes`, it also keeps the entries that other members still need.
 */
export class LogRetention {
  readonly #options: LogRetentionOptions;
  readonly #boundBytes: number;
  #isRunning = false;
  /** The next run starts when the log is larger than this. */
  #thresholdBytes: number;
  /** If not null, the next run also starts when this entry is applied. */
  #retryIndex: number | null = null;

  constructor(options: LogRetentionOptions) {
    this.#options = options;
    this.#thresholdBytes = options.retainBytes;
    this.#boundBytes = logBoundBytes(options.retainBytes);
  }

  /** Call this when the log may have grown or more entries were applied. Runs never overlap. */
  maybeRun(): void {
    if (this.#isRunning || this.#options.scope.isClosed || !this.#options.mayDrop() || !this.#isDue()) return;
    this.#isRunning = true;
    this.#options.scope.spawn(
      this.#run().finally(() => {
        this.#isRunning = false;
      }),
    );
  }

  /**
   * True while the log is above its bound. If the replica cannot apply the entries, the member must then refuse new ones: dropping
   * unapplied entries would leave them on fewer members than acknowledged them.
   */
  get isFull(): boolean {
    return this.#options.log.logBytes > this.#boundBytes;
  }

  #isDue(): boolean {
    const { retainBytes, log, appliedIndex, heldIndex } = this.#options;
    if (log.logBytes > this.#thresholdBytes) return true;
    // Writes may be waiting, so the log will not grow to the threshold.
    if (this.isFull && heldIndex() !== null) return true;
    return this.#retryIndex !== null && appliedIndex() >= this.#retryIndex && log.logBytes > retainBytes;
  }

  async #run(): Promise<void> {
    const { retainBytes, log, appliedIndex, heldIndex, checkpoint, compact } = this.#options;
    const { logBytes, firstIndex, lastIndex } = log;
    this.#maybeEndSnapshot();
    const held = heldIndex();
    // A transfer can end at any time, and must not leave a full log that waits for more writes.
    const thresholdBytesMax = held === null ? Number.POSITIVE_INFINITY : this.#boundBytes;
    this.#thresholdBytes = Math.min(logBytes + retainBytes / RETRY_FRACTION, thresholdBytesMax);
    this.#retryIndex = appliedIndex() < lastIndex ? lastIndex : null;
    if (held !== null && held < firstIndex) return;
    const durable = await checkpoint();
    // The replica may have left service during the checkpoint.
    if (this.#options.scope.isClosed || !this.#options.mayDrop()) return;
    const needed = Math.min(heldIndex() ?? Number.POSITIVE_INFINITY, this.#neededByFollowers(log));
    const base = chooseBase(log, retainBytes / 2, Math.min(durable.index, log.applicableIndex, needed));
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

  /** Followers are ignored if the entries that they need exceed the bound. They then get a snapshot. */
  #neededByFollowers(log: RetainedLog): number {
    const needed = this.#options.neededFrom();
    const surplus = chooseBase(log, this.#boundBytes, log.lastIndex);
    return surplus !== null && surplus.index > needed ? Number.POSITIVE_INFINITY : needed;
  }
}
