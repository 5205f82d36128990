import { chmod, rename, rm, stat, writeFile } from "node:fs/promises";
import { basename, dirname, join } from "node:path";
import { isTrivetError } from "../trivet-error.ts";
import { type Directory, isMediumError } from "./directory.ts";

const TEMPORARY = ".new";

/** Small files that an agent cannot live without are there twice, since media lose single blocks: their names, the one that counts first. */
export function namesOfKept(name: string): readonly string[] {
  return [name, `${name}.copy`];
}

/** What `parse` makes of a file that `keepTwice` wrote; null if there is none. Rejects as `firstSound` does. */
export async function readKept<T>(
  directory: Directory,
  name: string,
  parse: (bytes: Buffer) => T,
): Promise<T | null> {
  const found: Buffer[] = [];
  for (const each of namesOfKept(name)) {
    const bytes = await readWholeFile(directory, each);
    if (bytes !== null) found.push(bytes);
  }
  return found.length === 0 ? null : firstSound(found, parse);
}

/** What `parse` makes of the first of these that it takes. It throws a `TrivetError` at a damaged one: if it takes none, the first of these. */
export function firstSound<T>(found: readonly Buffer[], parse: (bytes: Buffer) => T): T {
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

/** Both are durable when it resolves. What is there already is not written again. The copy comes first: it is never older than the file that it stands in for. */
export async function keepTwice(directory: Directory, name: string, bytes: Uint8Array): Promise<void> {
  for (const each of namesOfKept(name).toReversed()) {
    const present = await readWholeFile(directory, each);
    if (!present?.equals(bytes)) await replaceWholeFile(directory, each, bytes);
  }
}

/** All of a small file; null if there is none. What the medium has lost is empty: damaged, not a reason to end. */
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

/** Puts `bytes` in the place of a file, durably: after a power cut it is the old one or the new one, whole. */
export async function replaceWholeFile(directory: Directory, name: string, bytes: Uint8Array): Promise<void> {
  const temporary = `${name}${TEMPORARY}`;
  // What a crash left of an earlier try may be longer.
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

/** The same for a file that others read, at any path; by default with the mode that it has. Who waits for it never sees half of it. */
export async function replaceFileAt(path: string, text: string, mode?: number): Promise<void> {
  const present = await stat(path).catch(() => null);
  const unfinished = join(dirname(path), `.${basename(path)}${TEMPORARY}`);
  // The text may be secret: no other user may open the file before it has its mode.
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
