import { messageOf, TrivetError } from "../../../platform/trivet-error.ts";
import type { StoreSnapshot } from "../data/snapshot.ts";
import type { RowsHash } from "../data/types.ts";

interface RowHashingOptions {
  /** Must pin the files before it returns, so that no later entry gets into them. */
  readonly openSnapshot: () => Promise<StoreSnapshot>;
  /** Runs `hashRows` on the pinned files, in another thread, until `signal` aborts. */
  readonly hashFiles: (signal: AbortSignal) => Promise<RowsHash>;
}

interface Job {
  readonly index: number;
  readonly cancel: AbortController;
  result: RowsHash | null;
  failure: string | null;
}

/** Hashes the replica's rows as of one entry, in the background, and remembers the latest result. */
export class RowHashing {
  readonly #options: RowHashingOptions;
  #job: Job | null = null;
  #idle: Promise<void> = Promise.resolve();

  constructor(options: RowHashingOptions) {
    this.#options = options;
  }

  /** Resolves when the present job has released its snapshot. Never rejects. */
  get idle(): Promise<void> {
    return this.#idle;
  }

  /** Call this when the worker has been given the entry at `index`, and no later one. */
  start(index: number): void {
    this.cancel();
    const job: Job = { index, cancel: new AbortController(), result: null, failure: null };
    this.#job = job;
    this.#idle = this.#run(job).catch((error: unknown) => {
      job.failure = messageOf(error);
    });
  }

  /** Ends the present job, and forgets its result. */
  cancel(): void {
    this.#job?.cancel.abort();
    this.#job = null;
  }

  /** Returns null while the hashing runs. Throws `failed` if there will be no hash. */
  resultAt(index: number): RowsHash | null {
    const job = this.#job?.index === index ? this.#job : null;
    if (job?.failure === null) return job.result;
    const reason = job?.failure ?? "the replica has changed";
    throw new TrivetError("failed", `The rows at log entry ${index} cannot be hashed: ${reason}`);
  }

  async #run(job: Job): Promise<void> {
    const { signal } = job.cancel;
    await using snapshot = await this.#options.openSnapshot();
    signal.throwIfAborted();
    // Release the files at once, so that the next job can pin them at its own entry.
    signal.addEventListener("abort", () => void snapshot.close());
    if (snapshot.position.index !== job.index) throw new Error("an older snapshot is still in use");
    const result = await this.#options.hashFiles(signal);
    // This rejects if the snapshot has ended, in which case the files may have changed.
    await snapshot.read("app.db", 0, 1);
    job.result = result;
  }
}
