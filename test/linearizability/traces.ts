import type { History, Model, Trace } from "./history.ts";

/** The traces of one operation, by number. For an unanswered operation, `saw` is what it needs in order to have an effect. */
interface Tracks {
  readonly isOpen: boolean;
  readonly leaves: readonly number[];
  readonly saw: readonly number[];
  readonly missed: readonly number[];
}

const NOTHING: Tracks = { isOpen: true, leaves: [], saw: [], missed: [] };

/**
 * Tracks what the remaining operations can observe of a state, and which of the open (unanswered) ones are useful. A trace may be:
 *
 *   sought    an answered operation saw it, so the order must produce it; or a useful open operation needs it
 *   shunned   an answered operation missed it (a failed compare-and-set), so the order may have to remove it
 *
 * Nothing else in a state is of interest. An open operation is useful only if it writes a sought trace or removes a shunned one. If it does
 * neither, the order is just as good without it, and without the open operations that only it enables.
 */
export class Traces<Input, Output> {
  readonly #tracks: readonly Tracks[];
  readonly #isOpenDone: (nth: number) => boolean;
  readonly #numbers = new Map<string, Map<string, number>>();
  /** The place of each trace. */
  readonly #places: string[] = [];
  /** By trace: the open operations that need it. */
  readonly #needing: number[][] = [];
  /** By trace, among the remaining operations: how many answered ones saw it, how many missed it, and how many of any kind write it. */
  readonly #seen: number[] = [];
  readonly #missed: number[] = [];
  readonly #sources: number[] = [];
  /** By place: how often a trace there was missed. */
  readonly #missedAt = new Map<string, number>();

  constructor(
    model: Pick<Model<never, Input, Output>, "leaves" | "saw" | "missed">,
    operations: History<Input, Output>,
    isOpenDone: (nth: number) => boolean,
  ) {
    this.#isOpenDone = isOpenDone;
    const numbersOf = (traces: readonly Trace[]) => traces.map((trace) => this.#assignNumber(trace));
    this.#tracks = operations.map(({ input, answer }) => ({
      isOpen: answer === null,
      leaves: numbersOf(model.leaves(input, answer?.output)),
      saw: numbersOf(model.saw(input, answer?.output)),
      missed: answer === null ? [] : numbersOf(model.missed(input, answer.output)),
    }));
    for (const [nth, { isOpen, saw }] of this.#tracks.entries()) {
      if (isOpen) for (const trace of saw) this.#needing[trace]?.push(nth);
      this.comes(nth);
    }
  }

  /** Records that the operation has been placed in the order. */
  stands(nth: number): void {
    this.#count(nth, -1);
  }

  /** Records that the operation has not been placed yet, or was taken out again. */
  comes(nth: number): void {
    this.#count(nth, 1);
  }

  isOfInterest({ place, value }: Trace): boolean {
    const trace = this.#numbers.get(place)?.get(value);
    return trace !== undefined && this.#isOfInterest(trace);
  }

  /** Whether this open operation is useful in a state with these values. */
  isOfUse(nth: number, valueAt: (place: string) => string): boolean {
    return (
      this.#tracksOf(nth).leaves.some((trace) => this.#isSought(trace)) ||
      this.replacedBy(nth, valueAt).some((trace) => (this.#missed[trace] ?? 0) > 0)
    );
  }

  /** The traces that the operation removes from a state with these values. */
  replacedBy(nth: number, valueAt: (place: string) => string): readonly number[] {
    const { leaves } = this.#tracksOf(nth);
    return leaves.flatMap((left) => {
      const place = this.#places[left] ?? "";
      const there = this.#numbers.get(place)?.get(valueAt(place));
      return there === undefined || leaves.includes(there) ? [] : there;
    });
  }

  /** Whether a remaining answered operation saw one of these traces, and no operation can restore it. */
  isMissing(traces: readonly number[]): boolean {
    return traces.some((trace) => (this.#seen[trace] ?? 0) > 0 && this.#sources[trace] === 0);
  }

  /**
   * Open operations of the same sort are interchangeable, as far as the remaining operations can tell. Returns null if the operation can
   * never be useful again.
   */
  sortOf(nth: number): string | null {
    const { leaves, saw } = this.#tracksOf(nth);
    if (!this.#canBeOfUse(nth, null)) return null;
    const left = leaves.map((trace) => {
      // A place is written as JSON, so that it cannot be mistaken for the number of a trace.
      return this.#isOfInterest(trace) ? trace : JSON.stringify(this.#places[trace]);
    });
    return `${saw.join()}>${left.join()}`;
  }

  #isOfInterest(trace: number): boolean {
    return (this.#missed[trace] ?? 0) > 0 || this.#isSought(trace);
  }

  #isSought(trace: number, asked: readonly number[] = []): boolean {
    if ((this.#seen[trace] ?? 0) > 0) return true;
    const needing = this.#needing[trace] ?? [];
    if (needing.length === 0 || asked.includes(trace)) return false;
    const alsoAsked = [...asked, trace];
    return needing.some((open) => !this.#isOpenDone(open) && this.#canBeOfUse(open, trace, alsoAsked));
  }

  /** Whether the operation can be useful in any state, other than by removing the trace `besides`. */
  #canBeOfUse(open: number, besides: number | null, asked?: readonly number[]): boolean {
    const { leaves, saw } = this.#tracksOf(open);
    return leaves.some((left) => {
      if (this.#isSought(left, asked)) return true;
      const place = this.#places[left] ?? "";
      const replaced = saw.find((trace) => this.#places[trace] === place);
      if (replaced === undefined) return (this.#missedAt.get(place) ?? 0) > 0;
      return replaced !== besides && (this.#missed[replaced] ?? 0) > 0;
    });
  }

  #count(nth: number, by: 1 | -1): void {
    const { isOpen, leaves, saw, missed } = this.#tracksOf(nth);
    for (const trace of leaves) add(this.#sources, trace, by);
    if (isOpen) return;
    for (const trace of saw) add(this.#seen, trace, by);
    for (const trace of missed) {
      add(this.#missed, trace, by);
      const place = this.#places[trace] ?? "";
      this.#missedAt.set(place, (this.#missedAt.get(place) ?? 0) + by);
    }
  }

  #assignNumber({ place, value }: Trace): number {
    const ofPlace = this.#numbers.get(place) ?? new Map<string, number>();
    this.#numbers.set(place, ofPlace);
    const known = ofPlace.get(value);
    if (known !== undefined) return known;
    const trace = this.#places.length;
    ofPlace.set(value, trace);
    this.#places.push(place);
    this.#needing.push([]);
    this.#seen.push(0);
    this.#missed.push(0);
    this.#sources.push(0);
    return trace;
  }

  #tracksOf(nth: number): Tracks {
    return this.#tracks[nth] ?? NOTHING;
  }
}

function add(counts: number[], at: number, by: number): void {
  counts[at] = (counts[at] ?? 0) + by;
}
