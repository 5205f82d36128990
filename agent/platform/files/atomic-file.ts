import { createHash } from "node:crypto";
import { chmod, rename, rm, stat, writeFile } from "node:fs/promises";
import { basename, dirname, join } from "node:path";
import { anyObject, type Codec, convert, json, object, text, where, withFormat } from "../encoding/codec.ts";
import { isTrivetError } from "../trivet-error.ts";
import { type Directory, isMediumError } from "./directory.ts";

const TEMPORARY = ".new";

/** Returns the names of a critical file and its backup copy, in that order. The copy exists because disks can lose single blocks. */
export function namesWithBackup(name: string): readonly string[] {
  return [name, `${name}.copy`];
}

/** Reads and parses a file written by `writeWithBackup`. Resolves with null if neither copy exists, and rejects if none is valid. */
export async function readWithBackup<T>(
  directory: Directory,
  name: string,
  parse: (bytes: Buffer) => T,
): Promise<T | null> {
  const found: Buffer[] = [];
  for (const each of namesWithBackup(name)) {
    const bytes = await readWholeFile(directory, each);
    if (bytes !== null) found.push(bytes);
  }
  return found.length === 0 ? null : firstValid(found, parse);
}

/** Returns the first candidate that parses. `parse` must throw a `TrivetError` for corrupt data. If all fail, throws the first error. */
export function firstValid<T>(found: readonly Buffer[], parse: (bytes: Buffer) => T): T {
  let first: unknown = null;
  for (const bytes of found) {
    try {
      return parse(bytes);
    } catch (error) {
      if (!isTrivetError(error)) throw error;
      first ??= error;
    }
  }
  throw first;
}

/** Durably writes a file and its backup copy, unless they are unchanged. The copy is written first, so it is never older than the file. */
export async function writeWithBackup(directory: Directory, name: string, bytes: Uint8Array): Promise<void> {
  for (const each of namesWithBackup(name).toReversed()) {
    const present = await readWholeFile(directory, each);
    if (!present?.equals(bytes)) await replaceWholeFile(directory, each, bytes);
  }
}

/** Reads a small file, or resolves with null if it is missing. Unreadable blocks yield an empty buffer, which callers see as corrupt. */
export async function readWholeFile(directory: Directory, name: string): Promise<Buffer | null> {
  if (!(await directory.list()).includes(name)) return null;
  try {
    const file = await directory.open(name);
    return await file
      .size()
      .then((bytes) => file.read(0, bytes))
      .finally(() => file.close());
  } catch (error) {
    if (isMediumError(error)) return Buffer.alloc(0);
    throw error;
  }
}

/** Replaces a file atomically and durably. After a power cut, the file has either the old or the new contents. */
export async function replaceWholeFile(directory: Directory, name: string, bytes: Uint8Array): Promise<void> {
  const temporary = `${name}${TEMPORARY}`;
  // Remove the temporary file that a crash may have left, since it may be longer than the new contents.
  if ((await directory.list()).includes(temporary)) await directory.remove(temporary);
  const file = await directory.open(temporary);
  try {
    await file.write(0, bytes);
    await file.sync();
  } finally {
    await file.close();
  }
  await directory.rename(temporary, name);
  await directory.sync();
}

/** Atomically replaces a file at any path, so that readers never see partial contents. `mode` defaults to the existing file's mode. */
export async function replaceFileAt(path: string, text: string, mode?: number): Promise<void> {
  const present = await stat(path).catch(() => null);
  const unfinished = join(dirname(path), `.${basename(path)}${TEMPORARY}`);
  // The text may be secret, so create a new, private file and set its final mode afterwards.
  await rm(unfinished, { force: true });
  try {
    await writeFile(unfinished, text, { flush: true, flag: "wx", mode: 0o600 });
    await chmod(unfinished, mode ?? present?.mode ?? 0o644);
    await rename(unfinished, path);
  } catch (error) {
    await rm(unfinished, { force: true });
    throw error;
  }
}

/** A codec for the JSON file `{"format": 1, "sha256": "...", "record": {...}}`. Decoding fails if the record's checksum is wrong. */
export function checksummedJson<T>(format: number, codec: Codec<T>): Codec<T> {
  const file = where(
    withFormat(format, object({ sha256: text, record: anyObject })),
    "a matching checksum",
    ({ sha256, record }) => sha256 === checksumOf(record),
  );
  const store = (value: T) => {
    const record = anyObject.read(codec.write(value));
    return { sha256: checksumOf(record), record };
  };
  return json(convert(file, store, ({ record }) => codec.read(record)));
}

function checksumOf(record: object): string {
  return createHash("sha256").update(JSON.stringify(record)).digest("hex");
}
