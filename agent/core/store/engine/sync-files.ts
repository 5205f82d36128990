import fs from "node:fs";
import { invariant } from "../../../platform/invariant.ts";

/** Opens a file for the duration of `use`. This blocks, so only the store's threads may call it. A new file gets mode 0600. */
export function withFile<T>(path: string, flags: "r" | "r+" | "w", use: (file: number) => T): T {
  const file = fs.openSync(path, flags, 0o600);
  try {
    return use(file);
  } finally {
    fs.closeSync(file);
  }
}

/** Fills `into` with the bytes at `offset`. The file must be long enough. */
export function readWhole<Bytes extends Uint8Array>(file: number, into: Bytes, offset: number): Bytes {
  for (let at = 0; at < into.length;) {
    const read = fs.readSync(file, into, at, into.length - at, offset + at);
    invariant(read > 0, "a file was truncated while it was read");
    at += read;
  }
  return into;
}

/** Returns the offset after the written bytes. */
export function writeWhole(file: number, bytes: Uint8Array, offset: number): number {
  for (let at = 0; at < bytes.length;) at += fs.writeSync(file, bytes, at, bytes.length - at, offset + at);
  return offset + bytes.length;
}
