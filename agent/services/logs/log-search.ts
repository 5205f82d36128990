import { createContext, Script } from "node:vm";
import * as v from "valibot";
import { integer, object, type Parsed } from "../../core/config/schema.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";

export const [TAIL_DEFAULT, TAIL_MAX] = [1_000, 10_000];
const PATTERN_LENGTH_MAX = 500;
const LINE_LENGTH_MAX = 4_000;
/** A result is held in memory, and may cross a metered link. */
const RESULT_LENGTH_MAX = 1_000_000;
/** A regular expression can take for ever. This is far more than a sound one needs for a batch, and far less than an election timeout. */
const MATCH_MS = 250;

/** Asks for the last `tail` lines that match `grep`, of those after `afterMs` and up to `untilMs`. Both are Unix times. */
export const LOG_QUERY = object({
  afterMs: integer(0),
  untilMs: integer(0),
  /** A regular expression. As with journalctl, it ignores case unless it has a capital letter. */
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

/** Throws `bad-parameter` if `grep` is not a regular expression. */
export function compilePattern(grep: string): RegExp {
  try {
    if (grep.length > PATTERN_LENGTH_MAX) throw new Error(`it exceeds ${PATTERN_LENGTH_MAX} characters`);
    return new RegExp(grep, /[A-Z]/.test(grep.replace(/\\./g, "")) ? "" : "i");
  } catch (error) {
    throw new TrivetError("bad-parameter", `Cannot use the pattern for grep: ${messageOf(error)}.`);
  }
}

/** Collects the newest lines that a query asks for. Its memory is bounded however many lines it is given. */
export class LogSearch<Line extends LogLine = LogLine> {
  readonly #query: LogQuery;
  readonly #pattern: RegExp | null;
  /** Newest first. */
  #lines: Line[] = [];
  #isCut = false;

  /** Throws as `compilePattern` does. */
  constructor(query: LogQuery) {
    this.#query = query;
    this.#pattern = query.grep === "" ? null : compilePattern(query.grep);
  }

  /** No line up to this time can change the result any more, so a reader that goes backwards may stop there. */
  get floorMs(): number {
    return (this.#isCut && this.#lines.at(-1)?.atMs) || this.#query.afterMs;
  }

  get result(): FoundLines<Line> {
    return { lines: this.#lines.toReversed(), isCut: this.#isCut };
  }

  /** Takes a batch of lines, oldest first. Add older batches later, so that lines of the same millisecond keep their order. Throws `bad-parameter`. */
  add(batch: readonly Line[]): void {
    const [{ untilMs, tail }, floorMs, pattern] = [this.#query, this.floorMs, this.#pattern];
    const timely = batch.filter(({ atMs }) => atMs > floorMs && atMs <= untilMs);
    const matching = pattern ? inTime(() => timely.filter(({ text }) => pattern.test(text))) : timely;
    if (matching.length === 0) return;
    const all = [...this.#lines, ...matching.map(shorten).reverse()].sort(
      (one, other) => other.atMs - one.atMs,
    );
    let length = 0;
    this.#lines = all.slice(0, tail).filter(({ source, text }) => {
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
  const search = new LogSearch<Line>({ afterMs: startMs - 1, untilMs: Infinity, grep: "", tail });
  for (const { lines } of results) search.add(lines);
  const { lines, isCut } = search.result;
  return { lines, isCut: isCut || results.some((each) => each.isCut) };
}

/** Copies the text, because a slice would keep its whole batch in memory. */
function shorten<Line extends LogLine>(line: Line): Line {
  const { text } = line;
  const short = text.length > LINE_LENGTH_MAX ? `${text.slice(0, LINE_LENGTH_MAX - 1)}…` : text;
  return { ...line, text: Buffer.from(short).toString() };
}

/** Only `node:vm` can interrupt a regular expression. */
const SANDBOX = { script: new Script("work()"), context: createContext({}) };

function inTime<T>(work: () => T): T {
  try {
    return SANDBOX.script.runInContext(Object.assign(SANDBOX.context, { work }), { timeout: MATCH_MS });
  } catch (error) {
    // That error comes from the other context, so it is no instance of our `Error`.
    if (Object(error).code !== "ERR_SCRIPT_EXECUTION_TIMEOUT") throw error;
    throw new TrivetError("bad-parameter", "The pattern for grep takes too long. Use a simpler one.");
  }
}
