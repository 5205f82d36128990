import { stat } from "node:fs/promises";
import { Worker } from "node:worker_threads";
import type { Clock } from "../../platform/clock.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import type { ExportOptions } from "../backup/export-database.ts";
import type { TryLoadOptions } from "../backup/try-load.ts";
import { fileTimeoutMs } from "../data/limits.ts";
import { SqliteError } from "../data/statement-error.ts";
import type { LogPosition } from "../data/types.ts";
import { readCheckedPosition } from "../engine/database-check.ts";
import type { SqliteWasm } from "../engine/sqlite-wasm.ts";

/** A job on database files that are not in use. */
export type FileJob = CheckOptions | ExportOptions | TryLoadOptions;

/**
 * Runs `job` in a new thread, so that the store keeps running. `url` is the store worker's entry point, which also handles these jobs.
 * Rejects with `snapshot-failed` if the thread exits without a response.
 */
export async function runFileThread<Answer>(url: URL, clock: Clock, job: FileJob): Promise<Answer> {
  let bytes = 0;
  for (const path of inputsOf(job)) bytes += (await stat(path)).size;
  return new Promise((resolve, reject) => {
    const worker = new Worker(url, { workerData: job, execArgv: [], resourceLimits: { stackSizeMb: 8 } });
    const timer = clock.setTimer(fileTimeoutMs(bytes), () => void worker.terminate());
    let cause: unknown;
    worker.on("message", (answer: Answer) => resolve(answer));
    worker.on("error", (error) => {
      cause = error;
    });
    // "exit" comes after all messages, so this rejection has no effect if the thread has responded.
    worker.on("exit", () => {
      timer.cancel();
      const message = "The database file worker exited unexpectedly.";
      reject(new TrivetError("snapshot-failed", message, { cause }));
    });
  });
}

function inputsOf(job: FileJob): readonly string[] {
  if (job.kind === "export") return [job.sqlPath, job.keysPath].filter((path) => path !== null);
  return job.kind === "check" ? job.paths : [job.path];
}

/** Verifies database files that are not in use, by calling `runFileThread`. */
export type FileChecker = (paths: readonly string[]) => Promise<FileCheckResult>;

export function createFileChecker(url: URL, clock: Clock): FileChecker {
  return (paths) => runFileThread(url, clock, { kind: "check", paths });
}

/** A job that only verifies database files. */
interface CheckOptions {
  readonly kind: "check";
  readonly paths: readonly string[];
}

/** The common position of all files, or the first problem found. */
export type FileCheckResult =
  | { readonly kind: "sound"; readonly position: LogPosition }
  | { readonly kind: "unsound"; readonly problem: string };

/** Runs in the job's thread, because it reads all the files completely. */
export function checkFiles(wasm: SqliteWasm, { paths }: CheckOptions): FileCheckResult {
  let common: LogPosition | undefined;
  for (const path of paths) {
    try {
      const position = readCheckedPosition(wasm, path);
      if (position === null) return { kind: "unsound", problem: `${path} is not a Trivet database` };
      common ??= position;
      if (position.index !== common.index) {
        return {
          kind: "unsound",
          problem: `${path} is at log entry ${position.index}, expected ${common.index}`,
        };
      }
    } catch (error) {
      if (!(error instanceof SqliteError)) throw error;
      return { kind: "unsound", problem: `${path}: ${messageOf(error)}` };
    }
  }
  return common === undefined
    ? { kind: "unsound", problem: "no database files were found" }
    : { kind: "sound", position: common };
}
