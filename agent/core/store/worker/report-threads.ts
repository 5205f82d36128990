import { addAbortListener, once } from "node:events";
import type { Worker } from "node:worker_threads";
import type { Scope, Timeout } from "../../../platform/async/scope.ts";
import { Semaphore } from "../../../platform/async/semaphore.ts";
import { invariant } from "../../../platform/invariant.ts";
import { messageOf, TrivetError } from "../../../platform/trivet-error.ts";
import { REPORT_THREAD_IDLE_MS, REPORT_THREADS_MAX } from "../data/limits.ts";
import type { QueryResponse } from "../data/types.ts";
import type { ReportResponse } from "../report/report-worker.ts";
import type { SnapshotQuery } from "../report/snapshot-query.ts";
import { callFailed } from "../worker-protocol.ts";
import { startThread } from "./worker-thread.ts";

interface RanReport {
  readonly results: QueryResponse;
  readonly ranMs: number;
}

type Ask = (report: SnapshotQuery) => Promise<RanReport>;

/** The threads that run slow queries. They start on demand, and end when they are idle, which gives their memory back. */
export class ReportThreads {
  readonly #url: URL;
  readonly #permits = new Semaphore(REPORT_THREADS_MAX);
  readonly #idleTimeout: Timeout;
  readonly #idle: Worker[] = [];

  constructor(scope: Scope, url: URL) {
    this.#url = url;
    this.#idleTimeout = scope.timeout();
    scope.defer(() => this.#endIdle());
  }

  /** True if another report would have to wait. */
  get isFull(): boolean {
    return this.#permits.isFull;
  }

  /** Waits for a free thread, and lends it to `use` for one query. Rejects with the reason of `signal` as soon as that aborts. */
  run(signal: AbortSignal, use: (ask: Ask) => Promise<RanReport>): Promise<RanReport> {
    return new Promise((resolve, reject) => {
      addAbortListener(signal, () => reject(signal.reason));
      const start = async (): Promise<RanReport> => {
        signal.throwIfAborted();
        return await use((report) => this.#ask(report, signal));
      };
      this.#permits.run(start).then(resolve, reject);
    });
  }

  async #ask(report: SnapshotQuery, signal: AbortSignal): Promise<RanReport> {
    signal.throwIfAborted();
    // `once` takes the errors that matter. An idle thread has none.
    const thread =
      this.#idle.pop() ?? startThread(this.#url, { kind: "report" }).on("error", () => undefined);
    thread.postMessage(report);
    const [response]: readonly ReportResponse[] = await once(thread, "message", { signal }).catch(
      (error: unknown) => [{ error: callFailed("query", messageOf(error)) }],
    );
    invariant(response !== undefined, "a report thread has sent an empty message");
    if ("error" in response || response.isBloated || signal.aborted) await thread.terminate();
    else this.#keep(thread);
    if ("error" in response) throw new TrivetError(response.error.code, response.error.message);
    return response;
  }

  #keep(thread: Worker): void {
    this.#idle.push(thread);
    this.#idleTimeout.set(REPORT_THREAD_IDLE_MS, () => this.#endIdle());
  }

  #endIdle(): void {
    for (const thread of this.#idle.splice(0)) void thread.terminate();
  }
}
