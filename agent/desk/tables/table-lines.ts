import { UsageError } from "../../cli/command.ts";
import { convertRows, describeRow, Faults } from "../../cli/tables/convert-rows.ts";
import { placeOf, type Source, type ValueType } from "../../cli/tables/source.ts";
import { parse } from "../../core/config/schema.ts";
import { type Column, ROWS_BYTES_MAX, TABLE_SCHEMA, type TableSchema } from "../../protocol/apps/release.ts";
import { ROW_BYTES_MAX } from "../../protocol/apps/rows-blob.ts";
import { LINES_MAX, LineSet } from "../apps/line-set.ts";
import { formatValues, type Value } from "../apps/table-lists.ts";
import type { Layout } from "./table-schema.ts";

const TO_DECLARE = "To choose the columns yourself, pass a CREATE TABLE statement with --schema";
const TO_CAST = "or cast them, as in COLUMN::text";

/**
 * Returns the schema for the release, and the lines of the source's full blob. Throws a `UsageError`, which lists the first rows
 * that do not fit the layout.
 */
export function toList(
  table: string,
  source: Source,
  { columns, key }: Layout,
): { readonly schema: TableSchema; readonly lines: LineSet } {
  const heading = `Cannot publish ${table} from ${source.title}:`;
  const schema = parse(
    TABLE_SCHEMA,
    {
      columns: columns.map(({ name, type, isRequired }) => ({ name, type: toStoredType(type), isRequired })),
      key,
    },
    (fault) => new UsageError(`${heading} ${fault}\n${TO_DECLARE}`),
  );
  const faults = new Faults(heading, source.separator ? TO_DECLARE : `${TO_DECLARE}, ${TO_CAST}`);
  for (const { name, type } of columns) {
    if (placeOf(source, name) < 0) faults.add(`the column ${name} is missing`);
    if (type === "BLOB") faults.add(`the column ${name} is a BLOB, which cannot be published`);
  }
  for (const [nth, { name }] of source.columns.entries()) {
    if (placeOf(source, name) < nth) faults.add(`the column ${name} appears twice`);
    else if (placeOf(schema, name) < 0) faults.add(`the column ${name} is not in the schema`);
  }
  faults.assertNone();

  const fields = columns.map((column) => ({
    ...column,
    // The digits must fit the type that the sites have.
    type: column.type === "NUMERIC" ? "REAL" : column.type,
    place: placeOf(source, column.name),
    isRequired: column.isRequired || key.includes(column.name),
  }));
  const isKey = columns.map(({ name }) => key.includes(name));
  const keys = new LineSet();
  /** The row in which each of the keys has first appeared. Rows count from 1. */
  const firstRows = new Uint32Array(LINES_MAX);
  const lines = new LineSet();
  let bytes = 0;
  for (const [at, converted] of convertRows(source, fields, faults)) {
    // No field is a BLOB.
    const values = converted as readonly Value[];
    const refuse = (fault: string): void => faults.add(`${describeRow(source, at)}: ${fault}`);
    const line = `+${formatValues(values)}`;
    const lineBytes = Buffer.byteLength(line);
    bytes += lineBytes + 1;
    if (bytes > ROWS_BYTES_MAX)
      throw new UsageError(`${heading} the rows exceed ${ROWS_BYTES_MAX / 2 ** 20} MiB`);
    const ownKey = formatValues(values.filter((_, nth) => isKey[nth]));
    const keyNumber = keys.add(ownKey);
    firstRows[keyNumber] ||= at;
    const first = firstRows[keyNumber];
    if (first !== at) refuse(`the key ${ownKey.slice(1, -1)} is also in ${describeRow(source, first)}`);
    if (values.includes(Infinity) || values.includes(-Infinity)) refuse("a number is infinite");
    if (lineBytes > ROW_BYTES_MAX) refuse(`it exceeds ${ROW_BYTES_MAX / 1024} KiB`);
    lines.add(line);
  }
  faults.assertNone();
  return { schema, lines };
}

function toStoredType(type: ValueType): Column["type"] {
  if (type === "NUMERIC") return "REAL";
  return type === "DATE" || type === "BLOB" ? "TEXT" : type;
}
