import { addAbortListener } from "node:events";
import { rm } from "node:fs/promises";
import { join } from "node:path";
import { LRUCache } from "lru-cache";
import type { Scope } from "../../../platform/async/scope.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import { QUERIES_MAX, QUERY_STAY_MS } from "../data/limits.ts";
import { endSnapshot, hasEnded, newSnapshotHandle, type SnapshotHandle } from "../data/snapshot-handle.ts";
import type { Query, QueryResponse } from "../data/types.ts";
import type { PageSnapshot } from "../engine/page-snapshot.ts";
import type { ReadView, StoreQueryOptions } from "../store.ts";
import type { ViewPoint } from "../worker-protocol.ts";
import { queryTimedOut, tooManyQueries } from "./call-timeouts.ts";
import { ReportThreads } from "./report-threads.ts";

/** The folder of the snapshots' preserved pages, in the store's directory. Its files are worthless after a restart. */
export const REPORTS_FOLDER = "reports";

const SNAPSHOT_ENDED =
  "The query was cancelled, because the database was restored or changed too much while it was being read. Try again.";

const SLOW_QUERIES_KEPT = 64;
/** Queries that begin alike are taken for the same report. */
const SLOW_QUERY_KEY_LENGTH = 2_000;

interface QueryRunnerOptions {
  /** Closes when the store closes or fails. */
  readonly scope: Scope;
  readonly directory: string;
  readonly workerUrl: URL;
  /** Runs a query on the store's thread. Resolves with null if it was interrupted. */
  readonly query: (
    query: Query,
    view: ViewPoint | null,
    options: StoreQueryOptions,
  ) => Promise<QueryResponse | null>;
  /** Must queue the call before it returns. */
  readonly takeSnapshot: (handle: SnapshotHandle) => Promise<PageSnapshot>;
}

/** The data between two calls of `Store.apply`, for as long as somebody reads it. */
interface Version {
  readonly handle: SnapshotHandle;
  /** Null while the live database still has this data, and no report needs it. So most views cost no snapshot. */
  snapshot: Promise<PageSnapshot> | null;
  readers: number;
}

interface OpenView {
  readonly version: Version;
  readonly timeMs: number;
}

/**
 * Keeps queries from holding up the store's thread. Nearly all are quick, so each starts there. A slow one is interrupted, and starts again
 * as a *report*: on a snapshot, in a thread of its own.
 */
export class QueryRunner {
  readonly #options: QueryRunnerOptions;
  readonly #threads: ReportThreads;
  readonly #versions = new Set<Version>();
  /** Aborts each report that waits or runs. */
  readonly #reports = new Set<AbortController>();
  /** Queries that were slow the last time. A shop repeats its reports, and one that reads only cached pages is costly to interrupt. */
  readonly #slowQueries = new LRUCache<string, true>({ max: SLOW_QUERIES_KEPT });
  #current: Version | null = null;
  #lastId = 0;

  constructor(options: QueryRunnerOptions) {
    this.#options = options;
    this.#threads = new ReportThreads(options.scope, options.workerUrl);
    options.scope.defer(() => {
      this.endSnapshots();
      const closed = new TrivetError("store-closed", "The database was closed before the query finished.");
      for (const report of this.#reports) report.abort(closed);
    });
  }

  /** See `Store.query`. */
  query(query: Query, options: StoreQueryOptions): Promise<QueryResponse> {
    return this.#run(query, null, options);
  }

  /** See `Store.openReadView`. */
  openView(): ReadView {
    const version = this.#acquire();
    const view = { version, timeMs: Date.now() };
    const closing = new AbortController();
    closing.signal.addEventListener("abort", () => this.#release(version));
    return {
      query: (query, timeoutMs) =>
        unlessEnded(version, this.#run(query, view, { timeoutMs, signal: closing.signal })),
      close: () => closing.abort(),
    };
  }

  /** Call this before entries go to the store's thread. */
  beforeApply(): void {
    // An error reaches the readers through their own calls.
    if (this.#current !== null) this.#snapshotOf(this.#current).catch(() => undefined);
    this.#current = null;
  }

  /** Call this before the database file is replaced. */
  endSnapshots(): void {
    for (const { handle } of this.#versions) endSnapshot(handle);
    this.#current = null;
  }

  async #run(query: Query, view: OpenView | null, options: StoreQueryOptions): Promise<QueryResponse> {
    const { clock } = this.#options.scope;
    const dueMs = clock.nowMs() + options.timeoutMs;
    const isSlow = this.#slowQueries.size > 0 && this.#slowQueries.has(keyOf(query));
    // With other values it may be quick this time, so it must not queue behind other reports.
    if (!isSlow || this.#threads.isFull) {
      const point = view && { snapshotId: view.version.handle.id, timeMs: view.timeMs };
      const results = await this.#options.query(query, point, options);
      if (results !== null) return results;
    }
    return this.#report(query, view, options, dueMs - clock.nowMs());
  }

  async #report(
    query: Query,
    view: OpenView | null,
    { timeoutMs, signal }: StoreQueryOptions,
    leftMs: number,
  ): Promise<QueryResponse> {
    const { scope } = this.#options;
    if (scope.isClosed) throw new TrivetError("store-closed", "The database is closed.");
    if (this.#reports.size >= QUERIES_MAX) throw tooManyQueries();
    using stack = new DisposableStack();
    const report = stack.adopt(new AbortController(), (each) => this.#reports.delete(each));
    this.#reports.add(report);
    let hasStarted = false;
    const giveUp = (): void => report.abort(queryTimedOut(timeoutMs, hasStarted));
    stack.adopt(scope.clock.setTimer(leftMs, giveUp), (timer) => timer.cancel());
    if (signal?.aborted) giveUp();
    if (signal) stack.use(addAbortListener(signal, giveUp));
    this.#slowQueries.set(keyOf(query), true);
    const { results, ranMs } = await this.#threads.run(report.signal, async (ask) => {
      hasStarted = true;
      // A report that waits for a thread holds no snapshot.
      const version = view?.version ?? stack.adopt(this.#acquire(), (own) => this.#release(own));
      const timeMs = view?.timeMs ?? Date.now();
      return unlessEnded(version, ask({ snapshot: await this.#snapshotOf(version), query, timeMs }));
    });
    if (ranMs < QUERY_STAY_MS.contended) this.#slowQueries.delete(keyOf(query));
    return results;
  }

  #acquire(): Version {
    if (this.#current === null) {
      const id = ++this.#lastId;
      const handle = newSnapshotHandle(id, join(this.#options.directory, REPORTS_FOLDER, `${id}.pages`));
      this.#current = { handle, snapshot: null, readers: 0 };
      this.#versions.add(this.#current);
    }
    this.#current.readers += 1;
    return this.#current;
  }

  #release(version: Version): void {
    version.readers -= 1;
    if (version.readers > 0) return;
    this.#versions.delete(version);
    if (this.#current === version) this.#current = null;
    endSnapshot(version.handle);
    // A file that stays behind is removed at the next start.
    if (version.snapshot !== null) rm(version.handle.preservedPath, { force: true }).catch(() => undefined);
  }

  #snapshotOf(version: Version): Promise<PageSnapshot> {
    version.snapshot ??= this.#options.takeSnapshot(version.handle);
    return version.snapshot;
  }
}

/** Reports differ in their dates and ids from one run to the next. */
function keyOf({ json }: Query): string {
  return json.slice(0, SLOW_QUERY_KEY_LENGTH).replaceAll(/\d+/g, "0");
}

/** Settles like `reading`, unless that may have read other pages than those of `version`. */
function unlessEnded<T>({ handle }: Version, reading: Promise<T>): Promise<T> {
  return reading.finally(() => {
    if (hasEnded(handle)) throw new TrivetError("store-busy", SNAPSHOT_ENDED);
  });
}
