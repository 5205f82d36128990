import { basename } from "node:path";
import { count } from "../../platform/text/count.ts";
import { messageOf } from "../../platform/trivet-error.ts";
import { UsageError } from "../command.ts";
import type { CsvFormat } from "./csv-flags.ts";
import { type CsvLayout, findLayout } from "./csv-layout.ts";
import { CsvRecords } from "./csv-records.ts";
import { countLineEnds, decodeFile } from "./decode-file.ts";
import { DATES, isWrittenIn, NUMBERS } from "./notations.ts";
import { ReportRows } from "./report-rows.ts";
import type { RowSpool } from "./row-spool.ts";
import { type Cell, placeOf, type Row, type Source } from "./source.ts";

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
    const layout = findLayout(start, names, format.hasOnlyRows);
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
  readonly #reportRows = new ReportRows();
  #emptyRows = 0;
  #followsEmptyRow = false;

  constructor(request: CsvRequest, layout: CsvLayout, spool: RowSpool) {
    this.#request = request;
    this.#layout = layout;
    this.#spool = spool;
  }

  add(records: readonly Row[]): void {
    for (const [line, fields] of records) {
      const cells = this.#request.keepsEmptyText ? fields : fields.map((field) => field || null);
      const keepsEmptyRow = this.#request.format.hasOnlyRows && this.#header !== undefined;
      const isSkipped = !keepsEmptyRow && cells.every((cell) => cell === null);
      if (isSkipped) this.#emptyRows++;
      else if (this.#header) this.#addRow([line, cells], this.#header);
      else this.#setHeader([line, cells.map((cell) => cell?.trim() || null)]);
      this.#followsEmptyRow = isSkipped;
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
    const row: Row = [line, cells.filter((_, nth) => names[nth])];
    this.#spool.add(row);
    this.#reportRows.add(row, this.#followsEmptyRow);
  }

  /** Throws if the supposed header may as well be a row below a title, or a title above the header. */
  #assertHeader(line: number, columns: Source["columns"]): void {
    const known = { columns: (this.#request.names ?? []).map((name) => ({ name })) };
    if (columns.every(({ name }) => placeOf(known, name) >= 0)) return;
    if (this.#layout.hasTitle && !Iterator.from(this.#spool).some(hasTypedCell))
      throw new Error(
        `either line ${line} or the text above it names the columns. Delete a title, or else name every column, and quote values that have a separator`,
      );
    if (this.#layout.isHeaderProse && !Iterator.from(this.#spool).take(1).some(hasTypedCell))
      throw new Error(
        `line ${line} may be a title, because only it has spaces after its separators. Delete it, or else pass --all-rows`,
      );
  }

  finish(): CsvSource {
    if (!this.#header) throw new Error("it is empty. Its first line must name the columns");
    const [line, names] = this.#header;
    const columns = names.flatMap((name) => (name ? { name } : []));
    const repeated = columns.find(({ name }, nth) => placeOf({ columns }, name) < nth);
    if (repeated) throw new Error(`the column ${repeated.name} appears twice`);
    const added = this.#request.format.hasOnlyRows ? undefined : this.#reportRows.describe(this.#spool);
    if (added) throw new Error(`${added}. Delete it, or pass --all-rows if it is data`);
    this.#assertHeader(line, columns);
    const title = basename(this.#request.path);
    const notes: string[] = [];
    if (this.#layout.hasTitle) notes.push(`${title}: skipped the title above line ${line}`);
    if (this.#emptyRows > 0)
      notes.push(
        `${title}: skipped ${count(this.#emptyRows, "empty row")}. To keep them as NULLs, pass --all-rows`,
      );
    const { separator } = this.#layout;
    return { title, columns, rows: this.#spool, conventions: this.#request.format, separator, notes };
  }
}

/** True if a row has a number or a date, which a header has not. */
function hasTypedCell([, cells]: Row): boolean {
  return cells.some((cell: Cell) => isWrittenIn(NUMBERS, cell ?? "") || isWrittenIn(DATES, cell ?? ""));
}
