import { CURRENCY, DATES, isWrittenIn, NUMBERS } from "./notations.ts";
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

/** Counts the kinds of values in one column. */
export class TypeGuess {
  #values = 0;
  #integers = 0;
  #numbers = 0;
  #dates = 0;
  #hasCode = false;
  #hasFraction = false;
  #hasBareExponent = false;

  add(text: Cell): void {
    if (!text) return;
    this.#values++;
    if (this.#hasCode || !MAY_BE_TYPED.test(text)) return;
    if (INTEGER.test(text)) {
      this.#integers++;
      this.#numbers++;
    } else if (DATES.plain.test(text)) this.#dates++;
    else if (BARE_EXPONENT.test(text)) {
      this.#numbers++;
      this.#hasBareExponent = true;
    } else if (NUMBERS.plain.test(text)) {
      this.#numbers++;
      this.#hasFraction = true;
    } else if (CODE.test(text) || LONG_CODE.test(text)) this.#hasCode = true;
    else if (isWrittenIn(NUMBERS, text)) {
      if (!GROUPED_CODE.test(text)) this.#numbers++;
      this.#hasFraction ||= /[.,e]/i.test(text.replace(CURRENCY, ""));
    } else if (isWrittenIn(DATES, text)) this.#dates++;
  }

  /** The type that most values have, so that a slip such as `2.5O` is refused and does not make the column text. */
  get type(): ValueType {
    if (this.#hasCode || (this.#hasBareExponent && !this.#hasFraction)) return "TEXT";
    if (this.#dates > this.#values / 2) return "DATE";
    if (this.#numbers > this.#values / 2) return this.#hasFraction ? "REAL" : "INTEGER";
    return "TEXT";
  }

  /** The type for a column of the primary key, whose values must stay as they are unless all are integers or dates. */
  get keyType(): ValueType {
    const isExact = this.#integers === this.#values || this.#dates === this.#values;
    return isExact ? this.type : "TEXT";
  }
}

/** Returns a guess for each of the source's columns. */
export function guessTypes({ columns, rows }: Source): readonly TypeGuess[] {
  const guesses = columns.map(() => new TypeGuess());
  for (const [, cells] of rows) cells.forEach((cell, nth) => void guesses[nth]?.add(cell));
  return guesses;
}
