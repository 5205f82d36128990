import { createHash } from "node:crypto";
import { RESULTS } from "./codecs.ts";
import type { StatementResult } from "./types.ts";

/** Computes `Transcript.digest` from the results of a transaction's logged statements, in order. */
export class ResultsDigest {
  readonly #hash = createHash("sha256");

  add(result: StatementResult): void {
    this.#hash.update(RESULTS.encode([result]));
  }

  get value(): Uint8Array {
    return this.#hash.copy().digest();
  }
}
