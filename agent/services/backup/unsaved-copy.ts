import { readdir } from "node:fs/promises";
import { join } from "node:path";
import { createProblem, type NodeProblem } from "../../core/status/problems.ts";
import type { Service } from "../../core/status/service.ts";
import { REPLACED } from "../../core/store/data/replaced.ts";
import type { Scope } from "../../platform/async/scope.ts";
import { unlessMissing } from "../../platform/files/directory.ts";

/** A restore that runs to its end has usually saved its copy within this time. */
const POLL_MS = 600_000;
const CLEAR_MS = 5_000;

/** Reports the data that a restore has replaced and not saved. The command may have died, and its last writes are in no backup. */
export class UnsavedCopy implements Service {
  #copies: readonly string[] = [];
  #isLeft = false;
  readonly #directory: string;

  /** `dataPath` is the directory of this node's databases. */
  constructor(scope: Scope, dataPath: string) {
    this.#directory = join(dataPath, REPLACED);
    scope.every(POLL_MS, () => this.#look(), "now");
  }

  nodeProblems(node: string): readonly NodeProblem[] {
    const text = "The data that a restore has replaced is only on the boxes.";
    return this.#isLeft ? [createProblem("replaced-data-is-not-saved", node, text)] : [];
  }

  /** Resolves with the time until the next look, which is short while there is a problem to clear. */
  async #look(): Promise<number> {
    const before = this.#copies;
    this.#copies = (await unlessMissing(readdir(this.#directory))) ?? [];
    this.#isLeft = this.#copies.some((name) => before.includes(name));
    return this.#isLeft ? CLEAR_MS : POLL_MS;
  }
}
