import type { History, Operation } from "./history.ts";

/** A pending operation. If its outcome is never reported it stays open, and may take effect at any time or never. */
export interface OpenOperation<Output> {
  answered(output: Output): void;
  /** The operation definitely had no effect and never will, so it is removed from the history. */
  refused(): void;
}

/** Records the clients' requests and responses. `now` must be monotonic. A counter is enough if one thread sees everything. */
export class HistoryRecorder<Input, Output> {
  readonly #now: () => number;
  readonly #operations = new Map<number, Operation<Input, Output>>();
  #nextId = 0;

  constructor(now: () => number) {
    this.#now = now;
  }

  get history(): History<Input, Output> {
    return [...this.#operations.values()];
  }

  /** Must be called before the request is sent. */
  call(client: string, input: Input): OpenOperation<Output> {
    const id = this.#nextId++;
    const operation = { client, input, called: this.#now(), answer: null };
    this.#operations.set(id, operation);
    return {
      answered: (output) =>
        void this.#operations.set(id, { ...operation, answer: { time: this.#now(), output } }),
      refused: () => void this.#operations.delete(id),
    };
  }
}
