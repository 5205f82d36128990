/** Models a hang of the disk under a node's databases. The rest of the node keeps running. */
export class StoreHang {
  /** Null while there is no hang. */
  #waiting: (() => void)[] | null = null;

  get isOn(): boolean {
    return this.#waiting !== null;
  }

  begin(): void {
    this.#waiting ??= [];
  }

  /** Resumes the waiting work, in order. */
  end(): void {
    const waiting = this.#waiting ?? [];
    this.#waiting = null;
    for (const goOn of waiting) goOn();
  }

  /** `goOn` is called at the end of the hang. */
  wait(goOn: () => void): void {
    this.#waiting?.push(goOn);
  }
}
