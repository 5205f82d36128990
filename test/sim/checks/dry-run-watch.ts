import { COMMAND } from "../../../agent/core/store/command.ts";
import type { BatchCommand, StoreEntry } from "../../../agent/core/store/data/types.ts";
import { check } from "./violation.ts";

/** Checks that a batch is applied to the data of its dry run, with no command in between, and only with the writes that passed. */
export class DryRunWatch {
  /** For each batch that had a dry run, by its ID: the command before it, and how many of its writes passed. */
  readonly #tested = new Map<string, { readonly after: string; readonly passed: number }>();
  #lastApplied = "";

  /** `count` is the number of writes that passed, in all batches together. */
  passed(batches: readonly BatchCommand[], count: number): void {
    let after = this.#lastApplied;
    let left = count;
    for (const batch of batches) {
      this.#tested.set(idOf(batch), { after, passed: Math.max(0, left) });
      after = idOf(batch);
      left = left - batch.writes.length;
    }
  }

  applied({ index, command }: StoreEntry): void {
    if (command === null) return;
    const decoded = COMMAND.decode(command);
    const [id, writes] =
      decoded.kind === "batch" ? [idOf(decoded), decoded.writes.length] : [`entry ${index}`, 0];
    const actual = this.#lastApplied;
    const { after, passed } = this.#tested.get(id) ?? { after: actual, passed: writes };
    check(
      after === actual,
      () => `entry ${index} had its dry run after ${after}, and is applied after ${actual}`,
    );
    check(
      writes <= passed,
      () => `entry ${index} has ${writes} writes, but only ${passed} passed their dry run`,
    );
    this.#lastApplied = id;
  }

  /** A snapshot has replaced the data, so entries were skipped. */
  installed(): void {
    this.#tested.clear();
  }
}

function idOf({ seed }: BatchCommand): string {
  return Buffer.from(seed).toString("hex");
}
