import { parse } from "csv-parse";
import { REQUEST_BYTES_MAX } from "../../core/store/data/limits.ts";
import { splitMasked } from "./csv-layout.ts";
import { countLineEnds } from "./decode-file.ts";
import type { Row } from "./source.ts";

/** A longer record would not fit into a request. The usual cause is a quote that is never closed. */
const RECORD_LENGTH_MAX = REQUEST_BYTES_MAX;

/** Turns pieces of CSV into records with their lines. An empty field is null, unless it is in quotes. */
export class CsvRecords {
  readonly #separator: string;
  readonly #parser: ReturnType<typeof parse>;
  /** The line on which the next record begins. */
  #line: number;
  /** The length of the pieces in which no record has ended. `max_record_size` would not count separators. */
  #unfinishedLength = 0;

  constructor(separator: string, firstLine: number) {
    this.#separator = separator;
    this.#line = firstLine;
    // The raw text shows quotes and lines for a fraction of what the options `cast` and `info` cost.
    this.#parser = parse({
      delimiter: separator,
      record_delimiter: ["\r\n", "\n", "\r"],
      raw: true,
      relax_column_count: true,
      trim: true,
    });
    // `#read` reports the error, after the records that precede it.
    this.#parser.on("error", () => undefined);
  }

  /** Returns the records that are complete with this piece. Throws if one is malformed or too long. */
  push(piece: string): readonly Row[] {
    this.#parser.write(piece);
    const rows = this.#read();
    this.#unfinishedLength = rows.length > 0 ? 0 : this.#unfinishedLength + piece.length;
    if (this.#unfinishedLength > RECORD_LENGTH_MAX)
      throw new Error(`line ${this.#line} begins a row of more than ${RECORD_LENGTH_MAX / 2 ** 20} MiB`);
    return rows;
  }

  /** Resolves with the last records. */
  async end(): Promise<readonly Row[]> {
    await new Promise((resolve) => this.#parser.end(resolve));
    return this.#read();
  }

  #read(): readonly Row[] {
    const rows: Row[] = [];
    for (let parsed = this.#parser.read(); parsed !== null; parsed = this.#parser.read()) {
      const { record, raw }: { readonly record: readonly string[]; readonly raw: string } = parsed;
      const masked = raw.includes('""') ? splitMasked(raw, this.#separator) : [];
      const cells = record.map((field, nth) => field || (masked[nth] ? "" : null));
      rows.push([this.#line, cells]);
      this.#line += countLineEnds(raw);
    }
    if (this.#parser.errored)
      throw new Error(
        `line ${this.#line} has a stray quote. Quote the whole value, and double the quotes in it`,
        {
          cause: this.#parser.errored,
        },
      );
    return rows;
  }
}
