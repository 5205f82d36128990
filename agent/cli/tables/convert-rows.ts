import { UsageError } from "../command.ts";
import { converterFor, type Field, Misfit, type Read, type Value } from "./convert-value.ts";
import { DATES, type Notation, NUMBERS } from "./notations.ts";
import type { Source, ValueType } from "./source.ts";

const FAULTS_SHOWN = 10;
const BARE_DECIMAL = /^[+-]?\d+\.\d+(?:e[+-]?\d+)?$/i;
const NOTATIONS: Partial<Record<ValueType, Notation>> = {
  INTEGER: NUMBERS,
  REAL: NUMBERS,
  NUMERIC: NUMBERS,
  DATE: DATES,
};

/** Collects what is wrong with a source, so that one refusal can show several faults. */
export class Faults {
  readonly #heading: string;
  readonly #advice: readonly string[];
  readonly #shown: string[] = [];
  readonly #remedies = new Set<string>();
  #count = 0;

  constructor(heading: string, ...advice: readonly string[]) {
    this.#heading = heading;
    this.#advice = advice;
  }

  add(fault: string, remedy?: string): void {
    if (++this.#count <= FAULTS_SHOWN) this.#shown.push(`  ${fault}`);
    if (remedy) this.#remedies.add(remedy);
  }

  /** Throws a `UsageError` if there is a fault. */
  assertNone(): void {
    if (this.#count === 0) return;
    const more = this.#count > FAULTS_SHOWN ? [`  and ${this.#count - FAULTS_SHOWN} more`] : [];
    throw new UsageError(
      [this.#heading, ...this.#shown, ...more, ...this.#remedies, ...this.#advice].join("\n"),
    );
  }
}

/** Names a row for a message. */
export function describeRow({ separator }: Source, at: number): string {
  return `${separator ? "line" : "row"} ${at}`;
}

/** Yields each row that fits, with a value for each field. It adds the faults of the other rows to `faults`. */
export function* convertRows(
  source: Source,
  fields: readonly Field[],
  faults: Faults,
): Generator<readonly [at: number, values: readonly Value[]]> {
  const readerOf = readersFor(source, fields);
  const converters = fields.map((field) => ({ ...field, convert: converterFor(field, readerOf(field)) }));
  for (const [at, cells] of source.rows) {
    const values: Value[] = [];
    for (const { name, place, isRequired, convert } of converters) {
      const text = cells[place] ?? null;
      const value = text === null ? null : convert(text);
      if (value instanceof Misfit) {
        const shown = JSON.stringify(text?.slice(0, 40));
        faults.add(`${describeRow(source, at)}: ${name} is ${shown}, which ${value.reason}`, value.remedy);
      } else if (value === null && isRequired) faults.add(`${describeRow(source, at)}: ${name} is missing`);
      else values.push(value);
    }
    if (values.length === fields.length) yield [at, values];
  }
}

/** A text with two readings gets the one that a flag names, or else the one that all of the source's unambiguous values agree with. */
function readersFor(source: Source, fields: readonly Field[]): (field: Field) => Read {
  const evidence = new Map<Notation, Evidence>();
  return ({ place }) =>
    (notation, text) => {
      const { flag, choices, plain, read } = notation;
      const chosen = source.conventions[flag];
      if (chosen) return read(text, chosen);
      if (plain.test(text)) return text;
      const one = read(text, choices[0]);
      const other = read(text, choices[1]);
      if (one === undefined || other === undefined || one === other) return one ?? other;
      const shown = evidence.getOrInsertComputed(notation, () => findConventions(source, fields, notation));
      // Programs write commas and decimal points. So between commas, a bare 1.299 is never a thousand without a flag.
      const isUsual = source.separator === "," && BARE_DECIMAL.test(text);
      const [only, rival] = new Set([...shown.keys(), ...(isUsual ? ["point"] : [])]);
      // Semicolons speak for a decimal comma, and only the same column can outweigh that.
      const isDoubtful = source.separator === ";" && only === "point" && !shown.get(only)?.has(place);
      if (only && !rival && !isDoubtful) return read(text, only);
      return new Misfit(`is ${one} with --${flag} ${choices[0]}, and ${other} with --${flag} ${choices[1]}`);
    };
}

/** The conventions without which some value would have no reading, each with the places of those values' columns. */
type Evidence = ReadonlyMap<string, ReadonlySet<number>>;

function findConventions({ rows }: Source, fields: readonly Field[], notation: Notation): Evidence {
  const places = fields.filter(({ type }) => NOTATIONS[type] === notation).map(({ place }) => place);
  const found = new Map<string, Set<number>>();
  for (const [, cells] of rows)
    for (const place of places) {
      const [only, rival] = notation.choices.filter((choice) =>
        notation.read(cells[place]?.trim() ?? "", choice),
      );
      if (only && !rival) found.getOrInsertComputed(only, () => new Set()).add(place);
    }
  return found;
}
