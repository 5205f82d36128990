import { messageOf, TrivetError } from "../../../platform/trivet-error.ts";
import type { StoreSnapshot } from "../data/snapshot.ts";

interface RowHashingOptions {
  /** Must pin the files before it returns, so that no later entry gets into them. */
  readonly openSnapshot: () => Promise<StoreSnapshot>;
  /** Runs `hashRows` on the pinned files, in another thread. */
  readonly hashFiles: () => Promise<Uint8Array>;
}

interface Job {
  readonly index: number;
  hash: Uint8Array | null;
  failure: string | null;
}

/** Hashes the replica's rows as of one entry, in the background, and remembers the latest result. */
export class RowHashing {
  readonly #options: RowHashingOptions;
  #job: Job | null = null;

  constructor(options: RowHashingOptions) {
    this.#options = options;
  }

  /** Call this when the worker has been given the entry at `index`, and no later one. */
  start(index: number): void {
    const job: Job = { index, hash: null, failure: null };
    this.#job = job;
    this.#run(job).catch((error: unknown) => {
      job.failure = messageOf(error);
    });
  }

  /** Call this when a snapshot replaces the rows. */
  forget(): void {
    this.#job = null;
  }

  /** Returns null while the hashing runs. Throws `failed` if there will be no hash. */
  resultAt(index: number): Uint8Array | null {
    const job = this.#job?.index === index ? this.#job : null;
    if (job?.failure === null) return job.hash;
    const reason = job?.failure ?? "the replica has changed";
    throw new TrivetError("failed", `The rows at log entry ${index} cannot be hashed: ${reason}`);
  }

  async #run(job: Job): Promise<void> {
    await using snapshot = await this.#options.openSnapshot();
    if (snapshot.position.index !== job.index) throw new Error("an older snapshot is still in use");
    const hash = await this.#options.hashFiles();
    // This rejects if the snapshot has ended, in which case the files may have changed.
    await snapshot.read("app.db", 0, 1);
    job.hash = hash;
  }
}
