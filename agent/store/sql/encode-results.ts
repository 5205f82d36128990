import {
  type JsonValue,
  mapEach,
  type TextParts,
  TextPieces,
  writeJsonTo,
} from "../../platform/json/write-json.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { CommandResult, ResultFormat, SqlValue, StatementResult } from "../data/types.ts";

/** The limit on BLOB bytes in a response with `blob_array`. That format takes up to 4 characters per byte, or a line with `pretty`. */
const BLOB_ARRAY_BYTES_MAX = 256 * 1024;
/** The limit on the JSON of a response. The limits on results do not bound it, because `associative` repeats the column names in each row. */
const CHARACTERS_MAX = 64 * 1024 * 1024;

/**
 * Encodes results as rqlite does: a JSON array with one object per statement. Zero and empty fields are omitted, and a failed statement is
 * `{"error": ...}`. Trivet adds a stable `code` to errors. Throws `answer-too-large`.
 */
export function encodeResults(results: CommandResult, format: ResultFormat): TextParts {
  if (format.blobArray) assertFewBytes(results);
  const text = new TextPieces();
  let characters = 0;
  const add = (part: string): void => {
    characters += part.length;
    if (characters > CHARACTERS_MAX) throw tooLong();
    text.add(part);
  };
  const encoded = results.map((result) => encodeResult(result, format));
  writeJsonTo({ add }, encoded, format.pretty ? 4 : 0, 1);
  return text.parts;
}

/** Wraps encoded results in rqlite's response, `{"results": [...]}`. `seconds` is how long the request took, if the client asked for it. */
export function wrapResults(results: TextParts, { pretty }: ResultFormat, seconds?: number): TextPieces {
  const [line, space] = pretty ? ["\n    ", " "] : ["", ""];
  const text = new TextPieces();
  text.add(`{${line}"results":${space}`);
  for (const part of results) text.add(part);
  if (seconds !== undefined) text.add(`,${line}"time":${space}${seconds}`);
  text.add(pretty ? "\n}" : "}");
  return text;
}

function tooLong(): TrivetError {
  const message = `The response exceeds the limit of ${CHARACTERS_MAX} characters. The request was executed. Omit associative, or select less data.`;
  return new TrivetError("answer-too-large", message);
}

function assertFewBytes(results: CommandResult): void {
  let bytes = 0;
  for (const result of results)
    for (const row of result.kind === "rows" ? result.values : [])
      for (const value of row) bytes += value instanceof Uint8Array ? value.byteLength : 0;
  if (bytes <= BLOB_ARRAY_BYTES_MAX) return;
  throw new TrivetError(
    "answer-too-large",
    `The response has ${bytes} bytes of BLOBs, over the blob_array limit of ${BLOB_ARRAY_BYTES_MAX}. The request was executed. Omit blob_array to get base64.`,
  );
}

function encodeResult(result: StatementResult, format: ResultFormat): JsonValue {
  switch (result.kind) {
    case "error":
      return { error: result.message, code: result.code };
    case "changed": {
      const changed = {
        last_insert_id: unlessZero(result.lastInsertId),
        rows_affected: unlessZero(result.rowsAffected),
      };
      return format.associative ? { ...changed, rows: null } : changed;
    }
    case "rows": {
      const encodeRow = (row: readonly SqlValue[]): readonly JsonValue[] =>
        row.map((value) => encodeValue(value, format));
      if (!format.associative) {
        return {
          columns: result.columns,
          types: result.types,
          values: result.values.length > 0 ? mapEach(result.values, encodeRow) : undefined,
        };
      }
      const byColumn = (cells: readonly JsonValue[]): JsonValue =>
        Object.fromEntries(result.columns.map((column, index) => [column, cells[index] ?? null]));
      return {
        types: byColumn(result.types),
        rows: mapEach(result.values, (row) => byColumn(encodeRow(row))),
      };
    }
    case "session":
      return { session: result.id };
    case "objects":
      return { revision: result.revision, uids: result.uids };
    case "kv":
      return { revision: result.revision };
  }
}

function encodeValue(value: SqlValue, { blobArray }: ResultFormat): JsonValue {
  if (!(value instanceof Uint8Array)) return value;
  return blobArray ? Array.from(value) : Buffer.from(value).toString("base64");
}

function unlessZero(count: number | bigint): number | bigint | undefined {
  return Number(count) === 0 ? undefined : count;
}
