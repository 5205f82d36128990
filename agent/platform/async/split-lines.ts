import { TrivetError } from "../trivet-error.ts";

/**
 * Yields the lines of a stream that end in a line feed. `node:readline` has no limit, and also splits at U+2028, which JSON
 * does not escape. Throws `too-large` at a line of more than `bytesMax`.
 */
export async function* splitLines(chunks: AsyncIterable<Buffer>, bytesMax: number): AsyncGenerator<string> {
  let pieces: Buffer[] = [];
  let bytes = 0;
  for await (let chunk of chunks) {
    for (let end = chunk.indexOf("\n"); end >= 0; end = chunk.indexOf("\n")) {
      yield Buffer.concat([...pieces, chunk.subarray(0, end)]).toString();
      pieces = [];
      bytes = 0;
      chunk = chunk.subarray(end + 1);
    }
    pieces.push(chunk);
    bytes += chunk.length;
    if (bytes > bytesMax) throw new TrivetError("too-large", `A line exceeds ${bytesMax} bytes.`);
  }
}
