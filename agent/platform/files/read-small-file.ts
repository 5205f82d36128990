import { closeSync, openSync, readSync } from "node:fs";

/** The most that Trivet reads into memory from a file that a user names. Parsing YAML can take 20 times its size. */
const FILE_MIB_MAX = 16;
const CHUNK_BYTES = 64 * 1024;

/**
 * Like `readFileSync`, but throws once the file has more than `FILE_MIB_MAX`. It counts what it reads, because a pipe or a device has no
 * size. A descriptor stays open.
 */
export function readSmallFile(file: string | number): Buffer {
  const descriptor = typeof file === "string" ? openSync(file, "r") : file;
  try {
    const chunk = Buffer.allocUnsafe(CHUNK_BYTES);
    const pieces: Buffer[] = [];
    let bytes = 0;
    for (let length = readSync(descriptor, chunk); length > 0; length = readSync(descriptor, chunk)) {
      pieces.push(Buffer.from(chunk.subarray(0, length)));
      bytes += length;
      if (bytes > FILE_MIB_MAX * 2 ** 20)
        throw new Error(`the file exceeds the limit of ${FILE_MIB_MAX} MiB`);
    }
    return Buffer.concat(pieces);
  } finally {
    if (descriptor !== file) closeSync(descriptor);
  }
}
