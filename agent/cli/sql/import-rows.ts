import { REQUEST_BYTES_MAX } from "../../core/store/data/limits.ts";
import { quoteName, quoteText } from "../../core/store/sql/sql-tokens.ts";
import { errorTraits } from "../../platform/errors.ts";
import { count } from "../../platform/text/count.ts";
import { isTrivetError, messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { printNote, UsageError } from "../command.ts";
import { guessTypes, hasNumericAffinity, parseDeclaredType } from "../tables/column-type.ts";
import { convertRows, Faults } from "../tables/convert-rows.ts";
import type { Field, Value } from "../tables/convert-value.ts";
import type { CsvFormat } from "../tables/csv-flags.ts";
import { readCsv } from "../tables/read-csv.ts";
import { RowSpool } from "../tables/row-spool.ts";
import { placeOf, type Source } from "../tables/source.ts";
import { Progress } from "../transfer.ts";
import type { SqlClient } from "./sql-client.ts";

/** The limits for one batch of rows. They are far below the API's limits for a request. */
const BYTES_AT_ONCE = 1024 * 1024;
const VALUES_AT_ONCE = 50_000;

export interface ImportRequest {
  readonly path: string;
  readonly table: string;
  readonly format: CsvFormat;
}

type Client = Pick<SqlClient, "run">;

interface TableColumn extends Omit<Field, "place"> {
  readonly isGenerated: boolean;
}

/**
 * Imports a CSV file into a table, and creates the table if needed. Resolves with the number of rows. It checks the whole file before it
 * changes anything. Then it inserts the rows in batches, each of which is atomic. If one fails, the error says which lines are in the table.
 */
export async function importRows({ path, table, format }: ImportRequest, client: Client): Promise<number> {
  const columns = await fetchColumns(table, client);
  const isNew = columns.length === 0;
  using read = new RowSpool();
  using tuples = new RowSpool();
  try {
    const names = columns.map(({ name }) => name);
    const source = await readCsv({ path, format, names, keepsEmptyText: true }, read);
    const advice = isNew ? ["To choose the columns' types yourself, create the table first"] : [];
    const faults = new Faults(`Cannot import ${source.title} into ${table}:`, ...advice);
    const fields = isNew ? guessFields(source) : matchFields(source, columns, faults);
    faults.assertNone();

    const definitions = fields.map(({ name, type }) => `${quoteName(name)} ${type}`);
    const create = isNew ? [`CREATE TABLE ${quoteName(table)} (${definitions.join(", ")})`] : [];
    const insert = `INSERT INTO ${quoteName(table)} (${fields.map(({ name }) => quoteName(name))}) VALUES `;
    const tupleBytesMax = REQUEST_BYTES_MAX - Buffer.byteLength(create + insert);
    for (const [line, values] of convertRows(source, fields, faults)) {
      const tuple = `(${values.map(toLiteral)})`;
      if (Buffer.byteLength(tuple) <= tupleBytesMax) tuples.add([line, [tuple]]);
      else faults.add(`line ${line}: it exceeds ${REQUEST_BYTES_MAX / 2 ** 20} MiB as SQL`);
    }
    faults.assertNone();
    printNote(source.notes);
    return await insertBatches({ table, create, insert }, toBatches(tuples, fields.length), client);
  } catch (error) {
    // The command line was right, so the exit code is that of a failure.
    throw error instanceof UsageError ? new TrivetError("command-failed", error.message) : error;
  }
}

/** Resolves with no columns if the table does not exist. */
async function fetchColumns(table: string, client: Client): Promise<readonly TableColumn[]> {
  // SQLite fills an INTEGER PRIMARY KEY by itself, even if it is NOT NULL.
  const sql = `SELECT name, type, "notnull" AND NOT pk, hidden > 1 FROM pragma_table_xinfo(${quoteText(table)})`;
  const { results } = await client.run({ statements: [sql], isTransaction: false });
  return (results[0]?.values ?? []).map(([name, type, isRequired, isGenerated]) => ({
    name: String(name),
    type: parseDeclaredType(String(type)),
    origin: "declared",
    isRequired: Boolean(isRequired),
    isGenerated: Boolean(isGenerated),
    coercesText: hasNumericAffinity(String(type)),
  }));
}

function guessFields(source: Source): readonly Field[] {
  return guessTypes(source).map(({ type, keyType }, place) => ({
    name: source.columns[place]?.name ?? "",
    place,
    // The first column is usually a key, as it is in a published table.
    type: place === 0 ? keyType : type,
    origin: "guessed",
    isRequired: false,
  }));
}

/** Leaves out generated columns, which an export has, but which take no values. */
function matchFields(source: Source, columns: readonly TableColumn[], faults: Faults): readonly Field[] {
  return source.columns.flatMap(({ name }, place): Field | [] => {
    const column = columns[placeOf({ columns }, name)];
    if (column) return column.isGenerated ? [] : { ...column, place };
    if (/^(?:rowid|oid|_rowid_)$/i.test(name))
      return { name, place, type: "INTEGER", origin: "declared", isRequired: false };
    faults.add(`the table has no column ${name}`);
    return [];
  });
}

function toLiteral(value: Value): string {
  if (typeof value === "string") return quoteText(value);
  if (value instanceof Buffer) return `x'${value.toString("hex")}'`;
  if (typeof value !== "number" || Number.isSafeInteger(value)) return String(value);
  // The shortest digits of a large real would be another number as an integer.
  return value.toExponential().replace("Infinity", "9e999");
}

interface Batch {
  readonly tuples: string[];
  firstLine: number;
  lastLine: number;
  bytes: number;
}

/** Yields at least one batch, which is empty if there are no rows. */
function* toBatches(tuples: RowSpool, width: number): Generator<Batch> {
  let batch: Batch = { tuples: [], firstLine: 1, lastLine: 1, bytes: 0 };
  for (const [line, cells] of tuples) {
    const tuple = cells[0] ?? "";
    const bytes = Buffer.byteLength(tuple) + 1;
    const isFull = batch.bytes + bytes > BYTES_AT_ONCE || batch.tuples.length * width >= VALUES_AT_ONCE;
    if (isFull && batch.bytes > 0) {
      yield batch;
      batch = { tuples: [], firstLine: line, lastLine: line, bytes: 0 };
    }
    batch.tuples.push(tuple);
    batch.lastLine = line;
    batch.bytes += bytes;
  }
  yield batch;
}

interface Target {
  readonly table: string;
  /** The statements that run with the first batch. */
  readonly create: readonly string[];
  /** An INSERT up to its values. */
  readonly insert: string;
}

async function insertBatches(
  { table, create, insert }: Target,
  batches: Iterable<Batch>,
  client: Client,
): Promise<number> {
  const progress = new Progress("sent");
  let done = 0;
  let first = create;
  for (const { tuples, firstLine, lastLine, bytes } of batches) {
    const statements = [...first];
    first = [];
    if (tuples.length > 0) statements.push(insert + tuples.join());
    try {
      if (statements.length === 0) continue;
      const { results } = await client.run({ statements, isTransaction: true });
      // A conflict clause or a trigger may ignore rows.
      done += results.at(-1)?.rows_affected ?? 0;
    } catch (cause) {
      progress.end();
      const code = isTrivetError(cause) ? cause.code : "command-failed";
      const lines = `lines ${firstLine} to ${lastLine}`;
      const state =
        errorTraits(code).outcome === "unknown"
          ? `It is unknown whether ${lines} are in ${table}. All earlier lines are, and no later one is`
          : `Import failed in ${lines}, after inserting ${count(done, "row")} into ${table}`;
      throw new TrivetError(code, `${state}: ${messageOf(cause)}`, { cause });
    }
    progress.add(bytes);
  }
  progress.end();
  return done;
}
