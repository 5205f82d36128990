import { readdir, rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { syncDirectory, unlessMissing } from "../../../platform/files/directory.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import { LOCK_FILE } from "./instance-lock.ts";
import { QUARANTINE } from "./quarantine.ts";

/**
 * A node that leaves its cluster is retired. The cluster key does not change, so the node erases everything that could reveal a key. The
 * file `left` then keeps the agent from starting, because it would rejoin with the key file that it was given. `trivet.service` erases its
 * credentials when it sees that file.
 */
const MARKER = "left";

/** Durably marks the node as retired. */
export async function markRetired(dataPath: string): Promise<void> {
  await writeFile(join(dataPath, MARKER), "", { flush: true });
  await syncDirectory(dataPath);
}

/** Deletes the files in the data directory, and all in quarantine but the user's tables. `state.db` and the log have keys, too. */
export async function eraseKeys(dataPath: string): Promise<void> {
  const slots = (await unlessMissing(readdir(join(dataPath, QUARANTINE)))) ?? [];
  for (const slot of slots) {
    const path = join(dataPath, QUARANTINE, slot);
    for (const name of await readdir(path))
      if (!name.startsWith("app.db")) await rm(join(path, name), { recursive: true });
    await syncDirectory(path);
  }
  for (const entry of await readdir(dataPath, { withFileTypes: true })) {
    const isKept = entry.isDirectory() || entry.name === MARKER || entry.name === LOCK_FILE;
    if (!isKept) await rm(join(dataPath, entry.name), { force: true });
  }
  await syncDirectory(dataPath);
}

/** Rejects with `cannot-start` if the node is retired. Before that, it finishes an erasure that a power cut may have interrupted. */
export async function requireActive(dataPath: string): Promise<void> {
  if (!(await readdir(dataPath)).includes(MARKER)) return;
  await eraseKeys(dataPath);
  throw new TrivetError(
    "cannot-start",
    `This box has left its cluster, and has erased its keys. To use it again, flash its card. Or delete ${join(dataPath, MARKER)}, and then give the box a cluster key or a join token.`,
  );
}
