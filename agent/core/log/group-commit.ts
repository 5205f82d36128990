import { TrivetError } from "../../platform/trivet-error.ts";

/** The maximum size of a group. A larger item forms a group of its own. */
export const GROUP_BYTES_MAX = 1024 * 1024;
/** The most data that may be queued while a write is in progress. */
const QUEUE_BYTES_MAX = 64 * 1024 * 1024;

interface Waiting<T> {
  readonly item: T;
  readonly bytes: number;
  readonly resolve: () => void;
  readonly reject: (error: unknown) => void;
}

/**
 * Batches items for a slow operation whose cost barely depends on the number of items. Items that arrive during a commit form the next
 * group, in order. If a group fails, all queued items fail too, because they depend on the failed ones.
 */
export class GroupCommit<T> {
  readonly #commit: (items: readonly T[]) => Promise<void>;
  readonly #onFailed: () => void;
  #queue: Waiting<T>[] = [];
  #queuedBytes = 0;
  /** Set once an item is rejected. All later items are then rejected too, until the queue has drained. */
  #isFull = false;
  #last: Promise<void> | undefined;
  #running: Promise<void> | undefined;

  /** Calls to `commit` never overlap. When a group fails, the queue is dropped, then `onFailed` runs, and then the promises reject. */
  constructor(commit: (items: readonly T[]) => Promise<void>, onFailed: () => void) {
    this.#commit = commit;
    this.#onFailed = onFailed;
  }

  /** Throws `log-busy` if `bytes` do not fit. It then throws until the queue is empty, so that no later item overtakes the rejected one. */
  checkCapacity(bytes: number): void {
    if (this.#queue.length === 0) this.#isFull = false;
    else this.#isFull ||= this.#queuedBytes + bytes > QUEUE_BYTES_MAX;
    if (!this.#isFull) return;
    const state = `${this.#queuedBytes} bytes are queued, and the limit is ${QUEUE_BYTES_MAX}`;
    throw new TrivetError("log-busy", `The Raft log's write queue is full: ${state}. Try again later.`);
  }

  /** Settles with the outcome of the item's group. */
  submit(item: T, bytes: number): Promise<void> {
    this.#last = new Promise((resolve, reject) => {
      this.#queue.push({ item, bytes, resolve, reject });
    });
    this.#queuedBytes += bytes;
    this.#running ??= this.#run();
    return this.#last;
  }

  /** Returns the promise of the last submitted item, or a resolved promise if nothing is pending. */
  afterLast(): Promise<void> {
    return this.#last ?? Promise.resolve();
  }

  async #run(): Promise<void> {
    // Yield once, so that items submitted in the same tick join the same group.
    await Promise.resolve();
    while (this.#queue.length > 0) {
      const group = this.#takeGroup();
      try {
        await this.#commit(group.map(({ item }) => item));
        for (const { resolve } of group) resolve();
      } catch (error) {
        const queued = this.#queue;
        this.#queue = [];
        this.#queuedBytes = 0;
        this.#onFailed();
        for (const { reject } of [...group, ...queued]) reject(error);
      }
    }
    this.#running = undefined;
    this.#last = undefined;
  }

  #takeGroup(): readonly Waiting<T>[] {
    let bytes = 0;
    let count = 0;
    for (const waiting of this.#queue) {
      if (count > 0 && bytes + waiting.bytes > GROUP_BYTES_MAX) break;
      bytes += waiting.bytes;
      count += 1;
    }
    this.#queuedBytes -= bytes;
    return this.#queue.splice(0, count);
  }
}
