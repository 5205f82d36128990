import { constants, getPriority, setPriority } from "node:os";
import type { MessagePort } from "node:worker_threads";
import { messageOf } from "../../../platform/trivet-error.ts";
import { WORKER_MEMORY_MAX } from "../data/limits.ts";
import { StatementError } from "../data/statement-error.ts";
import type { QueryResponse } from "../data/types.ts";
import { findEngineInternals } from "../engine/engine-internals.ts";
import { type SqliteWasm, withMemoryLimit } from "../engine/sqlite-wasm.ts";
import { callFailed, type WorkerResponse } from "../worker-protocol.ts";
import { querySnapshot, type SnapshotQuery } from "./snapshot-query.ts";

/** A report gets a third of the CPU that another thread does. With less, it would time out on a busy machine. */
const NICENESS = 5;

export type ReportResponse =
  | { readonly results: QueryResponse; readonly ranMs: number; readonly isBloated: boolean }
  | { readonly error: NonNullable<WorkerResponse["error"]> };

/** The body of a report thread: it answers each `SnapshotQuery` with a `ReportResponse`. It must be replaced after an error. */
export function serveReports(port: MessagePort, wasm: SqliteWasm): void {
  // Only on Linux does a thread have a priority of its own.
  if (process.platform === "linux")
    setPriority(Math.min(getPriority() + NICENESS, constants.priority.PRIORITY_LOW));
  const internals = findEngineInternals(wasm);
  const respond = (report: SnapshotQuery): ReportResponse => {
    const startMs = performance.now();
    try {
      const results = withMemoryLimit(wasm, () => querySnapshot(wasm, internals, report));
      const isBloated = wasm.memory().length > WORKER_MEMORY_MAX;
      return { results, ranMs: performance.now() - startMs, isBloated };
    } catch (error) {
      const { code, message } =
        error instanceof StatementError ? error : callFailed("query", messageOf(error));
      return { error: { code, message } };
    }
  };
  port.on("message", (report: SnapshotQuery) => port.postMessage(respond(report)));
}
