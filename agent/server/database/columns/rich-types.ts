import { parseJson } from "../../../platform/encoding/parse-json.ts";
import { isTrivetError } from "../../../platform/trivet-error.ts";
import { type ColumnType, storableJson } from "../database.ts";

/** A type that PostgreSQL has and SQLite lacks. A site stores such a value as text or as a number, in a form that depends on its driver. */
interface RichType {
  /** Converts a site's value to a cell that PostgreSQL accepts. Returns null if the value is not of this type. */
  parse(value: string): string | null;
  /** Converts a cell, from `parse` or from PostgreSQL, to the form that SQLite's own functions write. */
  format(cell: string): string;
}

export const RICH_TYPES = {
  boolean: {
    parse: (value) => (/^(?:1|t|true)$/i.test(value) ? "t" : /^(?:0|f|false)$/i.test(value) ? "f" : null),
    format: (cell) => (cell === "t" ? "1" : "0"),
  },
  json: { parse: parseJsonText, format: (cell) => cell },
  // A date with a time of day keeps the day that the site has written, whatever its zone.
  date: {
    parse(value: string) {
      const time = parseTime(value);
      return time && (TIME.test(value) ? value : time).slice(0, 10);
    },
    format: (cell) => cell,
  },
  time: { parse: parseTime, format: (cell) => cell.replace(/\+00$/, "") },
  "time of day": {
    parse: (value) =>
      /^(?:[01]\d|2[0-3]):[0-5]\d(?::[0-5]\d(?:\.\d{1,9})?)?$/.test(value) ? normalizeClock(value) : null,
    format: (cell) => cell,
  },
} as const satisfies Partial<Record<ColumnType, RichType>>;

export function isRichType(type: ColumnType): type is keyof typeof RICH_TYPES {
  return Object.hasOwn(RICH_TYPES, type);
}

/** The text forms of SQLite's date functions. */
const TIME = /^(?!0000)(\d{4}-\d\d-\d\d)(?:[ T](\d\d:\d\d(?::\d\d)?)(\.\d{1,9})? ?(Z|[+-]\d\d:\d\d)?)?$/;
/** A date as one number, such as 20270104 or 20270104103000. As a Unix time, it would be in 1970 or after 2500. */
const DIGITS_OF_DATE = /^((?:19|20)\d\d)(\d\d)(\d\d)(\d{6})?$/;
/** As with SQLite's modifier `auto`, a number in this range is a Julian day. These are the days of the years 1 to 9999. */
const JULIAN_DAYS = { first: 1_721_425.5, last: 5_373_484.5, of1970: 2_440_587.5 };
/** A larger number counts milliseconds, as JavaScript's drivers do. In seconds it would be after the year 5000. */
const SECONDS_MAX = 1e11;
const DAY_MS = 86_400_000;

/** Returns the time in UTC, as PostgreSQL prints it. As in SQLite, a time without a zone is in UTC. */
function parseTime(given: string): string | null {
  const value = given.replace(
    DIGITS_OF_DATE,
    (_, year, month, day, clock = "000000") => `${year}-${month}-${day} ${clock.match(/../g).join(":")}`,
  );
  const [, day, clock = "00:00", fraction = "", zone = "Z"] = TIME.exec(value) ?? [];
  // `Date` would take February 30 for a day in March.
  if (day !== undefined && new Date(day).toJSON()?.slice(0, 10) !== day) return null;
  const text = new Date(day === undefined ? numberToMs(value) : `${day}T${clock}${zone}`).toJSON() as
    | string
    | null;
  if (text === null || !/^(?!0000)\d{4}-/.test(text)) return null;
  return `${text.slice(0, 10)} ${normalizeClock(day === undefined ? text.slice(11, -1) : text.slice(11, 19) + fraction)}+00`;
}

function numberToMs(value: string): number {
  const number = /^-?\d+(?:\.\d+)?$/.test(value) ? Number(value) : Number.NaN;
  if (number >= JULIAN_DAYS.first && number < JULIAN_DAYS.last)
    return Math.round((number - JULIAN_DAYS.of1970) * DAY_MS);
  return Math.round(Math.abs(number) < SECONDS_MAX ? 1_000 * number : number);
}

/** PostgreSQL prints seconds, up to six digits of their fraction, and no trailing zeros. */
function normalizeClock(clock: string): string {
  const [whole = "", fraction = ""] = clock.split(".");
  return `${whole.padEnd(8, ":00")}${`.${fraction.slice(0, 6)}`.replace(/\.?0*$/, "")}`;
}

/** PostgreSQL refuses a number with too many digits, or with an exponent that would give it too many. */
const HUGE_NUMBER = /(?:^|[[:,])\s*-?(?:[\d.]{1000}|[\d.]+[eE][+-]?\d{4})/;

/** PostgreSQL parses JSON recursively, and runs out of stack. SQLite has this limit too. */
const DEPTH_MAX = 1_000;

function isTooDeep(json: string): boolean {
  let depth = 0;
  for (const [token] of json.length > DEPTH_MAX ? json.matchAll(/"[^"\\]*(?:\\.[^"\\]*)*"|[[\]{}]/gs) : []) {
    if (token.length === 1) depth += "[{".includes(token) ? 1 : -1;
    if (depth > DEPTH_MAX) return true;
  }
  return false;
}

function parseJsonText(value: string): string | null {
  try {
    parseJson(value);
  } catch (error) {
    if (isTrivetError(error)) return null;
    throw error;
  }
  return HUGE_NUMBER.test(value) || isTooDeep(value) ? null : storableJson(value.toWellFormed());
}
