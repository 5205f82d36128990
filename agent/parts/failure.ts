/** The first thing that went wrong for good. */
export class Failure {
  readonly happened: Promise<never>;
  #first: unknown = null;
  #reject: (error: unknown) => void = () => undefined;

  constructor() {
    this.happened = new Promise((_, reject) => {
      this.#reject = reject;
    });
    // It may happen while nobody waits for it yet, or any more.
    this.happened.catch(() => undefined);
  }

  get hasHappened(): boolean {
    return this.#first !== null;
  }

  /** Only the first counts: what comes after it may be its consequence. Null is none. */
  fail(error: unknown): void {
    this.#first ??= error;
    if (this.#first !== null) this.#reject(this.#first);
  }

  throwIfAny(): void {
    if (this.#first !== null) throw this.#first;
  }
}
