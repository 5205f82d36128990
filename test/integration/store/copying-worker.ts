import fs from "node:fs";
import { syncBuiltinESMExports } from "node:module";
import { join } from "node:path";
import { workerData } from "node:worker_threads";

/**
 * A store worker that saves what a kill would leave behind. While the directory `DATA-killed` exists, the data directory is copied
 * into it before each sync and each rename.
 */
const directory: string = workerData.directory;
const copies = `${directory}-killed`;
let calls = 0;

for (const name of ["fsyncSync", "fdatasyncSync", "renameSync"] as const) {
  const apply = (original: () => void, _: unknown, args: unknown[]): void => {
    calls += 1;
    if (fs.existsSync(copies)) fs.cpSync(directory, join(copies, String(calls)), { recursive: true });
    Reflect.apply(original, fs, args);
  };
  Object.assign(fs, { [name]: new Proxy(fs[name] as () => void, { apply }) });
}
syncBuiltinESMExports();
await import("../../../agent/core/store/worker/store-worker.ts");
