import { once } from "node:events";
import { watch } from "node:fs";
import { readdir, stat } from "node:fs/promises";
import { join } from "node:path";
import { unlessMissing } from "../../platform/files/directory.ts";
import { isArchiveName } from "../../protocol/kubernetes/names.ts";
import { IMAGES_DIRECTORY } from "./box-layout.ts";

/** A file with images, as `docker save` writes it. */
interface Archive {
  readonly name: string;
  /** Changes whenever the file changes. */
  readonly stamp: string;
  readonly mtimeMs: number;
}

/** Lists the archives in `IMAGES_DIRECTORY`, oldest first. */
export async function listArchives(): Promise<readonly Archive[]> {
  const archives: Archive[] = [];
  for (const name of ((await unlessMissing(readdir(IMAGES_DIRECTORY))) ?? []).filter(isArchiveName).sort()) {
    const file = await unlessMissing(stat(join(IMAGES_DIRECTORY, name)));
    if (file?.isFile())
      archives.push({ name, stamp: `${name} ${file.size} ${file.mtimeMs}`, mtimeMs: file.mtimeMs });
  }
  return archives.sort((a, b) => a.mtimeMs - b.mtimeMs);
}

/** Calls `onChange` whenever an archive appears or disappears, until `signal` aborts. Rejects if the directory cannot be watched. */
export async function watchArchives(signal: AbortSignal, onChange: () => void): Promise<void> {
  const watcher = watch(IMAGES_DIRECTORY, { signal }, (event, name) => {
    if (event === "rename" && isArchiveName(name ?? "")) onChange();
  });
  await once(watcher, "close");
}
