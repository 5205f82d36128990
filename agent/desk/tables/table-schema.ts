import { UsageError } from "../../cli/command.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { guessTypes, parseDeclaredType, type TypeGuess } from "../../cli/tables/column-type.ts";
import type { Field } from "../../cli/tables/convert-value.ts";
import { DATES } from "../../cli/tables/notations.ts";
import { placeOf, type Source } from "../../cli/tables/source.ts";
import { withUnjournaled } from "../../core/store/engine/sqlite-connection.ts";
import type { SqliteWasm } from "../../core/store/engine/sqlite-wasm.ts";
import { readSqlShape, splitStatements } from "../../core/store/sql/sql-shape.ts";
import { tokenizeSql } from "../../core/store/sql/sql-tokens.ts";
import { messageOf } from "../../platform/trivet-error.ts";
import type { TableSchema } from "../../protocol/apps/release.ts";
import { unpackRows } from "../../protocol/apps/rows-blob.ts";

/** Decides a published table's columns. All functions throw a `UsageError` for bad input. */

/** A table's columns as the desk checks them. A release has fewer types, because sites of every version must read it. */
export interface Layout {
  readonly columns: readonly Omit<Field, "place">[];
  readonly key: readonly string[];
}

const OLD_ROWS_SAMPLED = 1_000;

/** Returns the tables that a file of SQL creates, by their names in lower case. It ignores the other statements. */
export function readSchemas(path: string, wasm: SqliteWasm): ReadonlyMap<string, Layout> {
  const creations = splitStatements(tokenizeSql(readTextFile(path))).filter((sql) => {
    const { verb, tokens } = readSqlShape(sql);
    return verb === "CREATE" && tokens.keyword(1) === "TABLE";
  });
  const found = withUnjournaled(wasm, ":memory:", (database) => {
    try {
      for (const sql of creations) database.run(sql);
    } catch (error) {
      throw new UsageError(`${path} is invalid: ${messageOf(error)}`);
    }
    return database.readRows(`SELECT lower(t.name), c.name, c.type, c."notnull", c.pk
      FROM sqlite_schema AS t, pragma_table_info(t.name) AS c WHERE t.type = 'table' ORDER BY c.cid`);
  });
  const schemaOf = (table: string): Layout => {
    const own = found.filter(([each]) => each === table);
    const key = own
      .filter(([, , , , pk]) => pk !== "0")
      .sort((one, other) => Number(one[4]) - Number(other[4]));
    return {
      columns: own.map(([, name = "", type = "", notNull]) => ({
        name,
        type: parseDeclaredType(type),
        origin: "declared",
        isRequired: notNull === "1",
      })),
      key: key.map(([, name = ""]) => name),
    };
  };
  return new Map(found.map(([table = ""]) => [table, schemaOf(table)]));
}

/**
 * Returns the layout for a source that has none declared. The columns of the list that it replaces keep their order and their types. The
 * other columns get the types that their values suggest, and the first column of a new table is its key.
 */
export async function inferLayout(
  source: Source,
  before: TableSchema | undefined,
  oldBlob: Buffer | null | undefined,
): Promise<Layout> {
  const key = before?.key ?? source.columns.slice(0, 1).map(({ name }) => name);
  const oldRows = oldBlob ? await sampleRows(oldBlob) : [];
  const kept = (before?.columns ?? []).flatMap((column, nth): Layout["columns"] => {
    const own = source.columns[placeOf(source, column.name)];
    if (!own && !key.includes(column.name)) return [];
    // A release has no type for dates, so its values must tell.
    const isDate = column.type === "TEXT" && (own?.type ? own.type === "DATE" : areDates(oldRows, nth));
    return [{ ...column, type: isDate ? "DATE" : column.type, origin: own?.type ? "declared" : "kept" }];
  });
  let guesses: readonly TypeGuess[] | undefined;
  const added = source.columns.flatMap(({ name, type }, nth): Layout["columns"] => {
    if (placeOf({ columns: kept }, name) >= 0) return [];
    if (type) return [{ name, type, origin: "declared", isRequired: false }];
    guesses ??= guessTypes(source);
    const guessed = key.includes(name) ? guesses[nth]?.keyType : guesses[nth]?.type;
    return [{ name, type: guessed ?? "TEXT", origin: "guessed", isRequired: false }];
  });
  return { columns: [...kept, ...added], key };
}

async function sampleRows(blob: Buffer): Promise<readonly (readonly unknown[])[]> {
  const rows: (readonly unknown[])[] = [];
  for await (const line of unpackRows(blob)) {
    rows.push(JSON.parse(line.slice(1)));
    if (rows.length === OLD_ROWS_SAMPLED) break;
  }
  return rows;
}

/** True if a column has only dates as SQLite writes them. Apps may rely on any other form that it has had, so that must stay. */
function areDates(rows: readonly (readonly unknown[])[], nth: number): boolean {
  const values = rows.flatMap((row) => row[nth] ?? []);
  return values.length > 0 && values.every((value) => DATES.read(String(value), "dmy") === value);
}

export function describeSchema({ columns, key }: TableSchema): string {
  return `${columns.map(({ name, type, isRequired }) => `${name} ${type}${isRequired ? " NOT NULL" : ""}`).join(", ")}; key ${key.join(", ")}`;
}
