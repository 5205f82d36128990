import { mkdtempDisposableSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { DatabaseSync } from "node:sqlite";
import { importRows } from "../../../agent/cli/sql/import-rows.ts";
import type { SqlClient } from "../../../agent/cli/sql/sql-client.ts";
import type { CsvFormat } from "../../../agent/cli/tables/csv-flags.ts";
import { readCsv } from "../../../agent/cli/tables/read-csv.ts";
import { RowSpool } from "../../../agent/cli/tables/row-spool.ts";
import { loadSqliteWasm } from "../../../agent/core/store/engine/sqlite-wasm.ts";
import { toList } from "../../../agent/desk/tables/table-lines.ts";
import { inferLayout, readSchemas } from "../../../agent/desk/tables/table-schema.ts";
import { ROWS_BYTES_MAX, type TableSchema } from "../../../agent/protocol/apps/release.ts";
import { packRows } from "../../../agent/protocol/apps/rows-blob.ts";

/** Reads a file into the table `item`, as `trivet import` does and as `trivet table publish` does. */

export type Rows = readonly Readonly<Record<string, unknown>>[];
export type Published = { readonly schema: TableSchema; readonly lines: readonly string[] };

export interface Options extends Partial<CsvFormat> {
  /** The definitions of the table's columns. Without them, the table is new. */
  readonly columns?: string;
}

const wasm = await loadSqliteWasm();

function formatOf({ encoding = "utf-8", decimal, dates, hasOnlyRows = false }: Options): CsvFormat {
  return { encoding, decimal, dates, hasOnlyRows };
}

async function withFile<T>(content: string | Buffer, use: (path: string) => Promise<T>): Promise<T> {
  using directory = mkdtempDisposableSync(join(tmpdir(), "trivet-csv-"));
  const path = join(directory.path, "item.csv");
  writeFileSync(path, content);
  return await use(path);
}

/** Runs the requests of an import on a local database. */
export function clientOf(database: DatabaseSync): Pick<SqlClient, "run"> {
  return {
    async run({ statements }) {
      const results = statements.map((sql) =>
        sql.startsWith("SELECT")
          ? { values: database.prepare(sql).all().map(Object.values) }
          : { rows_affected: Number(database.prepare(sql).run().changes) },
      );
      return { results };
    },
  };
}

export function importInto(
  client: Pick<SqlClient, "run">,
  content: string | Buffer,
  options: Options = {},
): Promise<number> {
  return withFile(content, (path) => importRows({ path, table: "item", format: formatOf(options) }, client));
}

export async function imported(content: string | Buffer, options: Options = {}): Promise<Rows> {
  using database = new DatabaseSync(":memory:");
  if (options.columns) database.exec(`CREATE TABLE item (${options.columns})`);
  await importInto(clientOf(database), content, options);
  const rows = database.prepare("SELECT * FROM item ORDER BY 1").all();
  return rows.map((row) => ({ ...row }));
}

export async function publish(
  content: string | Buffer,
  options: Options = {},
  before?: Published,
): Promise<Published> {
  using spool = new RowSpool(ROWS_BYTES_MAX);
  const source = await withFile(content, (path) => readCsv({ path, format: formatOf(options) }, spool));
  const schemas = options.columns
    ? await withFile(`CREATE TABLE item (${options.columns})`, async (path) => readSchemas(path, wasm))
    : null;
  const oldBlob = before && (await packRows(before.schema, before.lines));
  const layout = schemas?.get("item") ?? (await inferLayout(source, before?.schema, oldBlob));
  const { schema, lines } = toList("item", source, layout);
  return { schema, lines: [...lines] };
}

export async function published(
  content: string | Buffer,
  options: Options = {},
  before?: Published,
): Promise<Rows> {
  const { schema, lines } = await publish(content, options, before);
  return lines.map((line) => {
    const values = JSON.parse(line.slice(1));
    return Object.fromEntries(schema.columns.map(({ name }, nth) => [name, values[nth]]));
  });
}
