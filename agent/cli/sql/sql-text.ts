/** Just enough of SQLite's syntax to find where a statement ends. */

/**
 * Maps the opening delimiter of a string, quoted name or comment to its closing delimiter. Semicolons between them are ignored. A
 * doubled quote needs no special case, because it closes one string and opens the next.
 */
const CLOSINGS: ReadonlyMap<string, string> = new Map([
  ["'", "'"],
  ['"', '"'],
  ["`", "`"],
  ["[", "]"],
  ["--", "\n"],
  ["/*", "*/"],
]);

interface Token {
  /** An upper-cased word, a punctuation character, or the opening quote of a string. */
  readonly text: string;
  /** The offset just after `text`. */
  readonly end: number;
}

/**
 * Splits streamed text into statements. Each chunk is scanned only once, however long a statement is.
 * As in sqlite3_complete(), a CREATE TRIGGER statement ends only at `; END ;`.
 */
export class StatementSplitter {
  /** The text of the incomplete statement. */
  #text = "";
  #tokens: string[] = [];
  readonly #open = { closing: "" };

  /** The text after the last complete statement. */
  get rest(): string {
    return this.#text;
  }

  /** Adds a chunk of text and returns the completed statements, without semicolons. Every chunk but the last must end with a newline. */
  take(lines: string): readonly string[] {
    const statements: string[] = [];
    let start = 0;
    for (const { text, end } of tokenize(lines, this.#open)) {
      if (text !== ";" || (isTrigger(this.#tokens) && !isTriggerEnd(this.#tokens))) {
        this.#tokens.push(text);
        continue;
      }
      if (this.#tokens.length > 0) statements.push((this.#text + lines.slice(start, end - 1)).trim());
      this.#text = "";
      this.#tokens = [];
      start = end;
    }
    this.#text += lines.slice(start);
    return statements;
  }
}

/** Returns the complete statements in `text` and the remaining text. */
export function splitStatements(text: string): {
  readonly statements: readonly string[];
  readonly rest: string;
} {
  const splitter = new StatementSplitter();
  return { statements: splitter.take(text), rest: splitter.rest };
}

/** Whether `text` contains only whitespace and comments. */
export function isBlankSql(text: string): boolean {
  return tokenize(text, { closing: "" }).next().done === true;
}

function isTrigger(tokens: readonly string[]): boolean {
  const create = tokens.slice(0, 2).indexOf("CREATE");
  if (create < 0) return false;
  const object = tokens[create + 1] ?? "";
  return object === "TRIGGER" || (/^TEMP(?:ORARY)?$/.test(object) && tokens[create + 2] === "TRIGGER");
}

function isTriggerEnd(tokens: readonly string[]): boolean {
  return tokens.at(-1) === "END" && tokens.at(-2) === ";";
}

/** Yields the tokens in `lines`. If `lines` ends inside a string or comment, `open.closing` keeps its delimiter for the next call. */
function* tokenize(lines: string, open: { closing: string }): Generator<Token, void> {
  const pattern = /--|\/\*|[\p{L}_][\p{L}\p{N}_$]*|\S/gu;
  for (;;) {
    if (open.closing !== "") {
      const found = lines.indexOf(open.closing, pattern.lastIndex);
      if (found < 0) return;
      pattern.lastIndex = found + open.closing.length;
    }
    const [text] = pattern.exec(lines) ?? [];
    open.closing = CLOSINGS.get(text ?? "") ?? "";
    if (text === undefined) return;
    if (text !== "--" && text !== "/*") yield { text: text.toUpperCase(), end: pattern.lastIndex };
  }
}
