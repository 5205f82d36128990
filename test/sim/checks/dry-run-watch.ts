import { COMMAND } from "../../../agent/store/command.ts";
import type { StoreEntry } from "../../../agent/store/data/types.ts";
import { check } from "./violation.ts";

/** What a member has tried out must be applied to the data that it was tried on: no other command may come between. */
export class DryRunWatch {
  /** The last command before each dry run, by the seed that was tried. */
  readonly #before = new Map<string, number>();
  #lastCommand = 0;

  dryRunResult(seed: Uint8Array): void {
    this.#before.set(Buffer.from(seed).toString("hex"), this.#lastCommand);
  }

  applied({ index, command }: StoreEntry): void {
    if (command === null) return;
    const decoded = COMMAND.decode(command);
    const before =
      decoded.kind === "sql" ? this.#before.get(Buffer.from(decoded.seed).toString("hex")) : undefined;
    const last = this.#lastCommand;
    check(
      before === undefined || before === last,
      () => `entry ${index} was tried out behind entry ${before}, and is applied behind ${last}`,
    );
    this.#lastCommand = index;
  }

  /** Another copy has taken the place of the data: entries were skipped. */
  installed(): void {
    this.#before.clear();
  }
}
