import { TrivetError } from "../trivet-error.ts";

/** Limits the number of concurrent requests and the bytes that they hold in total. */
export class Budget {
  readonly #requestsMax: number;
  readonly #bytesMax: number;
  #requests = 0;
  #bytes = 0;

  constructor(limits: { readonly requestsMax: number; readonly bytesMax: number }) {
    this.#requestsMax = limits.requestsMax;
    this.#bytesMax = limits.bytesMax;
  }

  get requests(): number {
    return this.#requests;
  }

  get bytes(): number {
    return this.#bytes;
  }

  /** Runs `handle`, which calls `claim` to reserve bytes for its duration. Fails with `overloaded` if a limit would be exceeded. */
  async run<T>(handle: (claim: (bytes: number) => void) => Promise<T>): Promise<T> {
    if (this.#requests >= this.#requestsMax) throw overloaded(`${this.#requestsMax} requests`);
    this.#requests++;
    let claimed = 0;
    try {
      return await handle((bytes) => {
        if (this.#bytes + bytes > this.#bytesMax)
          throw overloaded(`${this.#bytesMax} bytes of request bodies`);
        this.#bytes += bytes;
        claimed += bytes;
      });
    } finally {
      this.#requests--;
      this.#bytes -= claimed;
    }
  }
}

function overloaded(limit: string): TrivetError {
  return new TrivetError(
    "overloaded",
    `Overloaded: this node is at its limit of ${limit}. Nothing was changed. Try again.`,
  );
}
