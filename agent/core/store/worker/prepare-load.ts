import { createHash } from "node:crypto";
import { createReadStream } from "node:fs";
import { open, rm, stat, truncate } from "node:fs/promises";
import { dirname } from "node:path";
import { buffer } from "node:stream/consumers";
import { promisify } from "node:util";
import { deflateRaw } from "node:zlib";
import { type Clock, pause } from "../../../platform/clock.ts";
import { parseErrorCode } from "../../../platform/errors.ts";
import { diskSpaceAt } from "../../../platform/files/disk-space.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import type { Loadable } from "../backup/validate-upload.ts";
import { LOAD_CHUNK_BYTES_MAX } from "../data/limits.ts";
import { unpackedPath } from "../data/saved-objects.ts";
import type { LoadCommand } from "../data/types.ts";
import { checkStatement } from "../sql/sql-check.ts";
import type { BackupPart } from "../store.ts";
import { runFileThread, storeWorkerUrl } from "./worker-thread.ts";

/**
 * The disk space that a load needs, in multiples of the file's size. Swapping the file in needs 1 for the chunks and 1 for the assembled
 * file. Copying its rows instead needs 2 more, because the rows pass through the WAL.
 */
const COPIES = { swapped: 2, copied: 4 } as const;

export interface FreeSpace {
  readonly name: string;
  readonly freeBytes: number;
}

interface LoadOptions {
  /** The free space that must remain on the disk. */
  readonly leaveBytes: number;
  readonly only?: BackupPart | undefined;
}

const deflate = promisify(deflateRaw);

/**
 * Verifies that the database at `path` can be loaded, and writes one file per part for `readParts`. Rejects with
 * `not-a-database`, `not-loadable`, `too-expensive` or `no-load-space`.
 */
export async function prepareLoad(
  path: string,
  clock: Clock,
  { leaveBytes, only }: LoadOptions,
): Promise<Loadable> {
  await verifyChecksum(path);
  requireFreeSpace(await ownFreeSpace(path), (await stat(path)).size + leaveBytes);
  const tempPath = `${path}-temp`;
  const job = { kind: "validate", path, tempPath, keysPath: keysFilePath(path), only } as const;
  const checked = await runFileThread(storeWorkerUrl(), clock, job).finally(() =>
    rm(tempPath, { force: true }),
  );
  if (checked.kind === "error") throw loadRefused(checked);
  await requireWritable(checked.schema, clock);
  if (checked.parts.length === 0)
    throw loadRefused({
      code: "not-loadable",
      message: `The file has no ${only} data. To restore what it has, pass --all.`,
    });
  return checked;
}

/** Returns the free bytes that each node needs to load the files from `prepareLoad`. */
export async function bytesToLoad(
  path: string,
  parts: readonly BackupPart[],
  isAdded: boolean,
): Promise<number> {
  let bytes = 0;
  for (const part of parts) {
    const { size } = await stat(part === "sql" ? path : keysFilePath(path));
    bytes += size * (part === "sql" && !isAdded ? COPIES.swapped : COPIES.copied);
  }
  return bytes;
}

export async function ownFreeSpace(path: string): Promise<FreeSpace> {
  return { name: "this node", freeBytes: await diskSpaceAt(dirname(path)).freeBytes() };
}

/** Throws `no-load-space` if the node has less than `bytes` of free space. */
export function requireFreeSpace({ name, freeBytes }: FreeSpace, bytes: number): void {
  const missingBytes = bytes - freeBytes;
  if (missingBytes <= 0) return;
  throw new TrivetError(
    "no-load-space",
    `The database was not loaded: ${name} needs at least ${Math.ceil(missingBytes / 2 ** 20)} MiB more free space. Free some space, for example with DROP TABLE.`,
  );
}

/** The size of an SQLite database file is always a multiple of this. */
const PAGE_BYTES_MIN = 512;
const SHA256_BYTES = 32;

/** Verifies and removes the SHA-256 checksum that `etcdctl snapshot save` appends to its file. */
async function verifyChecksum(path: string): Promise<void> {
  const size = (await stat(path)).size - SHA256_BYTES;
  if (size % PAGE_BYTES_MIN !== 0) return;
  const expected = await buffer(createReadStream(path, { start: size }));
  await truncate(path, size);
  const hash = createHash("sha256");
  for await (const chunk of createReadStream(path)) hash.update(chunk);
  if (hash.digest().equals(expected)) return;
  throw loadRefused({
    code: "not-a-database",
    message: "The file's checksum does not match. Take a new snapshot.",
  });
}

const ORPHAN_HINT =
  " List these rows with: sqlite3 FILE 'PRAGMA foreign_key_check'. Delete them or add the missing rows, then load the file again.";

/** Turns the error result of a load into the error that its client gets. */
export function loadRefused({ code, message }: { code: string; message: string }): TrivetError {
  const hint = code === "constraint" && message.includes(" references a missing row ") ? ORPHAN_HINT : "";
  const text = `The database was not loaded, and nothing was changed. ${message}${hint}`;
  const error = new TrivetError(parseErrorCode(code), text);
  // Pass on the codes that apply to the load as a whole. Any other code is about one statement or row, and becomes `not-loadable`.
  const isAboutLoad = isTrivetError(error, "not-a-database", "too-expensive", "load-superseded");
  return isAboutLoad ? error : new TrivetError("not-loadable", text);
}

/** Rejects a schema that a client would not be allowed to create with SQL. */
async function requireWritable(schema: readonly string[], clock: Clock): Promise<void> {
  for (const sql of schema) {
    const check = checkStatement(sql);
    if (!check.ok)
      throw loadRefused({ ...check, message: `${check.message} Statement: ${sql.slice(0, 200)}.` });
    // Yield to timers and messages between checks, because there may be many long statements.
    await pause(clock, 0);
  }
}

/** Reads the file at `path` as compressed chunks for `LoadCommand`. */
export async function* readChunks(path: string): AsyncGenerator<Uint8Array, void, undefined> {
  const file = await open(path);
  try {
    for (;;) {
      const { bytesRead, buffer } = await file.read(Buffer.allocUnsafe(LOAD_CHUNK_BYTES_MAX));
      if (bytesRead === 0) return;
      yield await deflate(buffer.subarray(0, bytesRead));
    }
  } finally {
    await file.close();
  }
}

type Chunks = Pick<LoadCommand, "chunk" | "keysChunk">;
const EMPTY = new Uint8Array(0);

/** Yields the chunks for each log entry of a load: an empty first chunk, the data, and an end marker. */
export async function* readParts(
  path: string,
  parts: readonly BackupPart[],
): AsyncGenerator<Chunks, void, undefined> {
  const hasKeys = parts.includes("etcd");
  yield { chunk: EMPTY, ...(hasKeys && { keysChunk: EMPTY }) };
  if (parts.includes("sql"))
    for await (const chunk of readChunks(path)) yield { chunk, ...(hasKeys && { keysChunk: EMPTY }) };
  if (hasKeys)
    for await (const keysChunk of readChunks(keysFilePath(path))) yield { chunk: EMPTY, keysChunk };
  yield { chunk: null, ...(hasKeys && { keysChunk: null }) };
}

/** Removes the extra files that `prepareLoad` created next to `path`. */
export async function cleanUpLoad(path: string): Promise<void> {
  for (const extra of [keysFilePath(path), unpackedPath(path)]) await rm(extra, { force: true });
}

function keysFilePath(path: string): string {
  return `${path}-keys`;
}
