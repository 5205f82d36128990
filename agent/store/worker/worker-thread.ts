import { extname } from "node:path";
import { fileURLToPath } from "node:url";
import { Worker } from "node:worker_threads";
import { messageOf } from "../../platform/trivet-error.ts";
import type { WorkerOptions, WorkerReport, WorkerRequest } from "../worker-protocol.ts";
import { WorkerControl } from "./worker-control.ts";

/** The JavaScript heap holds only results. The native stack holds the frames of deeply nested SQL, which overflow the default on ARM. */
const RESOURCE_LIMITS = { maxYoungGenerationSizeMb: 4, maxOldGenerationSizeMb: 192, stackSizeMb: 8 };

export interface WorkerThread {
  readonly control: WorkerControl;
  /** Resolves after the thread's last report: with null if `terminate` ended it, and otherwise with the reason. */
  readonly exited: Promise<string | null>;
  /** Requests from one event loop turn are sent as one message. */
  send(request: WorkerRequest): void;
  /** Ends the thread within milliseconds, unless it is blocked in a system call. */
  terminate(): void;
}

export function startWorker(
  url: URL,
  options: Omit<WorkerOptions, "kind" | "control">,
  onReport: (report: WorkerReport) => void,
): WorkerThread {
  const control = new WorkerControl();
  const workerData: WorkerOptions = { kind: "serve", control: control.buffer, ...options };
  const worker = new Worker(url, { workerData, execArgv: [], resourceLimits: RESOURCE_LIMITS });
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
