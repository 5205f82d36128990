import { COMMAND } from "../../../agent/core/store/command.ts";
import type { SqlCommand, StoreEntry } from "../../../agent/core/store/data/types.ts";
import { check } from "./violation.ts";

/** Checks that a command is applied to the data of its dry run: after the same command, with none in between. */
export class DryRunWatch {
  /** The predecessor of each command that passed, by their IDs. */
  readonly #predecessors = new Map<string, string>();
  #lastApplied = "";

  passed(batch: readonly SqlCommand[]): void {
    const ids = batch.map(idOf);
    for (const [nth, id] of ids.entries()) this.#predecessors.set(id, ids[nth - 1] ?? this.#lastApplied);
  }

  applied({ index, command }: StoreEntry): void {
    if (command === null) return;
    const decoded = COMMAND.decode(command);
    const id = decoded.kind === "sql" ? idOf(decoded) : `entry ${index}`;
    const [expected, actual] = [this.#predecessors.get(id), this.#lastApplied];
    check(
      expected === undefined || expected === actual,
      () => `entry ${index} had its dry run after ${expected}, and is applied after ${actual}`,
    );
    this.#lastApplied = id;
  }

  /** A snapshot has replaced the data, so entries were skipped. */
  installed(): void {
    this.#predecessors.clear();
  }
}

function idOf({ seed }: SqlCommand): string {
  return Buffer.from(seed).toString("hex");
}
