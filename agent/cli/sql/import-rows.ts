import { createReadStream } from "node:fs";
import { type CastingContext, parse } from "csv-parse";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { quoteName, quoteText } from "../../store/sql/sql-tokens.ts";
import type { SqlClient } from "./sql-client.ts";

/** Far below what one request may have. */
const BYTES_AT_ONCE = 1024 * 1024;
const VALUES_AT_ONCE = 50_000;

export interface ImportOptions {
  readonly path: string;
  readonly table: string;
  readonly client: SqlClient;
  /** Called with the bytes that have been read since the last time. */
  readonly onRead: (bytes: number) => void;
}

/**
 * Puts the rows of a CSV file, whose first line has the names of the columns, into a table, which is made if there is none. Resolves with their
 * number. Rows go in by the thousand, each time all or none. Rejects as a write does, with how many rows were put in before.
 */
export async function importRows({ path, table, client, onRead }: ImportOptions): Promise<number> {
  const file = createReadStream(path);
  file.on("data", (piece) => onRead(piece.length));
  // Between quotes, nothing is a text, and without them it is NULL: so `trivet sql --mode csv` writes them, too.
  const cast = (value: string, { quoting }: CastingContext): string =>
    value === "" && !quoting ? "NULL" : textOf(value);
  const rows = file.pipe(parse({ bom: true, cast, cast_date: false, skip_empty_lines: true }));
  file.on("error", (error) => rows.destroy(error));
  let [into, done, bytes, values] = ["", 0, 0, 0];
  let waiting: string[] = [];
  const send = async (): Promise<void> => {
    if (waiting.length === 0) return;
    await client.run({ statements: [`${into} VALUES ${waiting.join(",")}`], isTransaction: true });
    done += waiting.length;
    [waiting, bytes, values] = [[], 0, 0];
  };
  try {
    for await (const row of rows as AsyncIterable<readonly string[]>) {
      if (into === "") {
        const names = row.map((text) => quoteName(text.slice(1, -1).replaceAll("''", "'")));
        const columns = names.map((name) => `${name} TEXT`).join(", ");
        await client.run({
          statements: [`CREATE TABLE IF NOT EXISTS ${quoteName(table)} (${columns})`],
          isTransaction: false,
        });
        into = `INSERT INTO ${quoteName(table)} (${names.join(", ")})`;
        continue;
      }
      const text = `(${row.join(",")})`;
      waiting.push(text);
      bytes += Buffer.byteLength(text);
      values += row.length;
      if (bytes >= BYTES_AT_ONCE || values >= VALUES_AT_ONCE) await send();
    }
    await send();
    return done;
  } catch (error) {
    const code = error instanceof TrivetError ? error.code : "command-failed";
    throw new TrivetError(
      code,
      `Import failed after inserting ${done} rows into ${table}: ${messageOf(error)}`,
      {
        cause: error,
      },
    );
  }
}

function textOf(value: string): string {
  if (value.includes("\0"))
    throw new TrivetError(
      "nul-in-sql",
      "A value contains a NUL character, which is not allowed in SQL text.",
    );
  return quoteText(value);
}
