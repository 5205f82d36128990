import { createReadStream } from "node:fs";
import { type CastingContext, parse } from "csv-parse";
import { quoteName, quoteText } from "../../core/store/sql/sql-tokens.ts";
import { count } from "../../platform/text/count.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { Progress } from "../transfer.ts";
import type { SqlClient } from "./sql-client.ts";

/** The limits for one batch of rows. They are far below the API's limits for a request. */
const BYTES_AT_ONCE = 1024 * 1024;
const VALUES_AT_ONCE = 50_000;

/**
 * Imports a CSV file into a table, and creates the table if needed. The first line must hold the column names. Resolves with the
 * number of rows. Rows are inserted in batches, and each batch is atomic. An error states how many rows were already inserted.
 */
export async function importRows(path: string, table: string, client: SqlClient): Promise<number> {
  const file = createReadStream(path);
  const progress = new Progress("read");
  file.on("data", (piece) => progress.add(piece.length));
  // An empty field is NULL and a quoted empty field is an empty string, as in the output of `trivet sql --mode csv`.
  const cast = (value: string, { quoting }: CastingContext): string =>
    value === "" && !quoting ? "NULL" : toLiteral(value);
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
        const create = `CREATE TABLE IF NOT EXISTS ${quoteName(table)} (${columns})`;
        await client.run({ statements: [create], isTransaction: false });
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
    const message = `Import failed after inserting ${count(done, "row")} into ${table}: ${messageOf(error)}`;
    throw new TrivetError(code, message, { cause: error });
  } finally {
    progress.end();
  }
}

function toLiteral(value: string): string {
  if (value.includes("\0"))
    throw new TrivetError(
      "nul-in-sql",
      "A value contains a NUL character, which is not allowed in SQL text.",
    );
  return quoteText(value);
}
