import { DATES, isWrittenIn, NUMBERS } from "./notations.ts";
import type { Cell, Source, ValueType } from "./source.ts";

/** Text that a number would not keep, as in a barcode or a phone number: a leading zero or plus, more digits than a REAL has, or 12E3. */
export const CODE = /^(?:-?0\d+|\+\d.*|\d+E\d+)$/;
/** This is a number beside others that have a fraction. Elsewhere it is more likely a hexadecimal code, since programs write 1e+21. */
export const BARE_EXPONENT = /^\d+e\d+$/;
const LONG_CODE = /^\d{16,}$/;
/** These could be numbers with marks between their thousands, but a column of them has phone or article numbers. */
const GROUPED_CODE = /^\d+(?: |\.\d+\.)[\d .]+$/;
const INTEGER = /^(?:0|-?[1-9]\d{0,14})$/;
/** No more than a month's name or a currency precedes the first digit of a number or a date. */
const MAY_BE_TYPED = /^\D{0,10}\d/;

/** The first match counts. */
const DECLARED: readonly (readonly [RegExp, ValueType])[] = [
  [/INT(?!ERVAL)|^(?:NUM|DEC)\w*\s*\(\s*\d+\s*(?:,\s*0\s*)?\)/i, "INTEGER"],
  [/CHAR|CLOB|TEXT/i, "TEXT"],
  [/BLOB|BINARY|BYTEA/i, "BLOB"],
  [/BOOL/i, "BOOLEAN"],
  [/REAL|FLOA|DOUB/i, "REAL"],
  [/^(?:NUM|DEC|MONEY)/i, "NUMERIC"],
  [/DATE|TIME/i, "DATE"],
];

/** Returns what a column of this declared type accepts. */
export function parseDeclaredType(declared: string): ValueType {
  return DECLARED.find(([pattern]) => pattern.test(declared))?.[1] ?? "TEXT";
}

/** True if SQLite turns a text such as `007` into a number in a column of this declared type, as it does for `UUID` or `JSON`. */
export function hasNumericAffinity(declared: string): boolean {
  return /INT/i.test(declared) || !/^$|^ANY$|CHAR|CLOB|TEXT|BLOB/i.test(declared);
}

export interface TypeGuess {
  /** The type that most values have, so that a slip such as `2.5O` is refused and does not make the column text. */
  readonly type: ValueType;
  /** The type for a column of the primary key, whose values must stay as they are unless all are integers or dates. */
  readonly keyType: ValueType;
}

/** Returns a guess for each of the source's columns. */
export function guessTypes({ columns, rows, conventions }: Source): readonly TypeGuess[] {
  const counts = columns.map(() => new ColumnCounts());
  for (const [, cells] of rows) cells.forEach((cell, nth) => void counts[nth]?.add(cell));
  // Whether 1,200 is whole depends on the decimal mark, which other columns may show.
  const possible = NUMBERS.choices.filter((mark) => counts.every((column) => column.allows(mark)));
  const shown = possible.length > 0 ? possible : NUMBERS.choices;
  return counts.map((column) => column.guess(conventions.decimal ? [conventions.decimal] : shown));
}

/** Counts the kinds of values in one column. */
class ColumnCounts {
  #values = 0;
  #integers = 0;
  #numbers = 0;
  #dates = 0;
  #hasCode = false;
  #hasBareExponent = false;
  /** The decimal marks with which some number has a fraction or an exponent. */
  readonly #fractionMarks = new Set<string>();
  /** The decimal marks with which some number has no reading. */
  readonly #wrongMarks = new Set<string>();

  add(text: Cell): void {
    if (!text) return;
    this.#values++;
    if (this.#hasCode || !MAY_BE_TYPED.test(text)) return;
    if (INTEGER.test(text)) {
      this.#integers++;
      this.#numbers++;
    } else if (DATES.plain.test(text)) this.#dates++;
    else if (NUMBERS.plain.test(text)) {
      this.#numbers++;
      this.#fractionMarks.add("point");
      this.#wrongMarks.add("comma");
    } else if (BARE_EXPONENT.test(text)) {
      this.#numbers++;
      this.#hasBareExponent = true;
    } else if (CODE.test(text) || LONG_CODE.test(text)) this.#hasCode = true;
    else if (isWrittenIn(NUMBERS, text)) this.#addNumber(text);
    else if (isWrittenIn(DATES, text)) this.#dates++;
  }

  #addNumber(text: string): void {
    if (!GROUPED_CODE.test(text)) this.#numbers++;
    for (const mark of NUMBERS.choices) {
      const number = NUMBERS.read(text, mark);
      if (number === undefined) this.#wrongMarks.add(mark);
      else if (/[.e]/i.test(number)) this.#fractionMarks.add(mark);
    }
  }

  allows(mark: string): boolean {
    return !this.#isNumeric || !this.#wrongMarks.has(mark);
  }

  /** `marks` are the decimal marks that the source may have. */
  guess(marks: readonly string[]): TypeGuess {
    const hasFraction = marks.some((mark) => this.#fractionMarks.has(mark));
    let type: ValueType = "TEXT";
    if (this.#isNumeric) type = hasFraction ? "REAL" : "INTEGER";
    else if (!this.#hasCode && this.#dates > this.#values / 2) type = "DATE";
    const isExact = this.#integers === this.#values || this.#dates === this.#values;
    return { type, keyType: isExact ? type : "TEXT" };
  }

  get #isNumeric(): boolean {
    const hasCodes = this.#hasCode || (this.#hasBareExponent && this.#fractionMarks.size === 0);
    return !hasCodes && this.#numbers > this.#values / 2;
  }
}
