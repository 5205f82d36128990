import type { LogWrite } from "../../raft/outbox.ts";
import type { Entry, HardState } from "../../raft/types.ts";
import type { LogPosition } from "../../store/data/types.ts";

/** One write, or several waiting writes that were merged. */
export interface PendingWrite {
  sequence: number;
  /** Null if the write has no snapshot, or once the snapshot is the log's base. */
  restored: LogPosition | null;
  hardState: HardState;
  entries: readonly Entry[];
  state: "waiting" | "out" | "durable";
}

/** Raft writes that are not yet durable, oldest first. Durable writes are removed only from the front. */
export class WriteQueue {
  #writes: PendingWrite[] = [];

  get newest(): PendingWrite | undefined {
    return this.#writes.at(-1);
  }

  get isEmpty(): boolean {
    return this.#writes.length === 0;
  }

  get isAnyOut(): boolean {
    return this.#writes.some(({ state }) => state === "out");
  }

  /** A copy of the queue, safe to iterate while the queue changes. */
  get all(): readonly PendingWrite[] {
    return [...this.#writes];
  }

  add(write: LogWrite): PendingWrite {
    const pending: PendingWrite = { state: "waiting", ...write };
    this.#writes.push(pending);
    return pending;
  }

  /** Queues a blocked write. Merges it into the previous waiting write if possible, so that the queue stays short during a long wait. */
  addWaiting(write: LogWrite): void {
    const last = this.newest;
    if (last?.state !== "waiting" || write.restored !== null) {
      this.add(write);
      return;
    }
    // The new write replaces the entries from its first index onwards, and has the newer hard state.
    const [first] = write.entries;
    const kept = first === undefined ? last.entries : last.entries.filter(({ index }) => index < first.index);
    last.entries = [...kept, ...write.entries];
    last.hardState = write.hardState;
    last.sequence = write.sequence;
  }

  /** Removes and returns the durable writes at the front. */
  takeDurable(): readonly PendingWrite[] {
    const kept = this.#writes.findIndex(({ state }) => state !== "durable");
    return this.#writes.splice(0, kept === -1 ? this.#writes.length : kept);
  }

  /**
   * Returns the write with the newest pending snapshot, if any. Discards the writes before it, which are obsolete (see
   * `LogWrite.restored`). No write may be in flight.
   */
  takeRestoring(): PendingWrite | undefined {
    const at = this.#writes.findLastIndex(({ restored }) => restored !== null);
    if (at === -1) return undefined;
    this.#writes = this.#writes.slice(at);
    return this.#writes[0];
  }
}
