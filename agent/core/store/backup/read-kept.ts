import { createReadStream, existsSync } from "node:fs";
import { stat } from "node:fs/promises";
import type { Readable } from "node:stream";
import { splitLines } from "../../../platform/async/split-lines.ts";
import { VALUE_BYTES_MAX } from "../data/limits.ts";
import { type ReplacedPaths, replacedPath } from "../data/replaced.ts";
import { type SavedItem, unpackedPath } from "../data/saved-objects.ts";

/** Reads, on the main thread, the files that the store's threads have written during a restore. */

export interface OpenFile {
  readonly content: Readable;
  readonly size: number;
}

export async function openFile(path: string): Promise<OpenFile> {
  return { size: (await stat(path)).size, content: createReadStream(path) };
}

/** Returns the files that this node has kept for that revision of `REPLACED_KEY`. */
export function findReplacedPaths(directory: string, revision: number): ReplacedPaths {
  const parts = ["sql", "etcd", "objects"] as const;
  const all = parts.map((part) => [part, replacedPath(directory, revision, part)] as const);
  return Object.fromEntries(all.filter(([, path]) => existsSync(path)));
}

/** True if `prepareLoad` has found objects, tokens or retained messages in the backup. */
export function hasItems(backupPath: string): boolean {
  return existsSync(unpackedPath(backupPath));
}

export async function* readItems(backupPath: string): AsyncGenerator<SavedItem> {
  if (!hasItems(backupPath)) return;
  for await (const line of splitLines(createReadStream(unpackedPath(backupPath)), VALUE_BYTES_MAX))
    yield JSON.parse(line);
}
