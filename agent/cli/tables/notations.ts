import type { Conventions } from "./source.ts";

/** A kind of value that people write by one of two conventions. Most values have only one reading, but `1.299` and `01/04/2027` have two. */
export interface Notation {
  /** The flag that decides. */
  readonly flag: keyof Conventions;
  readonly choices: readonly [string, string];
  /** Matches most texts that are their own only reading. It spares the usual file the cost of `read`. */
  readonly plain: RegExp;
  /** Returns the value as SQLite writes it, or undefined if the text is none by this convention. */
  read(text: string, choice: string): string | undefined;
}

export const NUMBERS: Notation = {
  flag: "decimal",
  choices: ["point", "comma"],
  plain: /^-?(?:0|[1-9]\d{0,12})(?:\.\d\d?)?$/,
  read: readNumber,
};
export const DATES: Notation = {
  flag: "dates",
  choices: ["dmy", "mdy"],
  plain:
    /^\d{4}-(?:0[1-9]|1[0-2])-(?:0[1-9]|1\d|2[0-8])(?:[ T](?:[01]\d|2[0-3]):[0-5]\d:[0-5]\d(?:\.\d+)?Z?)?$/,
  read: readDate,
};

export function isWrittenIn({ choices, plain, read }: Notation, text: string): boolean {
  return plain.test(text) || choices.some((choice) => read(text, choice) !== undefined);
}

/** A currency before or after an amount. */
export const CURRENCY = /(?<=^[+−-]?)(?:R?\p{Sc}|EUR|USD|GBP|CHF)|(?:\p{Sc}|EUR|USD|GBP|CHF|kr\.?|zł|Kč)$/u;
/** The sign, the whole part with any marks between its thousands, the fraction and the exponent. */
const WITH_POINT = /^([+−-]?)\s*(\d*|[1-9]\d{0,2}(?:[,\s'’]\d{3})+)(?:\.(\d*))?(e[+-]?\d+)?$/i;
const WITH_COMMA = /^([+−-]?)\s*(\d*|[1-9]\d{0,2}(?:[.\s'’]\d{3})+)(?:,(\d*))?(e[+-]?\d+)?$/i;

function readNumber(text: string, mark: string): string | undefined {
  const amount = text.replace(CURRENCY, "").trim();
  const [, sign, whole, fraction, exponent = ""] =
    (mark === "point" ? WITH_POINT : WITH_COMMA).exec(amount) ?? [];
  if (!whole && !fraction) return undefined;
  const minus = sign && sign !== "+" ? "-" : "";
  return `${minus}${whole?.replace(/\D/g, "") || 0}${fraction ? `.${fraction}` : ""}${exponent}`;
}

const MONTHS = "january february march april may june july august september october november december".split(
  " ",
);
const DATE = /^(\d{1,4}|[a-z]{3,9})[ ./-] ?(\d\d?|[a-z]{3,9}),?[ ./-] ?(\d{1,4})(?:([ T])(.+))?$/i;
const TIME = /^(?:[01]?\d|2[0-4]):[0-5]\d(?::[0-5]\d(?:\.\d+)?)?(?: ?(?:Z|[+-](?:0\d|1[0-4]):[0-5]\d))?$/;

/** Reads a date, with or without a time. A year of two digits is none, because its century is unknown. */
function readDate(text: string, order: string): string | undefined {
  const match = DATE.exec(text);
  if (match === null) return undefined;
  const [, first = "", second = "", third = "", gap = "", time] = match;
  let parts = [third, second, first];
  if (/^\d{4}$/.test(first)) parts = [first, second, third];
  else if (/^\D/.test(first) || (order === "mdy" && /^\d/.test(second))) parts = [third, first, second];
  const [year = "", month = "", day = ""] = parts;
  const monthNumber =
    Number(month) || MONTHS.findIndex((name) => month && name.startsWith(month.toLowerCase())) + 1;
  const date = `${year}-${`${monthNumber}`.padStart(2, "0")}-${day.padStart(2, "0")}`;
  // `Date` takes February 30 for a day in March.
  const isValid = date.length === 10 && year.length === 4 && new Date(date).getUTCDate() === Number(day);
  const clock = time === undefined ? "" : readTime(time);
  return isValid && clock !== undefined ? date + gap.toUpperCase() + clock : undefined;
}

/** Returns a time of day as SQLite reads it, or undefined. SQLite needs two digits for the hour, and minutes in a zone. */
export function readTime(text: string): string | undefined {
  const time = text
    .replace(/^\d:/, "0$&")
    .replace(/([+-]\d\d)(\d\d)?$/, (_, hours, minutes = "00") => `${hours}:${minutes}`);
  return TIME.test(time) ? time : undefined;
}
