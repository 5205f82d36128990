import type { Readable } from "node:stream";

/** Resolves with all bytes of the stream. If it has more than `bytesMax`, destroys it, and resolves with null. */
export async function readAtMost(stream: Readable, bytesMax: number): Promise<Buffer | null> {
  const chunks: Buffer[] = [];
  let bytes = 0;
  for await (const chunk of stream) {
    chunks.push(chunk);
    bytes += chunk.length;
    if (bytes > bytesMax) return null;
  }
  return Buffer.concat(chunks);
}
