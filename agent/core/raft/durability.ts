/** A write that has been issued but is not durable yet. */
interface OpenWrite {
  readonly sequence: number;
  readonly issuedMs: number;
  /** Once the write finishes, the disk matches the log up to this index. Lowered if the log is truncated or replaced meanwhile. */
  lastIndex: number;
}

/**
 * Tracks how much of the log is durable on this member, and which writes are pending.
 *
 *     persisted < unstable <= last index + 1
 *
 * Entries up to `persisted` are durable, in the log or in the state machine. Entries from `unstable` onwards have not been issued
 * to the disk yet.
 */
export class Durability {
  #persisted: number;
  #unstable: number;
  /** Oldest first. */
  readonly #openWrites: OpenWrite[] = [];

  /** `lastIndex` is the last index of the log that was read from disk. */
  constructor(lastIndex: number) {
    this.#persisted = lastIndex;
    this.#unstable = lastIndex + 1;
  }

  get persisted(): number {
    return this.#persisted;
  }

  get unstable(): number {
    return this.#unstable;
  }

  /** Returns the issue time of the oldest pending write after `sequence`, or infinity if there is none. */
  oldestIssuedMs(sequence: number): number {
    const open = this.#openWrites.find((write) => write.sequence > sequence);
    return open?.issuedMs ?? Number.POSITIVE_INFINITY;
  }

  /** Call when the log drops the entries from index `from` onwards. */
  truncated(from: number): void {
    this.#persisted = Math.min(this.#persisted, from - 1);
    this.#unstable = Math.min(this.#unstable, from);
    this.#disown(from - 1);
  }

  /**
   * Call when a snapshot durably covers the entries up to `index` and the log keeps its later entries. The next write then repeats all
   * entries that are not durable yet, together with the snapshot's position. This lets the disk skip the pending writes, which may be stuck
   * waiting for space that only the snapshot frees.
   */
  covered(index: number): void {
    this.#persisted = Math.max(this.#persisted, index);
    this.#unstable = this.#persisted + 1;
    this.#disown(this.#persisted);
  }

  /** Call when a snapshot durably covers the entries up to `index` and the log restarts empty after it. */
  replaced(index: number): void {
    this.#persisted = index;
    this.#unstable = index + 1;
    this.#disown(index);
  }

  /** Records a write that contains the entries from `unstable` to `lastIndex`. */
  handedOut(sequence: number, lastIndex: number, nowMs: number): void {
    this.#unstable = lastIndex + 1;
    this.#openWrites.push({ sequence, issuedMs: nowMs, lastIndex });
  }

  /** Marks the writes up to `sequence` as finished and returns their issue times. */
  done(sequence: number): readonly number[] {
    const issuedMs: number[] = [];
    for (let first = this.#openWrites[0]; first && first.sequence <= sequence; first = this.#openWrites[0]) {
      this.#openWrites.shift();
      issuedMs.push(first.issuedMs);
      this.#persisted = Math.max(this.#persisted, first.lastIndex);
    }
    return issuedMs;
  }

  /**
   * Stops the pending writes from advancing `persisted` beyond `index`, even if identical entries are appended again later (the ABA
   * problem). The write that repeats those entries first truncates the old copies on disk, and a crash at that moment would lose them. So
   * the entries count as durable only once they have been written again.
   */
  #disown(index: number): void {
    for (const write of this.#openWrites) {
      if (write.lastIndex <= index) continue;
      // mark: raft: the log moves on from a write that is not done
      write.lastIndex = index;
    }
  }
}
