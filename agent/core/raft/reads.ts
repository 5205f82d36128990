/** A linearizable read: it may be served once the store has applied `index` (Raft thesis 6.4). */
export interface ReadResult {
  readonly id: number;
  /** Null if leadership was lost before the read was confirmed. */
  readonly index: number | null;
}

/**
 * Queues reads until a quorum confirms that this member was still the leader when they arrived.
 *
 * A read waits for the first heartbeat round that starts after it, so all reads that arrive during one round share the next round. Each
 * round is identified by a context number that only increases within a term.
 */
export class Reads {
  readonly #results: ReadResult[] = [];
  #gathering: number[] = [];
  #waiting: { readonly index: number; readonly ids: readonly number[] } | null = null;
  #context = 0;

  /** The number that identifies the newest heartbeat round for reads. */
  get context(): number {
    return this.#context;
  }

  add(id: number): void {
    this.#gathering.push(id);
  }

  /** Starts a round for the queued reads. Returns false if no read is queued or a round is already running. */
  beginRound(commit: number): boolean {
    if (this.#gathering.length === 0 || this.#waiting !== null) return false;
    this.#context++;
    this.#waiting = { index: commit, ids: this.#gathering };
    this.#gathering = [];
    return true;
  }

  /** Call when a quorum has confirmed all rounds up to `context`. */
  confirmed(context: number): void {
    if (this.#waiting === null || context < this.#context) return;
    const { ids, index } = this.#waiting;
    this.#waiting = null;
    for (const id of ids) this.#results.push({ id, index });
  }

  /** Fails all pending reads. Call when leadership is lost. */
  abort(): void {
    for (const id of this.#waiting?.ids ?? []) this.#results.push({ id, index: null });
    for (const id of this.#gathering) this.#results.push({ id, index: null });
    this.#waiting = null;
    this.#gathering = [];
  }

  takeResults(): ReadResult[] {
    return this.#results.splice(0);
  }
}
