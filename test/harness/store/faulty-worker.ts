import fs from "node:fs";
import { join } from "node:path";
import { workerData } from "node:worker_threads";

/**
 * A store worker whose disk fails on demand: SQLite's file access goes through these functions. The file `faults` in the data
 * directory lists the calls that currently fail, with their error ("writeSync ENOSPC"). "exit" ends the thread at the next call.
 * "hang" blocks it in a system call, where it cannot be terminated, until the pipe `pipe` gets a writer. Every sync is recorded in
 * `syncs`, and every start in `starts`.
 */
const directory: string = workerData.directory;
const { readlinkSync, existsSync, readFileSync, appendFileSync, openSync, closeSync } = fs;
const { writeSync, fsyncSync, readSync } = fs;

function injectFault(call: string): void {
  const path = join(directory, "faults");
  if (!existsSync(path)) return;
  const [told, code] = readFileSync(path, "utf8").split(" ");
  if (told === "exit") process.exit(3);
  if (told === "hang") waitForWriter(join(directory, "pipe"));
  if (told === call) throw Object.assign(new Error(`${code}: told to fail`), { code });
}

/** Uses the original calls: `readFileSync` would read the pipe through the patched `fs.readSync`, and hang again. */
function waitForWriter(pipe: string): void {
  const fd = openSync(pipe, "r");
  readSync(fd, Buffer.alloc(1), 0, 1, null);
  closeSync(fd);
}

Object.assign(fs, {
  writeSync: (...parameters: Parameters<typeof writeSync>) => {
    injectFault("writeSync");
    return writeSync(...parameters);
  },
  readSync: (...parameters: Parameters<typeof readSync>) => {
    injectFault("readSync");
    return readSync(...parameters);
  },
  fsyncSync: (fd: number) => {
    injectFault("fsyncSync");
    fsyncSync(fd);
    appendFileSync(join(directory, "syncs"), `${readlinkSync(`/proc/self/fd/${fd}`)}\n`);
  },
});
appendFileSync(join(directory, "starts"), "started\n");
await import("../../../agent/core/store/worker/store-worker.ts");
