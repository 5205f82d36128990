import * as v from "valibot";
import { integer, object, type Parsed } from "../../core/config/schema.ts";
import { grep, tooSlow } from "./grep.ts";

export const TAIL_DEFAULT = 1_000;
export const TAIL_MAX = 10_000;
export const PATTERN_LENGTH_MAX = 500;
/** containerd splits longer lines, so only a message in the journal can exceed this. */
const LINE_LENGTH_MAX = 16 * 1024;
/** A result is held in memory, and may cross a metered link. */
const RESULT_LENGTH_MAX = 1_000_000;

/** Asks for the last `tail` lines that match `grep`, of those after `afterMs` and up to `untilMs`. Both are Unix times. */
export const LOG_QUERY = object({
  afterMs: integer(0),
  untilMs: integer(0),
  /** See `grep`. Empty for all lines. */
  grep: v.pipe(v.string(), v.maxLength(PATTERN_LENGTH_MAX)),
  tail: integer(1, TAIL_MAX),
});
export type LogQuery = Parsed<typeof LOG_QUERY>;

export interface LogLine {
  /** The Unix time by the clock of the box that wrote the line. */
  readonly atMs: number;
  /** `POD/CONTAINER`, `event/KIND/NAME` for a warning from Kubernetes, or the level of an agent's line. */
  readonly source: string;
  readonly text: string;
}

export const EVENT_SOURCE = "event/";

export interface FoundLines<Line = LogLine> {
  /** Oldest first. */
  readonly lines: readonly Line[];
  /** True if earlier lines match too. */
  readonly isCut: boolean;
}

/** Collects the newest lines that a query asks for. Its memory is bounded however many lines it is given. */
export class LogSearch<Line extends LogLine = LogLine> {
  readonly #query: LogQuery;
  /** Newest first. */
  #lines: Line[] = [];
  #isCut = false;

  constructor(query: LogQuery) {
    this.#query = query;
  }

  /** No line up to this time can change the result any more, so a reader that goes backwards may stop there. */
  get floorMs(): number {
    return (this.#isCut && this.#lines.at(-1)?.atMs) || this.#query.afterMs;
  }

  get result(): FoundLines<Line> {
    return { lines: this.#lines.toReversed(), isCut: this.#isCut };
  }

  /** Takes a batch of lines, oldest first. Add older batches later, so that lines of the same millisecond keep their order. Rejects as `grep` does. */
  async add(batch: readonly Line[], signal: AbortSignal): Promise<void> {
    if (signal.aborted) throw tooSlow();
    const { untilMs, grep: pattern } = this.#query;
    const floorMs = this.floorMs;
    const timely = batch.filter(({ atMs }) => atMs > floorMs && atMs <= untilMs);
    this.keep(pattern === "" || timely.length === 0 ? timely : await grep(pattern, timely, signal));
  }

  /** Like `add`, for lines that are known to match. */
  keep(matching: readonly Line[]): void {
    const all = [...this.#lines, ...matching.map(shorten).reverse()].sort(
      (one, other) => other.atMs - one.atMs,
    );
    let length = 0;
    this.#lines = all.slice(0, this.#query.tail).filter(({ source, text }) => {
      length += source.length + text.length;
      return length <= RESULT_LENGTH_MAX;
    });
    this.#isCut ||= this.#lines.length < all.length;
  }
}

/** Merges the results of several boxes or sites by time, and keeps the last `tail` lines. */
export function mergeLines<Line extends LogLine>(
  results: readonly FoundLines<Line>[],
  tail: number,
): FoundLines<Line> {
  // Before the first line of a result that was cut, the merged lines would have a gap that nobody could see.
  const startMs = results.reduce((ms, { lines, isCut }) => Math.max(ms, (isCut && lines[0]?.atMs) || 0), 0);
  const search = new LogSearch<Line>({ afterMs: 0, untilMs: Infinity, grep: "", tail });
  for (const { lines } of results) search.keep(lines.filter(({ atMs }) => atMs >= startMs));
  const { lines, isCut } = search.result;
  return { lines, isCut: isCut || results.some((each) => each.isCut) };
}

/** Copies the text, because a slice would keep its whole batch in memory. */
function shorten<Line extends LogLine>(line: Line): Line {
  const { text } = line;
  const short = text.length > LINE_LENGTH_MAX ? `${text.slice(0, LINE_LENGTH_MAX - 1)}…` : text;
  return { ...line, text: Buffer.from(short).toString() };
}
