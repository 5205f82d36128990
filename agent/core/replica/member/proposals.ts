import { convert, list, nullable, optional, struct, text } from "../../../platform/encoding/codec.ts";
import { parseErrorCode } from "../../../platform/errors.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import { POSITION, SENT_RESULTS } from "../../store/data/codecs.ts";
import type { CommandResult, LogPosition } from "../../store/data/types.ts";
import { outcomeUnknown } from "../sql-errors.ts";

/** A command's result and its position in the log. */
export interface Applied {
  readonly position: LogPosition;
  readonly result: CommandResult;
  /** Set if the leader has refused some writes of a batch. It has an element for each write: the reason, or null. */
  readonly refusals?: readonly (TrivetError | null)[] | undefined;
}

/** Lets the sender of a command see how far it has got. */
export interface Progress {
  /** False while the command is certain to be in no log. */
  mayBeApplied: boolean;
}

interface Pending {
  readonly index: number;
  readonly term: number;
  readonly resolve: (applied: Applied) => void;
  readonly reject: (error: TrivetError) => void;
}

/**
 * Tracks this leader's commands until they are applied. When an entry is applied, the proposal with the same index and term has succeeded.
 * All pending proposals with a lower term have then failed, because terms never decrease along a log (Raft 5.3).
 *
 * A proposal does not fail just because its entry is removed from this member's log. Another member may still have the entry, win an
 * election and commit it (Raft figure 8).
 */
export class Proposals {
  /** The pending proposals. Insertion order is also log order, because a leader only appends and terms only increase. */
  readonly #waiting = new Map<string, Pending>();
  #appliedTerm = 0;

  get size(): number {
    return this.#waiting.size;
  }

  /** Resolves with the command's result. Rejects with `not-leader` if the command will certainly never be applied. */
  wait(index: number, term: number): Promise<Applied> {
    return new Promise((resolve, reject) => {
      this.#waiting.set(keyOf(index, term), { index, term, resolve, reject });
    });
  }

  /** Call this for every applied entry, in order. */
  applied(index: number, term: number, result: CommandResult): void {
    const key = keyOf(index, term);
    const proposal = this.#waiting.get(key);
    this.#waiting.delete(key);
    proposal?.resolve({ position: { index, term }, result });
    if (term === this.#appliedTerm) return;
    this.#appliedTerm = term;
    for (const [other, { index: otherIndex, term: otherTerm, reject }] of this.#waiting) {
      if (otherTerm >= term) continue;
      this.#waiting.delete(other);
      reject(replaced(otherIndex));
    }
  }

  /**
   * Call this after installing a snapshot at `position`. Proposals up to that index have an unknown outcome. Proposals after that index
   * have failed if their term is lower than the snapshot's.
   */
  restored(position: LogPosition): void {
    for (const [key, { index, term, reject }] of this.#waiting) {
      if (index > position.index && term >= position.term) continue;
      this.#waiting.delete(key);
      // mark: replica: a snapshot skipped the result of a proposal
      reject(index > position.index ? replaced(index) : outcomeUnknown());
    }
  }

  /** Rejects all pending proposals when the member stops. Their outcome is unknown. */
  fail(error: TrivetError): void {
    for (const proposal of this.#waiting.values()) proposal.reject(error);
    this.#waiting.clear();
  }
}

function replaced(index: number): TrivetError {
  return new TrivetError(
    "not-leader",
    `The write was not applied: a new leader replaced log entry ${index}. Try again.`,
  );
}

function keyOf(index: number, term: number): string {
  return `${index} ${term}`;
}

const ERROR = convert<TrivetError, { readonly code: string; readonly message: string }>(
  struct({ code: text, message: text }),
  (error) => error,
  ({ code, message }) => new TrivetError(parseErrorCode(code), message),
);

/** The leader's response to a proposal. */
export const APPLIED = struct<Applied>({
  position: POSITION,
  result: SENT_RESULTS,
  refusals: optional(list(nullable(ERROR))),
});
