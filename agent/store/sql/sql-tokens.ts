type SqlTokenKind =
  /** Unquoted identifier or keyword. */
  | "word"
  /** Identifier in "", [] or ``. */
  | "name"
  /** A string in ''. SQLite treats it as an identifier where only an identifier is valid. */
  | "string"
  /** A number or a blob. */
  | "literal"
  /** A parameter, including its prefix: ? : @ # $ */
  | "parameter"
  /** One character of punctuation. */
  | "operator"
  /** An unclosed quote and the rest of the text. SQLite rejects the statement. */
  | "illegal";

/** A token's tag is one byte: an operator's character code, one of these constants, or `TAG_KEYWORD` plus the keyword's index. */
export const TAG_WORD = 0x80;
export const TAG_NAME = 0x81;
export const TAG_STRING = 0x82;
export const TAG_LITERAL = 0x83;
export const TAG_PARAMETER = 0x84;
export const TAG_ILLEGAL = 0x85;
export const TAG_KEYWORD = 0x90;

/** Parallel arrays with one element per token. Large texts have hundreds of thousands of tokens, and objects would be 20 times slower. */
export interface TokenColumns {
  readonly tags: Uint8Array;
  /** Offsets in the text. A token includes its quotes and its prefix. */
  readonly starts: Uint32Array;
  readonly ends: Uint32Array;
}

/** A contiguous range of the tokens of a text. An index outside the range is allowed and matches no kind of token. */
export class SqlTokens {
  readonly length: number;
  readonly #sql: string;
  readonly #columns: TokenColumns;
  readonly #first: number;

  constructor(sql: string, columns: TokenColumns, first: number, length: number) {
    this.length = length;
    this.#sql = sql;
    this.#columns = columns;
    this.#first = first;
  }

  kind(at: number): SqlTokenKind | null {
    switch (this.#tag(at)) {
      case -1:
        return null;
      case TAG_NAME:
        return "name";
      case TAG_STRING:
        return "string";
      case TAG_LITERAL:
        return "literal";
      case TAG_PARAMETER:
        return "parameter";
      case TAG_ILLEGAL:
        return "illegal";
      default:
        return this.#tag(at) < TAG_WORD ? "operator" : "word";
    }
  }

  /** Returns "" unless the token is in `KEYWORDS`. */
  keyword(at: number): Keyword | "" {
    const tag = this.#tag(at);
    return tag < TAG_KEYWORD ? "" : (KEYWORDS[tag - TAG_KEYWORD] ?? "");
  }

  isOperator(at: number, operator: string): boolean {
    return this.#tag(at) === operator.charCodeAt(0);
  }

  isParameter(at: number): boolean {
    return this.#tag(at) === TAG_PARAMETER;
  }

  /** True if the token can be an identifier in any position. False for strings, which are identifiers only in some positions. */
  isName(at: number): boolean {
    const tag = this.#tag(at);
    return tag === TAG_WORD || tag === TAG_NAME || tag >= TAG_KEYWORD;
  }

  /** Returns the token's text. Names and strings are unquoted and unescaped. */
  text(at: number): string {
    const tag = this.#tag(at);
    if (tag < 0) return "";
    const { starts, ends } = this.#columns;
    const written = this.#sql.slice(starts[this.#first + at], ends[this.#first + at]);
    if (tag !== TAG_NAME && tag !== TAG_STRING) return written;
    const quote = written.charAt(0);
    const inner = written.slice(1, -1);
    return quote !== "[" && inner.includes(quote) ? inner.replaceAll(quote + quote, quote) : inner;
  }

  /** Returns the source text of the first `count` tokens, including the white space and comments between them. */
  written(count: number): string {
    const { starts, ends } = this.#columns;
    return this.#sql.slice(starts[this.#first], ends[this.#first + count - 1]);
  }

  slice(from: number, to = this.length): SqlTokens {
    return new SqlTokens(this.#sql, this.#columns, this.#first + from, Math.max(0, to - from));
  }

  /** Returns -1 if no token matches. */
  findIndex(isSo: (at: number) => boolean): number {
    for (let at = 0; at < this.length; at++) if (isSo(at)) return at;
    return -1;
  }

  #tag(at: number): number {
    return at >= 0 && at < this.length ? (this.#columns.tags[this.#first + at] ?? -1) : -1;
  }
}

/** The SQL keywords that the checks need. All other keywords are treated as plain words. */
const KEYWORDS = [
  "ALTER",
  "ANALYZE",
  "ATTACH",
  "BEGIN",
  "COMMIT",
  "CONFLICT",
  "CREATE",
  "DELETE",
  "DETACH",
  "DROP",
  "END",
  "EXPLAIN",
  "FROM",
  "IF",
  "IN",
  "INSERT",
  "INTO",
  "OR",
  "PLAN",
  "PRAGMA",
  "QUERY",
  "RAISE",
  "REINDEX",
  "RELEASE",
  "REPLACE",
  "ROLLBACK",
  "SAVEPOINT",
  "SELECT",
  "TABLE",
  "TEMP",
  "TEMPORARY",
  "TRIGGER",
  "UPDATE",
  "VACUUM",
  "VALUES",
  "VIEW",
  "WITH",
] as const;
export type Keyword = (typeof KEYWORDS)[number];

/** The bit that distinguishes a lowercase ASCII letter from its capital. */
const SMALL = 0x20;
/** A letter's code modulo this number identifies the letter regardless of case. */
const LETTERS = 32;

/** Indexes into `KEYWORDS`, bucketed by length and first letter. Most words hit an empty bucket and need no comparison. */
const SIMILAR: (readonly number[] | undefined)[] = [];
for (const [nth, word] of KEYWORDS.entries()) {
  const slot = slotOf(word, 0, word.length);
  SIMILAR[slot] = [...(SIMILAR[slot] ?? []), nth];
}

/** Returns the index in `KEYWORDS` of the word from `start` to `end`, ignoring case, or -1. Allocates no substring. */
export function findKeyword(sql: string, start: number, end: number): number {
  const similar = SIMILAR[slotOf(sql, start, end)];
  if (similar === undefined) return -1;
  return similar.find((nth) => isSame(KEYWORDS[nth] ?? "", sql, start)) ?? -1;
}

function slotOf(text: string, start: number, end: number): number {
  return (end - start) * LETTERS + (text.charCodeAt(start) % LETTERS);
}

/** SQLite folds only ASCII letters. Clearing the case bit is safe, because it turns no other word character into a letter. */
function isSame(keyword: string, sql: string, start: number): boolean {
  for (let at = 0; at < keyword.length; at++) {
    if ((sql.charCodeAt(start + at) & ~SMALL) !== keyword.charCodeAt(at)) return false;
  }
  return true;
}

/** Quotes any string as an SQL identifier. */
export function quoteName(name: string): string {
  return `"${name.replaceAll('"', '""')}"`;
}

/** Quotes a string as an SQL literal. The string must not contain NUL. */
export function quoteText(text: string): string {
  return `'${text.replaceAll("'", "''")}'`;
}
