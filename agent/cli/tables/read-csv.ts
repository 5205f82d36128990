import { basename } from "node:path";
import { count } from "../../platform/text/count.ts";
import { messageOf } from "../../platform/trivet-error.ts";
import { UsageError } from "../command.ts";
import type { CsvFormat } from "./csv-flags.ts";
import { type CsvLayout, findLayout } from "./csv-layout.ts";
import { CsvRecords } from "./csv-records.ts";
import { countLineEnds, decodeFile } from "./decode-file.ts";
import { DATES, isWrittenIn, NUMBERS } from "./notations.ts";
import type { RowSpool } from "./row-spool.ts";
import { type Cell, placeOf, type Row, type Source } from "./source.ts";
import { isTotals } from "./totals.ts";

/** SQLite's limit. */
const COLUMNS_MAX = 2_000;

export interface CsvRequest {
  readonly path: string;
  readonly format: CsvFormat;
  /** The columns of the table that the file is for, if they are known. */
  readonly names?: readonly string[];
  /** By default, `""` is NULL like any other empty field. */
  readonly keepsEmptyText?: boolean;
}

export interface CsvSource extends Source {
  /** What was left out, for the user. */
  readonly notes: readonly string[];
}

/** Reads the table in a CSV file into `spool`, by the rules of docs/csv.md. Rejects with a `UsageError`. */
export async function readCsv(request: CsvRequest, spool: RowSpool): Promise<CsvSource> {
  const { path, format, names = [] } = request;
  const pieces = decodeFile(path, format.encoding);
  try {
    const { value: start } = await pieces.next();
    const layout = findLayout(start, names);
    const records = new CsvRecords(layout.separator, 1 + countLineEnds(layout.preamble));
    const table = new CsvTable(request, layout, spool);
    table.add(records.push(start.slice(layout.preamble.length)));
    for await (const piece of pieces) table.add(records.push(piece));
    table.add(await records.end());
    return table.finish();
  } catch (error) {
    throw new UsageError(`Cannot read ${path}: ${messageOf(error)}`, { cause: error });
  } finally {
    await pieces.return(undefined);
  }
}

/** Takes the first record for the header, and spools the others without their empty rows and nameless columns. */
class CsvTable {
  readonly #request: CsvRequest;
  readonly #layout: CsvLayout;
  readonly #spool: RowSpool;
  #header: Row | undefined;
  /** The number of fields in the first row. It may differ from the header's by empty ones at the end. */
  #width: number | undefined;
  #last: Row | undefined;
  #emptyRows = 0;

  constructor(request: CsvRequest, layout: CsvLayout, spool: RowSpool) {
    this.#request = request;
    this.#layout = layout;
    this.#spool = spool;
  }

  add(records: readonly Row[]): void {
    for (const [line, fields] of records) {
      const cells = this.#request.keepsEmptyText ? fields : fields.map((field) => field || null);
      if (cells.every((cell) => cell === null)) this.#emptyRows++;
      else if (this.#header) this.#addRow([line, cells], this.#header);
      else this.#setHeader([line, cells.map((cell) => cell?.trim() || null)]);
    }
  }

  #setHeader(header: Row): void {
    const [line, names] = header;
    // Then the supposed title is more likely a header that lacks some names.
    if (this.#layout.hasTitle && names.some((name) => name && isWrittenIn(NUMBERS, name)))
      throw new Error(`no line up to line ${line} names all columns`);
    if (names.some((name) => name?.includes("\0")))
      throw new Error(`line ${line} has a NUL character. For UTF-16, pass --encoding utf-16`);
    if (names.filter(Boolean).length > COLUMNS_MAX)
      throw new Error(`it has more than ${COLUMNS_MAX} columns`);
    this.#header = header;
  }

  #addRow([line, cells]: Row, [headerLine, names]: Row): void {
    this.#width ??= cells.length > names.findLastIndex(Boolean) ? cells.length : names.length;
    const nameless = cells.findIndex((cell, nth) => cell && !names[nth]);
    if (nameless >= 0)
      throw new Error(
        `line ${line} has a value in column ${nameless + 1}, which line ${headerLine} does not name`,
      );
    if (cells.length !== this.#width)
      throw new Error(`line ${line} has ${count(cells.length, "field")} instead of ${this.#width}`);
    this.#last = [line, cells.filter((_, nth) => names[nth])];
    this.#spool.add(this.#last);
  }

  /** False if the supposed header may as well be a row, as it may if the rows have only words too. */
  #isHeader(columns: Source["columns"]): boolean {
    const known = { columns: (this.#request.names ?? []).map((name) => ({ name })) };
    if (columns.every(({ name }) => placeOf(known, name) >= 0)) return true;
    const isTyped = (cell: Cell): boolean => [NUMBERS, DATES].some((each) => isWrittenIn(each, cell ?? ""));
    return Iterator.from(this.#spool).some(([, cells]) => cells.some(isTyped));
  }

  finish(): CsvSource {
    if (!this.#header) throw new Error("it is empty. Its first line must name the columns");
    const [line, names] = this.#header;
    const columns = names.flatMap((name) => (name ? { name } : []));
    const repeated = columns.find(({ name }, nth) => placeOf({ columns }, name) < nth);
    if (repeated) throw new Error(`the column ${repeated.name} appears twice`);
    if (this.#last && isTotals(this.#last, this.#spool))
      throw new Error(`line ${this.#last[0]} is a row of totals. Delete it, or move it up if it is data`);
    if (this.#layout.hasTitle && !this.#isHeader(columns))
      throw new Error(
        `either line ${line} or the text above it names the columns. Delete a title, or else name every column, and quote values that have a separator`,
      );
    const title = basename(this.#request.path);
    const notes: string[] = [];
    if (this.#layout.hasTitle) notes.push(`${title}: skipped the title above line ${line}`);
    if (this.#emptyRows > 0) notes.push(`${title}: skipped ${count(this.#emptyRows, "empty row")}`);
    const { separator } = this.#layout;
    return { title, columns, rows: this.#spool, conventions: this.#request.format, separator, notes };
  }
}
