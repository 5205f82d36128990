import type { Rng } from "./rng.ts";

/** Draws rows of awkward values, each of which fits its column's declared type. */

const PIECES = [
  ...'",;|\t\r\n =-+@\\\u00a0\ufeff\ufffdü茶😀',
  "''",
  '""',
  "\r\n",
  "NULL",
  "007",
  "1.299",
  "2,50",
  "4.00638E+12",
  "01/04/2027",
  "sep=;",
  "Inf",
];

function drawText({ below, pick }: Rng): string {
  return `'${Array.from({ length: below(5) }, () => pick(PIECES)).join("")}'`;
}

function drawBytes({ below }: Rng, length: number): Buffer {
  return Buffer.from(Array.from({ length }, () => below(256)));
}

function drawInteger(rng: Rng): string {
  const any = drawBytes(rng, 8).readBigInt64BE() >> BigInt(rng.below(64));
  return rng.pick([`${any}`, `${any}`, "0", "9223372036854775807", "-9223372036854775808"]);
}

function drawReal(rng: Rng): string {
  const any = drawBytes(rng, 8).readDoubleBE();
  const real = rng.pick([
    Number.isFinite(any) ? any : 0,
    rng.float(),
    rng.below(100_000) / 1_000,
    3,
    2 ** 70,
  ]);
  return rng.pick([real.toExponential(), real.toExponential(), rng.pick(["9e999", "-9e999", "5e-324"])]);
}

function drawTime({ below, pick }: Rng): string {
  const time = new Date(below(2 ** 31) * 1_000).toISOString();
  const texts = [time, time.slice(0, 10), time.slice(11, 19), time.slice(0, 19).replace("T", " ")];
  return pick([...texts.map((text) => `'${text}'`), `${Date.parse(time)}`]);
}

const DRAWS: Readonly<Record<string, (rng: Rng) => string>> = {
  TEXT: drawText,
  INTEGER: drawInteger,
  REAL: drawReal,
  DECIMAL: (rng) => rng.pick([drawInteger, drawReal])(rng),
  BLOB: (rng) => `x'${drawBytes(rng, rng.below(8)).toString("hex")}'`,
  BOOLEAN: (rng) => `${rng.below(2)}`,
  DATETIME: drawTime,
  VARCHAR: drawText,
};
const NAMES = Object.keys(DRAWS).map((type) => `a_${type}`);

/** The definitions of the columns. */
export const COLUMNS = `id INTEGER PRIMARY KEY, ${Object.keys(DRAWS).map((type) => `a_${type} ${type}`)}`;

/** Returns the rows for a VALUES clause. */
export function drawRows(rng: Rng, rows: number): string {
  const drawRow = (): readonly string[] =>
    Object.values(DRAWS).map((draw) => (rng.below(5) ? draw(rng) : "NULL"));
  return Array.from({ length: rows }, (_, id) => `(${id}, ${drawRow()})`).join();
}

/** Returns a query whose rows differ if a value or its type does. */
export function selectExactly(table: string): string {
  return `SELECT *, ${NAMES.map((name) => `typeof(${name})`)} FROM ${table}`;
}
