import { TrivetError } from "../trivet-error.ts";

/**
 * Parses JSON (RFC 8259) like `JSON.parse`, except that a signed 64-bit integer becomes a BigInt if a double would lose precision. The
 * slower `JsonParser` runs only if the text may contain such an integer or a `JsonReal`, or to locate a syntax error. `JSON.parse` cannot
 * be used to locate errors, because V8's messages vary between versions.
 *
 * An escaped lone surrogate, such as the `\ud83d` of a truncated emoji, becomes U+FFFD because UTF-8 cannot represent it.
 *
 * With `keepsReals`, a number such as `5.0` becomes a `JsonReal`. Throws `malformed-json` with the position of the error.
 */
export function parseJson(json: string, keepsReals = false): unknown {
  const text = SURROGATE.test(json) ? json.replace(ESCAPES, replaceLoneSurrogate) : json;
  if (!/\d{16}/.test(text) && !(keepsReals && INTEGRAL_REAL.test(text))) {
    try {
      return JSON.parse(text);
    } catch {
      // Fall through to `JsonParser`, which reports the position of the error.
    }
  }
  return new JsonParser(text, keepsReals).parse();
}

/** Detects numbers such as `5.0` or `5e0`, which may be integers written as reals. False positives are harmless. */
const INTEGRAL_REAL = /[:,[]\s*-?\d+(?:\.0+(?!\d)|(?:\.\d+)?[eE])/;

/** A number written as `5.0` or `5e0`, for callers that must distinguish it from the integer 5. */
export class JsonReal {
  readonly value: number;

  constructor(value: number) {
    this.value = value;
  }
}

const SURROGATE = /\\u[dD][89a-fA-F]/;
/** Matches an escaped surrogate pair, an escaped lone surrogate, or the first two characters of any other escape. */
const ESCAPES =
  /\\(?:u[dD][89abAB][\da-fA-F]{2}\\u[dD][c-fC-F][\da-fA-F]{2}|u[dD][89a-fA-F][\da-fA-F]{2}|.)/gs;
const HALF_LENGTH = 6;

/** Replaces an escaped lone surrogate with an escaped U+FFFD. Both have the same length, so error positions stay correct. */
function replaceLoneSurrogate(found: string): string {
  return found.length === HALF_LENGTH ? "\\ufffd" : found;
}

const DEPTH_MAX = 100;
const INT64_MIN = -(2n ** 63n);
const INT64_MAX = 2n ** 63n - 1n;
/** The length of the longest 64-bit integer, including its sign. */
const INT64_LENGTH_MAX = 20;

class JsonParser {
  readonly #text: string;
  readonly #keepsReals: boolean;
  #at = 0;

  constructor(text: string, keepsReals: boolean) {
    this.#text = text;
    this.#keepsReals = keepsReals;
  }

  parse(): unknown {
    const value = this.#value(0);
    this.#skipSpace();
    if (this.#at < this.#text.length) this.#fail("the end of the input");
    return value;
  }

  #value(depth: number): unknown {
    if (depth > DEPTH_MAX) this.#fail(`at most ${DEPTH_MAX} levels of nesting`);
    this.#skipSpace();
    switch (this.#text[this.#at]) {
      case "{":
        return this.#object(depth);
      case "[":
        return this.#array(depth);
      case '"':
        return this.#string();
      case "t":
        return this.#word("true", true);
      case "f":
        return this.#word("false", false);
      case "n":
        return this.#word("null", null);
      default:
        return this.#number();
    }
  }

  #object(depth: number): unknown {
    const entries: [string, unknown][] = [];
    this.#at++;
    if (this.#accept("}")) return {};
    do {
      this.#skipSpace();
      if (this.#text[this.#at] !== '"') this.#fail("a key in double quotes");
      const key = this.#string();
      if (!this.#accept(":")) this.#fail('":"');
      entries.push([key, this.#value(depth + 1)]);
    } while (this.#accept(","));
    if (!this.#accept("}")) this.#fail('"," or "}"');
    // Defines own properties, `__proto__` included, as `JSON.parse` does.
    return Object.fromEntries(entries);
  }

  #array(depth: number): unknown {
    const items: unknown[] = [];
    this.#at++;
    if (this.#accept("]")) return items;
    do items.push(this.#value(depth + 1));
    while (this.#accept(","));
    if (!this.#accept("]")) this.#fail('"," or "]"');
    return items;
  }

  #string(): string {
    const start = this.#at;
    let end = start + 1;
    while (end < this.#text.length && this.#text[end] !== '"') {
      if (this.#text.charCodeAt(end) < 0x20) {
        this.#at = end;
        this.#fail("an escaped control character");
      }
      end += this.#text[end] === "\\" ? 2 : 1;
    }
    if (end >= this.#text.length) {
      this.#at = this.#text.length;
      this.#fail("a closing quote");
    }
    const literal = this.#text.slice(start, end + 1);
    try {
      const value: string = JSON.parse(literal);
      this.#at = end + 1;
      return value;
    } catch {
      return this.#fail("a string with valid escapes");
    }
  }

  #number(): number | bigint | JsonReal {
    const pattern = /-?(?:0|[1-9]\d*)(\.\d+)?([eE][+-]?\d+)?/y;
    pattern.lastIndex = this.#at;
    const match = pattern.exec(this.#text);
    if (match === null) return this.#fail("a value");
    this.#at = pattern.lastIndex;
    const [literal, fraction, exponent] = match;
    const value = Number(literal);
    const isReal = fraction !== undefined || exponent !== undefined;
    if (this.#keepsReals && isReal && Number.isSafeInteger(value)) return new JsonReal(value);
    if (isReal || Number.isSafeInteger(value) || literal.length > INT64_LENGTH_MAX) return value;
    const integer = BigInt(literal);
    return integer >= INT64_MIN && integer <= INT64_MAX ? integer : value;
  }

  #word<T>(word: string, value: T): T {
    if (!this.#text.startsWith(word, this.#at)) this.#fail("a value");
    this.#at += word.length;
    return value;
  }

  #accept(character: string): boolean {
    this.#skipSpace();
    if (this.#text[this.#at] !== character) return false;
    this.#at++;
    return true;
  }

  #skipSpace(): void {
    const space = /[ \t\n\r]*/y;
    space.lastIndex = this.#at;
    space.exec(this.#text);
    this.#at = space.lastIndex;
  }

  #fail(expected: string): never {
    const before = this.#text.slice(0, this.#at);
    const line = before.split("\n").length;
    const column = this.#at - before.lastIndexOf("\n");
    const found =
      this.#at < this.#text.length ? JSON.stringify(this.#text[this.#at]) : "the end of the input";
    throw new TrivetError(
      "malformed-json",
      `Invalid JSON at line ${line}, column ${column}: expected ${expected}, found ${found}.`,
    );
  }
}
