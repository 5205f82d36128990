import type { Clock } from "../../../platform/clock.ts";
import {
  type JsonValue,
  mapEach,
  TextPieces,
  writeJsonInTurns,
} from "../../../platform/encoding/write-json.ts";
import { InvariantError } from "../../../platform/invariant.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import type { CommandResult, ResultFormat, SqlValue, StatementResult } from "../data/types.ts";

/** Rows are nested this deep in the response (`results` > result > `values` or `rows` > row). Encoding can pause after each row. */
const ROWS_DEPTH = 4;
/** The limit on BLOB bytes in a response with `blob_array`. Each byte then takes up to 4 characters, or a whole line with `pretty`. */
const BLOB_ARRAY_BYTES_MAX = 256 * 1024;
/** The limit on the total size of column names with `associative`. Every row repeats the names, and no other limit counts those copies. */
const NAME_BYTES_MAX = 64 * 1024 * 1024;
/** A response of up to about this many characters is encoded in one step. The length estimate adds `CELL_CHARACTERS` per value. */
const PLAIN_CHARACTERS_MAX = 16 * 1024;
const CELL_CHARACTERS = 8;

/**
 * Encodes rqlite's response, `{"results": [...]}`, with one object per statement. As in rqlite, zero and empty fields are omitted and a
 * failed statement is `{"error": ...}`. Trivet adds a stable `code` to errors. `seconds` is the duration of the request, and is passed only
 * if the client asked for it. Rejects with `answer-too-large`.
 */
export async function encodeResults(
  results: CommandResult,
  format: ResultFormat,
  clock: Pick<Clock, "nowMs" | "defer">,
  seconds?: number,
): Promise<string | TextPieces> {
  const small = encodeIfSmall(results, format, seconds);
  if (small !== null) return small;
  assertFormatFits(results, format);
  const body = {
    results: mapEach(results, (result) => encodeResult(result, format, mapEach)),
    time: seconds,
  };
  const text = new TextPieces();
  await writeJsonInTurns(text, body, { indent: format.pretty ? 4 : 0, depth: ROWS_DEPTH, clock });
  return text;
}

/** A synchronous version of `encodeResults` for small results. Returns null if `isPlain` rejects the results. */
export function encodeIfSmall(results: CommandResult, format: ResultFormat, seconds?: number): string | null {
  if (!isPlain(results)) return null;
  const body = { results: results.map((result) => encodeResult(result, format, mapAll)), time: seconds };
  return JSON.stringify(body, null, format.pretty ? 4 : 0);
}

type MapList = typeof mapEach;

const mapAll: MapList = (items, map) => items.map(map);

/** True if the results are small, are of kind "rows" or "changed", and have no BigInt or infinity, which `JSON.stringify` cannot write. */
function isPlain(results: CommandResult): boolean {
  let budget = PLAIN_CHARACTERS_MAX;
  const fits = (value: SqlValue): boolean => {
    budget -= CELL_CHARACTERS + (typeof value === "string" || value instanceof Uint8Array ? value.length : 0);
    return budget > 0 && typeof value !== "bigint" && (typeof value !== "number" || Number.isFinite(value));
  };
  return results.every((result) => {
    if (result.kind !== "rows") return result.kind === "changed" && fits(result.lastInsertId);
    const { columns, values } = result;
    return columns.every(fits) && values.every((row) => columns.every(fits) && row.every(fits));
  });
}

function assertFormatFits(results: CommandResult, { associative, blobArray }: ResultFormat): void {
  let blobBytes = 0;
  let nameBytes = 0;
  for (const { columns, values } of results.filter((result) => result.kind === "rows")) {
    if (associative) nameBytes += values.length * Buffer.byteLength(columns.join(""));
    for (const row of blobArray ? values : [])
      for (const value of row) blobBytes += value instanceof Uint8Array ? value.byteLength : 0;
  }
  if (blobBytes <= BLOB_ARRAY_BYTES_MAX && nameBytes <= NAME_BYTES_MAX) return;
  const message =
    nameBytes > NAME_BYTES_MAX
      ? `The response has ${nameBytes} bytes of column names, over the limit of ${NAME_BYTES_MAX}. The request was executed. Omit associative.`
      : `The response has ${blobBytes} bytes of BLOBs, over the blob_array limit of ${BLOB_ARRAY_BYTES_MAX}. The request was executed. Omit blob_array to get base64.`;
  throw new TrivetError("answer-too-large", message);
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
    default:
      throw new InvariantError(`SQL has a result of the kind ${result.kind}`);
  }
}

function encodeValue(value: SqlValue, { blobArray }: ResultFormat): JsonValue {
  if (!(value instanceof Uint8Array)) return value;
  return blobArray ? Array.from(value) : Buffer.from(value).toString("base64");
}

function unlessZero(count: number | bigint): number | bigint | undefined {
  return Number(count) === 0 ? undefined : count;
}
