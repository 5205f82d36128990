import type { Clock } from "../../platform/clock.ts";
import { type JsonValue, mapEach, TextPieces, writeJsonInTurns } from "../../platform/json/write-json.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { CommandResult, SqlValue, StatementResult } from "../data/types.ts";

/** The response format that the client requested. */
interface ResultFormat {
  /** Rows as objects by column name instead of arrays. */
  readonly associative: boolean;
  /** BLOBs as arrays of bytes instead of base64 text. */
  readonly blobArray: boolean;
  readonly pretty: boolean;
  /** How long the request took; undefined unless the client asked. */
  readonly seconds: number | undefined;
}

/** Rows are nested this deep in the response (`results` > result > `values` or `rows` > row). Encoding can pause after each row. */
const ROWS_DEPTH = 4;
/** The limit on BLOB bytes in a response with `blob_array`. That format takes up to 4 characters per byte, or a line with `pretty`. */
const BLOB_ARRAY_BYTES_MAX = 256 * 1024;
/** A response of up to about this many characters is encoded in one step. The length estimate adds `CELL_CHARACTERS` per value. */
const PLAIN_CHARACTERS_MAX = 16 * 1024;
const CELL_CHARACTERS = 8;

/**
 * Encodes rqlite's response, `{"results": [...]}`, with one object per statement. As in rqlite, zero and empty fields are omitted and a
 * failed statement is `{"error": ...}`. Trivet adds a stable `code` to errors. Rejects with `answer-too-large`.
 */
export async function encodeResults(
  results: CommandResult,
  format: ResultFormat,
  clock: Pick<Clock, "nowMs" | "defer">,
): Promise<TextPieces> {
  if (format.blobArray) assertFewBytes(results);
  const map: MapList = isPlain(results) ? mapAll : mapEach;
  const body = { results: map(results, (result) => encodeResult(result, format, map)), time: format.seconds };
  const [text, indent] = [new TextPieces(), format.pretty ? 4 : 0];
  if (map === mapAll) text.add(JSON.stringify(body, null, indent));
  else await writeJsonInTurns(text, body, { indent, depth: ROWS_DEPTH, clock });
  return text;
}

type MapList = typeof mapEach;

const mapAll: MapList = (items, map) => items.map(map);

/** True if `JSON.stringify` can encode the results: they are small and contain no BigInt or infinity. */
function isPlain(results: CommandResult): boolean {
  let budget = PLAIN_CHARACTERS_MAX;
  const fits = (value: SqlValue): boolean => {
    budget -= CELL_CHARACTERS + (typeof value === "string" || value instanceof Uint8Array ? value.length : 0);
    return budget > 0 && typeof value !== "bigint" && (typeof value !== "number" || Number.isFinite(value));
  };
  return results.every((result) => {
    if (result.kind === "changed") return fits(result.lastInsertId);
    return (
      result.kind === "rows" && result.values.every((row) => result.columns.every(fits) && row.every(fits))
    );
  });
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

function encodeResult(result: StatementResult, format: ResultFormat, map: MapList): JsonValue {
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
          values: result.values.length > 0 ? map(result.values, encodeRow) : undefined,
        };
      }
      const byColumn = (cells: readonly JsonValue[]): JsonValue =>
        Object.fromEntries(result.columns.map((column, index) => [column, cells[index] ?? null]));
      return {
        types: byColumn(result.types),
        rows: map(result.values, (row) => byColumn(encodeRow(row))),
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
