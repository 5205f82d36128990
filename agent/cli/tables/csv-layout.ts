import { PIECE_LENGTH_MIN } from "./decode-file.ts";

/**
 * Finds the separator and the header in the start of a CSV file. The `delimiter_auto` option of `csv-parse` cannot do that: it throws on
 * quoted fields and on text beyond ASCII, and knows nothing of titles.
 */

export interface CsvLayout {
  readonly separator: string;
  /** The text above the header. */
  readonly preamble: string;
  /** True if the preamble has more than empty rows and `sep=`. */
  readonly hasTitle: boolean;
  /** True if the header has a space after each separator, as a sentence has, and the next record has none. */
  readonly isHeaderProse: boolean;
}

/** The first of them wins a tie, because `tea;2,50` is more likely than a semicolon in every row between commas. */
const SEPARATORS = ["\t", ";", ",", "|"];
const RECORD = /(?:"[^"]*"?|[^\r\n])*(?:\r\n?|\n|$)/g;
const RECORDS_SAMPLED = 100;

/** `names` are the columns of the table that the file is for, if it exists. */
export function findLayout(start: string, names: readonly string[], hasOnlyRows: boolean): CsvLayout {
  const [hint = "", hinted] = /^"?sep=(.)"?\1*(?:\r\n?|\n)/i.exec(start) ?? [];
  const records = start.slice(hint.length).match(RECORD)?.filter(Boolean).slice(0, RECORDS_SAMPLED) ?? [];
  // The start of a long file ends within a record.
  if (start.length >= PIECE_LENGTH_MIN && records.length > 1) records.pop();
  if (hasOnlyRows) {
    const separator = hinted ?? findSeparator(records.filter((record) => record.trim()).slice(0, 1));
    return { separator, preamble: hint, hasTitle: false, isHeaderProse: false };
  }
  // Nothing else tells the export of one column, whose values may have semicolons, from a table below a title.
  const isOneColumn = names.includes(records[0]?.trim().replace(/^"(.*)"$/, "$1") ?? "");
  const separator = hinted ?? (isOneColumn ? "," : findSeparator(records));
  const filled = records.map((record) => splitMasked(record, separator).filter(Boolean).length);
  const first = filled.findIndex((count) => count > 0);
  const header = Math.max(first, isOneColumn ? 0 : filled.findIndex((count) => count > 1), 0);
  const [headerText = "", nextText] = records.filter((_, nth) => nth >= header && filled[nth]);
  const countSpaced = (record: string): number => mask(record).split(`${separator} `).length - 1;
  const isSpaced = countSpaced(headerText) > 0 && countSpaced(headerText) + 1 === filled[header];
  return {
    separator,
    preamble: hint + records.slice(0, header).join(""),
    hasTitle: header > first,
    isHeaderProse: isSpaced && nextText !== undefined && countSpaced(nextText) === 0,
  };
}

/** Returns the separator that gives the most records as many fields as the header has. */
function findSeparator(records: readonly string[]): string {
  const scores = SEPARATORS.map((separator) => {
    const widths = records.flatMap((record) => (record.trim() ? splitMasked(record, separator).length : []));
    const header = widths.findIndex((width) => width > 1);
    const fitting = widths.filter((width) => width === widths[header]).length;
    // Below the first line, a few separators are only part of the values.
    return header === 0 || fitting > Math.max(1, (widths.length - header) / 2) ? fitting : 0;
  });
  const best = Math.max(...scores);
  return (best > 0 && SEPARATORS[scores.indexOf(best)]) || ",";
}

/** Splits a record into its fields without their padding, and masks what is in quotes. So only an unquoted field can be empty. */
export function splitMasked(record: string, separator: string): readonly string[] {
  return mask(record)
    .split(separator)
    .map((field) => field.trim());
}

function mask(record: string): string {
  return record.replace(/"[^"]*"/g, "_");
}
