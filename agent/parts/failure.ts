/** Records the first fatal error. */
export class Failure {
  readonly happened: Promise<never>;
  #first: unknown = null;
  #reject: (error: unknown) => void = () => undefined;

  constructor() {
    this.happened = new Promise((_, reject) => {
      this.#reject = reject;
    });
    // Avoid an unhandled rejection if the failure happens while no caller is waiting.
    this.happened.catch(() => undefined);
  }

  get hasHappened(): boolean {
    return this.#first !== null;
  }

  /** Only the first error is kept, because later ones may be its consequences. Null is ignored. */
  fail(error: unknown): void {
    this.#first ??= error;
    if (this.#first !== null) this.#reject(this.#first);
  }

  throwIfAny(): void {
    if (this.#first !== null) throw this.#first;
  }
}
