import { type JsonValue, writeJson } from "../platform/encoding/write-json.ts";
import { count } from "../platform/text/count.ts";
import { printable } from "../platform/text/text.ts";
import { drawTable, widthOf } from "../platform/text/text-table.ts";

/** The output formats. They are named as in the sqlite3 shell, whose `csv` is our `raw-csv`. */
export type SqlMode = keyof typeof MODES;

const MODES = {
  table: formatTable,
  csv: (result: SqlResult) => formatCsv(result, spreadsheetField),
  "raw-csv": (result: SqlResult) => formatCsv(result, rawField),
  json: formatJson,
  line: formatLines,
};

export const SQL_MODES = Object.keys(MODES) as readonly SqlMode[];

/** Formats a successful result as lines without line endings. */
export function formatResult(result: SqlResult, mode: SqlMode): readonly string[] {
  return MODES[mode](result);
}

/** Formats RFC 4180 CSV with a header line. As in sqlite3, NULL is an empty field, an empty string is "", and a write prints nothing. */
function formatCsv(
  { columns, types = [], values = [] }: SqlResult,
  formatField: (text: string) => string,
): readonly string[] {
  if (columns === undefined) return [];
  const formatCell = (value: unknown, at: number): string => {
    const text = formatValue(value, types[at]);
    return text === null || isNumber(value) ? (text ?? "") : formatField(text);
  };
  return [columns, ...values].map((row) => row.map(formatCell).join(","));
}

/** Like sqlite3, quotes empty strings and strings with whitespace, quotes, commas or non-ASCII characters. */
function rawField(text: string): string {
  return /^$|[^!#-&(-+\--~]/.test(text) ? quoteField(text) : text;
}

/** What a spreadsheet takes for a formula (OWASP, "CSV Injection"). Some trim a field first, or accept the full-width signs. */
const FORMULA = /^\s*[=+\-@＝＋－＠]|^[\t\r]/;
const NEGATIVE_NUMBER = /^-\d+(?:\.\d+)?$/;

/** An apostrophe makes a spreadsheet show a formula as text. Semicolons are quoted, because many spreadsheets split a line there. */
function spreadsheetField(text: string): string {
  if (FORMULA.test(text) && !NEGATIVE_NUMBER.test(text)) return quoteField(`'${text}`);
  return text.includes(";") ? quoteField(text) : rawField(text);
}

function quoteField(text: string): string {
  return `"${text.replaceAll('"', '""')}"`;
}

/** Prints an array with one object per row. Column order and duplicate names are preserved. A write prints nothing. */
function formatJson({ columns, types = [], values = [] }: SqlResult): readonly string[] {
  if (columns === undefined) return [];
  const rows = values.map((row) => {
    const members = row.map(
      (value, at) => `${writeJson(columns[at] ?? "")}:${formatJsonValue(value, types[at])}`,
    );
    return `{${members.join(",")}}`;
  });
  return [`[${rows.join(",\n")}]`];
}

function formatJsonValue(value: unknown, type: string | undefined): string {
  const isText =
    typeof value === "string" || value === null || Math.abs(Number(value)) === Number.POSITIVE_INFINITY;
  return isText ? writeJson(value as JsonValue) : String(formatValue(value, type));
}

/** Prints one line per value, with an empty line between rows. */
function formatLines(result: SqlResult): readonly string[] {
  const { columns, types = [], values = [] } = result;
  if (columns === undefined) return formatTable(result);
  const titles = columns.map(printable);
  const width = Math.max(LINE_TITLE_MIN, ...titles.map(widthOf));
  return values.flatMap((row, nth) => [
    ...(nth === 0 ? [] : [""]),
    ...titles.map((title, at) => {
      const lines = (formatValue(row[at], types[at]) ?? "").split("\n");
      return `${" ".repeat(width - widthOf(title))}${title} = ${lines.map(printable).join("\n")}`;
    }),
  ]);
}

const LINE_TITLE_MIN = 5;

/** The result of one statement, as returned by the HTTP API. */
export interface SqlResult {
  readonly error?: string;
  readonly code?: string;
  readonly columns?: readonly string[];
  readonly types?: readonly string[];
  readonly values?: readonly (readonly unknown[])[];
  readonly rows_affected?: number | bigint;
}

/** Formats a successful result as a table, or as the number of affected rows. */
function formatTable(result: SqlResult): string[] {
  const { columns, types = [], values = [], rows_affected: affected = 0 } = result;
  if (columns === undefined) return affected === 0 ? ["ok"] : [`${count(affected, "row")} affected`];
  const isNumeric = columns.map((_, index) =>
    values.every((row) => isNumber(row[index]) || row[index] === null),
  );
  const table = drawTable(
    columns.map((title, index) => ({ title, align: isNumeric[index] ? "right" : "left" })),
    values.map((row) => row.map((value, at) => formatValue(value, types[at]) ?? "NULL")),
  );
  return [...table, count(values.length, "row")];
}

/** Converts a value to text as SQLite does, or returns null for NULL. The column's `type` is needed to distinguish 5.0 from 5. */
function formatValue(value: unknown, type = ""): string | null {
  if (value === null) return null;
  const isReal =
    isNumber(value) && (type === "real" || !(typeof value === "bigint" || Number.isInteger(value)));
  return isReal ? formatReal(Number(value)) : String(value);
}

/** Formats a real with enough digits to round-trip, such as 5.0 or 1.0e+100. */
function formatReal(value: number): string {
  if (!Number.isFinite(value)) return value > 0 ? "Inf" : "-Inf";
  const [digits = "", exponent] = value.toExponential().split("e");
  const power = Number(exponent);
  if (power >= -4 && power < 15) return withPoint(String(value));
  return `${withPoint(digits)}e${power < 0 ? "-" : "+"}${String(Math.abs(power)).padStart(2, "0")}`;
}

function withPoint(digits: string): string {
  return digits.includes(".") ? digits : `${digits}.0`;
}

function isNumber(value: unknown): value is number | bigint {
  return typeof value === "number" || typeof value === "bigint";
}
