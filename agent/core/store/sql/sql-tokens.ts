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
const TAG_WORD = 0x80;
const TAG_NAME = 0x81;
const TAG_STRING = 0x82;
const TAG_LITERAL = 0x83;
const TAG_PARAMETER = 0x84;
const TAG_ILLEGAL = 0x85;
const TAG_KEYWORD = 0x90;

/** Parallel arrays with one element per token. A text can have over 100,000 tokens, and one object each would be 20 times slower. */
interface TokenColumns {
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

  /** Returns the token in upper case if it is in `KEYWORDS`, and "" otherwise. */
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

  /** Returns the offset in the source text at which the token begins. The index must be in the range. */
  offset(at: number): number {
    return this.#columns.starts[this.#first + at] ?? 0;
  }

  slice(from: number, to = this.length): SqlTokens {
    return new SqlTokens(this.#sql, this.#columns, this.#first + from, Math.max(0, to - from));
  }

  findIndex(matches: (at: number) => boolean): number {
    for (let at = 0; at < this.length; at++) if (matches(at)) return at;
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
  const bucket = findBucket(word, 0, word.length);
  SIMILAR[bucket] = [...(SIMILAR[bucket] ?? []), nth];
}

/** Returns the index in `KEYWORDS` of the word from `start` to `end`, ignoring case, or -1. Allocates no substring. */
function findKeyword(sql: string, start: number, end: number): number {
  const similar = SIMILAR[findBucket(sql, start, end)];
  if (similar === undefined) return -1;
  return similar.find((nth) => isSame(KEYWORDS[nth] ?? "", sql, start)) ?? -1;
}

function findBucket(text: string, start: number, end: number): number {
  return (end - start) * LETTERS + (text.charCodeAt(start) % LETTERS);
}

/** Compares a word with `keyword`, ignoring ASCII case like SQLite. Clearing the case bit is safe: no non-letter becomes a letter. */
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
  // Imports and dumps quote millions of texts, and `replaceAll` is slow even if it finds nothing.
  return `'${text.includes("'") ? text.replaceAll("'", "''") : text}'`;
}

/**
 * Returns the first `countMax` tokens of `sql`, skipping white space and comments. Follows SQLite's tokenize.c as far as the checks need.
 * The tokenizer is hand-written and allocates nothing per token, because it runs on the main thread over megabytes of text.
 */
export function tokenizeSql(sql: string, countMax = Infinity): SqlTokens {
  // Allocate for the worst case. Unused pages take no physical memory.
  const capacity = Math.min(sql.length, countMax);
  const room = capacity > POOL_TOKENS / 2 ? newRoom(capacity) : poolFor(capacity);
  const first = room.used;
  for (let at = skipBlank(sql, 0); at < sql.length && room.used - first < countMax; room.used++)
    at = skipBlank(sql, putToken(room, room.used, sql, at));
  // With views, an index that is out of range cannot reach the tokens of another text.
  const columns: TokenColumns = {
    tags: room.tags.subarray(first, room.used),
    starts: room.starts.subarray(first, room.used),
    ends: room.ends.subarray(first, room.used),
  };
  return new SqlTokens(sql, columns, 0, room.used - first);
}

/** Tokens are only ever appended, so those of earlier texts stay valid. */
interface Room extends TokenColumns {
  used: number;
}

/** Short texts share their arrays, because allocating those would take longer than finding the tokens. */
const POOL_TOKENS = 1024;
let pool = newRoom(0);

function poolFor(capacity: number): Room {
  if (pool.used + capacity > pool.tags.length) pool = newRoom(POOL_TOKENS);
  return pool;
}

function newRoom(capacity: number): Room {
  return {
    tags: new Uint8Array(capacity),
    starts: new Uint32Array(capacity),
    ends: new Uint32Array(capacity),
    used: 0,
  };
}

/** Punctuation. */
const CLASS_OTHER = 0;
const CLASS_BLANK = 1;
const CLASS_WORD_START = 2;
const CLASS_DIGIT = 3;
const CLASS_QUOTE = 4;
/** Starts a named parameter: : @ # $ */
const CLASS_NAMED = 5;
/** Starts a numbered or anonymous parameter: ? */
const CLASS_NUMBERED = 6;
/** Punctuation that may begin a comment: - / */
const CLASS_COMMENT = 7;

const CLASSES = new Uint8Array(128);
for (const blank of " \t\n\f\r") CLASSES[blank.charCodeAt(0)] = CLASS_BLANK;
for (const letter of "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ_") {
  CLASSES[letter.charCodeAt(0)] = CLASS_WORD_START;
}
for (const digit of "0123456789") CLASSES[digit.charCodeAt(0)] = CLASS_DIGIT;
for (const quote of "'\"`[") CLASSES[quote.charCodeAt(0)] = CLASS_QUOTE;
for (const prefix of ":@#$") CLASSES[prefix.charCodeAt(0)] = CLASS_NAMED;
CLASSES["?".charCodeAt(0)] = CLASS_NUMBERED;
for (const beginning of "-/") CLASSES[beginning.charCodeAt(0)] = CLASS_COMMENT;
const APOSTROPHE = "'".charCodeAt(0);
const DOLLAR = "$".charCodeAt(0);
/** SQLite treats a byte order mark outside a word as white space. Every other non-ASCII character is a letter. */
const BYTE_ORDER_MARK = 0xfeff;

function classAt(sql: string, at: number): number {
  const code = sql.charCodeAt(at);
  if (code < 128) return CLASSES[code] ?? 0;
  return code === BYTE_ORDER_MARK ? CLASS_BLANK : CLASS_WORD_START;
}

function skipBlank(sql: string, start: number): number {
  let at = start;
  while (at < sql.length) {
    const kind = classAt(sql, at);
    if (kind === CLASS_BLANK) at += 1;
    else if (kind !== CLASS_COMMENT) break;
    else if (sql.startsWith("--", at)) at = endAfter(sql, "\n", at + 2);
    else if (sql.startsWith("/*", at)) at = endAfter(sql, "*/", at + 2);
    else break;
  }
  return at;
}

/** Returns the offset after a comment's `terminator`. An unterminated comment extends to the end of the text. */
function endAfter(sql: string, terminator: string, from: number): number {
  const found = sql.indexOf(terminator, from);
  return found < 0 ? sql.length : found + terminator.length;
}

/** Returned instead of an offset if the closing quote is missing. */
const UNCLOSED = -1;

/** Scans the token at offset `start`, stores it as token number `nth`, and returns the offset where it ends. */
function putToken({ tags, starts, ends }: TokenColumns, nth: number, sql: string, start: number): number {
  const kind = classAt(sql, start);
  const isWord = kind === CLASS_WORD_START && !isBlob(sql, start);
  const found = isWord ? findWordEnd(sql, start + 1) : findEnd(kind, sql, start);
  const end = found === UNCLOSED ? sql.length : found;
  starts[nth] = start;
  ends[nth] = end;
  if (isWord) tags[nth] = tagWord(sql, start, end);
  else tags[nth] = found === UNCLOSED ? TAG_ILLEGAL : tagOther(kind, sql.charCodeAt(start));
  return end;
}

function tagWord(sql: string, start: number, end: number): number {
  const keyword = findKeyword(sql, start, end);
  return keyword < 0 ? TAG_WORD : TAG_KEYWORD + keyword;
}

function tagOther(kind: number, first: number): number {
  if (kind === CLASS_OTHER || kind === CLASS_COMMENT) return first;
  if (kind === CLASS_QUOTE) return first === APOSTROPHE ? TAG_STRING : TAG_NAME;
  return kind === CLASS_NAMED || kind === CLASS_NUMBERED ? TAG_PARAMETER : TAG_LITERAL;
}

function findEnd(kind: number, sql: string, start: number): number {
  switch (kind) {
    case CLASS_WORD_START:
      return findClose(sql, "'", start + 2);
    case CLASS_QUOTE:
      return findQuoteEnd(sql, start);
    case CLASS_DIGIT:
    case CLASS_NAMED:
      return findWordEnd(sql, start + 1);
    case CLASS_NUMBERED:
      return findDigitsEnd(sql, start + 1);
    default:
      return start + 1;
  }
}

/** True if a blob literal, x'...', begins at `start`. */
function isBlob(sql: string, start: number): boolean {
  return sql.charCodeAt(start + 1) === APOSTROPHE && (sql[start] === "x" || sql[start] === "X");
}

/** Returns the offset after the run of letters, digits, _ and $ that begins at `start`. */
function findWordEnd(sql: string, start: number): number {
  let end = start;
  for (; end < sql.length; end++) {
    const code = sql.charCodeAt(end);
    if (code >= 128 || code === DOLLAR) continue;
    const kind = CLASSES[code];
    if (kind !== CLASS_WORD_START && kind !== CLASS_DIGIT) break;
  }
  return end;
}

/** Returns the offset after a run of digits. A numbered parameter ends with its last digit, so `?1in` is two tokens. */
function findDigitsEnd(sql: string, start: number): number {
  let end = start;
  while (classAt(sql, end) === CLASS_DIGIT) end += 1;
  return end;
}

/** Returns the offset after the closing quote. A doubled quote is an escape and does not close the token, except in []. */
function findQuoteEnd(sql: string, start: number): number {
  const quote = sql.charAt(start);
  if (quote === "[") return findClose(sql, "]", start + 1);
  let end = findClose(sql, quote, start + 1);
  while (end !== UNCLOSED && sql[end] === quote) end = findClose(sql, quote, end + 1);
  return end;
}

/** Returns the offset after the next `closing`. */
function findClose(sql: string, closing: string, from: number): number {
  const found = sql.indexOf(closing, from);
  return found < 0 ? UNCLOSED : found + 1;
}

/** Folds only ASCII letters, as SQLite does: Ü and ü are different names. */
export function asciiLowerCase(name: string): string {
  return name.replace(/[A-Z]+/g, (capitals) => capitals.toLowerCase());
}
