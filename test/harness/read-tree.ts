import { readdir, readFile, stat } from "node:fs/promises";
import { join } from "node:path";

/** Resolves with the text of each file below `directory`, by its relative path. The lock of the fleet's commands is left out. */
export async function readTree(directory: string): Promise<Readonly<Record<string, string>>> {
  const tree: Record<string, string> = {};
  for (const name of await readdir(directory, { recursive: true })) {
    const path = join(directory, name);
    if (name !== ".fleet.lock" && (await stat(path)).isFile()) tree[name] = await readFile(path, "utf8");
  }
  return tree;
}
