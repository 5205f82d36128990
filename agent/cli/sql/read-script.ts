import { notUtf8 } from "../../core/datastore/split-script.ts";
import { TOKENS_MAX, VALUE_BYTES_MAX } from "../../core/store/data/limits.ts";
import { findStatements } from "../../core/store/sql/sql-shape.ts";
import { tokenizeSql } from "../../core/store/sql/sql-tokens.ts";
import { TrivetError } from "../../platform/trivet-error.ts";

export interface ScriptStatement {
  readonly sql: string;
  /** The line on which it begins. */
  readonly line: number;
}

/** Leaves room for the largest BLOB in hexadecimal. */
const STATEMENT_LENGTH_MAX = 3 * VALUE_BYTES_MAX;
/** An unfinished statement of this length is scanned again only once it has doubled, which keeps the time linear. */
const LONG_LENGTH = 64 * 1024;

/** The tokenizer reserves memory for the most tokens that it may find, which for a long text would be nine times its size. */
const TOKENS_AT_ONCE = 2 * TOKENS_MAX;

/** Splits a text that arrives in pieces into statements. */
export class ScriptSplitter {
  /** The text after the last complete statement, and the line on which that text begins. */
  #rest = "";
  #line = 1;
  #scannedLength = 0;

  /** True if a statement has begun, and has not ended. */
  get isWithinStatement(): boolean {
    return tokenizeSql(this.#rest, 1).length > 0;
  }

  get rest(): string {
    return this.#rest;
  }

  /** Returns the statements that `text` completes. Throws `too-large`. */
  add(text: string): readonly ScriptStatement[] {
    this.#rest += text;
    const isDue = this.#scannedLength < LONG_LENGTH || this.#rest.length >= 2 * this.#scannedLength;
    if (!isDue && this.#rest.length <= STATEMENT_LENGTH_MAX) return [];
    const statements = this.#take({ isEnd: false });
    if (this.#rest.length <= STATEMENT_LENGTH_MAX) return statements;
    throw this.#tooLarge(`${STATEMENT_LENGTH_MAX / 2 ** 20} MiB`);
  }

  /** Returns the remaining statements. The last one needs no semicolon. */
  end(): readonly ScriptStatement[] {
    return this.#take({ isEnd: true });
  }

  #take({ isEnd }: { readonly isEnd: boolean }): readonly ScriptStatement[] {
    const text = this.#rest;
    const statements: ScriptStatement[] = [];
    let done = 0;
    const advance = (offset: number): void => {
      this.#line += countLines(text.slice(done, offset));
      done = offset;
    };
    const all = tokenizeSql(text, TOKENS_AT_ONCE);
    const isCut = all.length === TOKENS_AT_ONCE;
    for (const { tokens, endOffset } of findStatements(all)) {
      advance(tokens.offset(0));
      if (endOffset === null && (isCut || !isEnd)) break;
      statements.push({ sql: tokens.written(tokens.length), line: this.#line });
      advance(endOffset ?? text.length);
    }
    this.#rest = text.slice(done);
    this.#scannedLength = this.#rest.length;
    if (!isCut) return statements;
    if (done === 0) throw this.#tooLarge(`${TOKENS_MAX} SQL tokens`);
    return [...statements, ...this.#take({ isEnd })];
  }

  #tooLarge(limit: string): TrivetError {
    return new TrivetError(
      "too-large",
      `The statement near line ${this.#line} exceeds the limit of ${limit}.`,
    );
  }
}

/** Yields the statements of a script in UTF-8, as its bytes arrive. Rejects with `not-loadable` or `too-large`. */
export async function* readScript(
  input: AsyncIterable<Uint8Array> | Iterable<Uint8Array>,
): AsyncGenerator<readonly ScriptStatement[], void> {
  const splitter = new ScriptSplitter();
  const decoder = new TextDecoder("utf-8", { fatal: true });
  const decode = (bytes?: Uint8Array): string => {
    try {
      return decoder.decode(bytes, { stream: bytes !== undefined });
    } catch (cause) {
      throw notUtf8(cause);
    }
  };
  for await (const bytes of input) yield splitter.add(decode(bytes));
  yield [...splitter.add(decode()), ...splitter.end()];
}

function countLines(text: string): number {
  let lines = 0;
  for (let at = text.indexOf("\n"); at >= 0; at = text.indexOf("\n", at + 1)) lines += 1;
  return lines;
}
