import { stat } from "node:fs/promises";
import { extname } from "node:path";
import { fileURLToPath } from "node:url";
import { Worker } from "node:worker_threads";
import type { Clock } from "../../../platform/clock.ts";
import { messageOf, TrivetError } from "../../../platform/trivet-error.ts";
import type { ExportOptions, ExportResult } from "../backup/export-database.ts";
import type { ValidateOptions, ValidateResult } from "../backup/validate-upload.ts";
import { fileTimeoutMs } from "../data/limits.ts";
import type { RowsHash } from "../data/types.ts";
import type { FileCheckResult } from "../engine/database-check.ts";
import type { WorkerOptions, WorkerReport, WorkerRequest } from "../worker-protocol.ts";
import { WorkerControl } from "./worker-control.ts";

/** The heap can be small, because it holds only results. The stack is large, because deeply nested SQL overflows the default on ARM. */
const RESOURCE_LIMITS = { maxYoungGenerationSizeMb: 4, maxOldGenerationSizeMb: 192, stackSizeMb: 8 };

export interface WorkerThread {
  readonly control: WorkerControl;
  /** Resolves when the thread has exited, after its last report. The value is the reason for the exit, or null after `terminate`. */
  readonly exited: Promise<string | null>;
  /** Requests from one event loop turn are sent as one message. */
  send(request: WorkerRequest): void;
  /** Ends the thread within milliseconds, unless it is blocked in a system call. */
  terminate(): void;
}

/** The options of the threads that answer one call after another. */
export type ServerOptions = WorkerOptions | { readonly kind: "report" };

export function startThread(url: URL, workerData: ServerOptions): Worker {
  return new Worker(url, { workerData, execArgv: [], resourceLimits: RESOURCE_LIMITS });
}

export function startWorker(
  url: URL,
  options: Omit<WorkerOptions, "kind" | "control">,
  onReport: (report: WorkerReport) => void,
): WorkerThread {
  const control = new WorkerControl();
  const worker = startThread(url, { kind: "serve", control: control.buffer, ...options });
  const unsent: WorkerRequest[] = [];
  let reason: string | null = "no error was reported";
  worker.on("message", (reports: readonly WorkerReport[]) => {
    for (const report of reports) {
      if (report.kind === "response" && report.bytes > 0) control.take(report.bytes);
      onReport(report);
    }
  });
  worker.on("error", (error) => {
    reason = messageOf(error);
  });
  return {
    control,
    exited: new Promise((resolve) => worker.on("exit", () => resolve(reason))),
    send(request) {
      control.setLastCall(request.id);
      if (unsent.push(request) === 1) process.nextTick(() => worker.postMessage(unsent.splice(0)));
    },
    terminate() {
      reason = null;
      void worker.terminate();
    },
  };
}

/** The entry point of the store's threads. It is next to this module, in the sources and in the bundle. */
export function storeWorkerUrl(): URL {
  return new URL(`./store-worker${extname(fileURLToPath(import.meta.url))}`, import.meta.url);
}

/** A job for `runFileThread`, on database files that nothing else is changing. */
export type FileJob =
  | { readonly kind: "check"; readonly paths: readonly string[] }
  | { readonly kind: "hash"; readonly paths: readonly string[] }
  | ExportOptions
  | ValidateOptions;

export interface FileJobResults {
  readonly check: FileCheckResult;
  readonly hash: RowsHash;
  readonly export: ExportResult;
  readonly validate: ValidateResult;
}

/**
 * Runs `job` in a new thread, so that the store keeps running. `url` is the store worker's entry point, which also handles these jobs.
 * Rejects with `snapshot-failed` if the thread exits without a response, as it does when `signal` aborts.
 */
export async function runFileThread<Job extends FileJob>(
  url: URL,
  clock: Clock,
  job: Job,
  signal?: AbortSignal,
): Promise<FileJobResults[Job["kind"]]> {
  let bytes = 0;
  for (const path of inputPaths(job)) bytes += (await stat(path)).size;
  signal?.throwIfAborted();
  return new Promise((resolve, reject) => {
    const worker = new Worker(url, { workerData: job, execArgv: [], resourceLimits: { stackSizeMb: 8 } });
    const timer = clock.setTimer(fileTimeoutMs(bytes), () => void worker.terminate());
    signal?.addEventListener("abort", () => void worker.terminate());
    let cause: unknown;
    worker.on("message", resolve);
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

function inputPaths(job: FileJob): readonly string[] {
  if (job.kind === "export")
    return [job.sqlPath, job.keysPath ?? job.objects?.objectsPath ?? null].filter((path) => path !== null);
  return job.kind === "validate" ? [job.path] : job.paths;
}
