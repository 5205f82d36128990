import { buffer } from "node:stream/consumers";
import { pipeline } from "node:stream/promises";
import { constants, createBrotliCompress, createBrotliDecompress } from "node:zlib";
import * as v from "valibot";
import { object, type Parsed, parse } from "../../core/config/schema.ts";
import { splitLines } from "../../platform/async/split-lines.ts";
import { parseJsonObject } from "../../platform/encoding/codec.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import { invalid, ROWS_BLOB, ROWS_BYTES_MAX, type TableSchema } from "./release.ts";

/**
 * A published table travels in blobs of lines, which are compressed with Brotli. The first line is a header in JSON. Each other line adds or
 * replaces a row, or removes one by its key:
 *
 *     +["tea","Green tea",250]
 *     -["jam"]
 *
 * A *full* blob has all rows. A *patch* leads from one full blob to the next, and names the patch before it. So a release needs to name only
 * the newest patch, however many there have been.
 */

export const ROW_BYTES_MAX = 64 * 1024;
/** A higher quality saves a few percent, but takes seconds. */
const QUALITY = 6;
const CHUNK_LENGTH = 32 * 1024;

const PATCH_HEADER = object({
  /** The hash of the full blob to which the patch applies. */
  from: v.string(),
  previous: v.nullable(ROWS_BLOB),
});
export type PatchHeader = Parsed<typeof PATCH_HEADER>;

/** A full blob's header is its schema, so that the blob's hash covers that too. Only a few lines are in memory at a time. */
export function packRows(header: PatchHeader | TableSchema, lines: Iterable<string>): Promise<Buffer> {
  const params = {
    [constants.BROTLI_PARAM_QUALITY]: QUALITY,
    // Brotli would otherwise choose its method by the size of the first chunk.
    [constants.BROTLI_PARAM_SIZE_HINT]: ROWS_BYTES_MAX,
  };
  return pipeline(joinLines(JSON.stringify(header), lines), createBrotliCompress({ params }), buffer);
}

function* joinLines(first: string, lines: Iterable<string>): Generator<string> {
  let chunk = `${first}\n`;
  for (const line of lines) {
    chunk += `${line}\n`;
    if (chunk.length < CHUNK_LENGTH) continue;
    yield chunk;
    chunk = "";
  }
  yield chunk;
}

/** Yields the lines after the header. Throws `release-failed` if the blob is malformed or too large. */
export async function* unpackRows(blob: Buffer): AsyncGenerator<string> {
  const lines = readLines(blob);
  await lines.next();
  yield* lines;
}

/** Rejects with `release-failed` if the patch is malformed. */
export async function readPatchHeader(patch: Buffer): Promise<PatchHeader> {
  for await (const line of readLines(patch)) return parse(PATCH_HEADER, parseJsonObject(line), invalid);
  throw invalid("a patch is empty");
}

async function* readLines(blob: Buffer): AsyncGenerator<string> {
  let length = 0;
  try {
    for await (const line of splitLines(createBrotliDecompress().end(blob), ROW_BYTES_MAX)) {
      length += line.length + 1;
      if (length > ROWS_BYTES_MAX + ROW_BYTES_MAX) throw invalid("a table is too large");
      yield line;
    }
  } catch (error) {
    throw isTrivetError(error, "release-failed") ? error : invalid("a table's rows cannot be decompressed");
  }
}
