import { isUtf8 } from "node:buffer";
import { createReadStream } from "node:fs";
import { Progress } from "../transfer.ts";

const LINE_END = /\r\n?|\n/g;
/** The first piece must have a file's header and some rows, even if a pipe delivers less at a time. */
export const PIECE_LENGTH_MIN = 32 * 1024;

export function countLineEnds(text: string): number {
  return text.match(LINE_END)?.length ?? 0;
}

/** Yields a file's text in at least one piece. Throws if the file is not in this encoding. */
export async function* decodeFile(path: string, encoding: string): AsyncGenerator<string> {
  const decoder = new TextDecoder(encoding, { fatal: true });
  const progress = new Progress("read");
  let line = 1;
  let piece = "";
  /** Without bytes, it checks that the file does not end within a character. */
  const decode = (bytes?: Buffer): string => {
    try {
      return decoder.decode(bytes, { stream: bytes !== undefined });
    } catch (cause) {
      const isUtf8Expected = decoder.encoding === "utf-8";
      const fault = isUtf8Expected ? explain(bytes, line + countLineEnds(piece)) : `it is not ${encoding}`;
      throw new Error(fault, { cause });
    }
  };
  try {
    for await (const bytes of createReadStream(path)) {
      progress.add(bytes.length);
      piece += decode(bytes);
      // A piece never ends between CR and LF, so that its lines can be counted.
      if (piece.length < PIECE_LENGTH_MIN) continue;
      const whole = piece.endsWith("\r") ? piece.slice(0, -1) : piece;
      yield whole;
      line += countLineEnds(whole);
      piece = piece.slice(whole.length);
    }
    yield piece + decode();
  } finally {
    progress.end();
  }
}

/** Shows the first line that is not UTF-8. `bytes` begin in `firstLine`, perhaps in the middle of a character. */
function explain(bytes: Buffer | undefined, firstLine: number): string {
  const texts = (bytes?.toString("latin1") ?? "").replace(/^[\x80-\xbf]+/, "").split(LINE_END);
  const lines = texts.map((text) => Buffer.from(text, "latin1"));
  const nth = Math.max(
    lines.findIndex((line) => !isUtf8(line)),
    0,
  );
  const readAs = (encoding: string): string =>
    JSON.stringify(new TextDecoder(encoding).decode(lines[nth]).slice(0, 60));
  return `line ${firstLine + nth} is not UTF-8. It reads ${readAs("utf-8")}, or ${readAs("windows-1252")} with --encoding windows-1252. For UTF-16, pass --encoding utf-16`;
}
