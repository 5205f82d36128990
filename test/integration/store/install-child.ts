import { readFile } from "node:fs/promises";
import { join } from "node:path";
import { openSqliteStore } from "../../../agent/core/store/worker/sqlite-store.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { NodeDirectory } from "../../../agent/platform/files/node-directory.ts";
import { interceptedDirectory } from "../../harness/intercepted-directory.ts";
import type { DiskOperation } from "../../harness/memory-directory.ts";

/**
 * Installs the snapshot in argv[3] (its files and `manifest.json`) into the store in argv[2]. Kills this process just before the
 * argv[4]-th call that changes the disk. Prints the number of calls if it finishes.
 */
const [, , directory = "", snapshot = "", killAt = ""] = process.argv;
let calls = 0;

/** The operations whose effect another process can see. */
const CHANGING: ReadonlySet<DiskOperation> = new Set(["open", "write", "rename", "remove", "sync-directory"]);

const killing = interceptedDirectory(await NodeDirectory.open(directory), (operation) => {
  if (!CHANGING.has(operation)) return;
  calls += 1;
  if (calls === Number(killAt)) process.kill(process.pid, "SIGKILL");
});

const store = await openSqliteStore({
  directory,
  logger: { log: () => undefined },
  clock: systemClock,
  files: killing,
});
const manifest = JSON.parse(await readFile(join(snapshot, "manifest.json"), "utf8"));
const receiver = await store.receiveSnapshot(manifest);
for (const { name } of manifest.files) await receiver.write(name, 0, await readFile(join(snapshot, name)));
await receiver.install();
await store.finishInstall();
process.stdout.write(`${calls}\n`);
process.kill(process.pid, "SIGKILL");
