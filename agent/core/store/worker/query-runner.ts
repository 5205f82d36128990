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
import { type CallOptions, queryTimedOut, tooManyQueries } from "./call-timeouts.ts";
import { ReportThreads } from "./report-threads.ts";

/** The folder of the snapshots' preserved pages, in the store's directory. Its files are worthless after a restart. */
export const REPORTS_FOLDER = "reports";

const SLOW_QUERIES_KEPT = 256;
/** A query that has held up others for this long in all no longer gets to try the store's thread. */
const HELD_UP_MS_MAX = 200;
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
    options: CallOptions,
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
  /**
   * Queries that have been slow since they were last quick, with the time for which they have held up the store's thread. A shop repeats its
   * reports, and one that reads only cached pages cannot be interrupted.
   */
  readonly #slowQueries = new LRUCache<string, number>({ max: SLOW_QUERIES_KEPT });
  #current: Version | null = null;
  #lastId = 0;
  #mayHaveFile = false;

  constructor(options: QueryRunnerOptions) {
    this.#options = options;
    this.#threads = new ReportThreads(options.scope, options.workerUrl);
    options.scope.defer(() => {
      const closed = new TrivetError("store-closed", "The database was closed before the query finished.");
      for (const report of this.#reports) report.abort(closed);
      this.endSnapshots();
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
    for (const report of this.#reports) report.abort(snapshotEnded());
    this.#current = null;
  }

  async #run(query: Query, view: OpenView | null, options: StoreQueryOptions): Promise<QueryResponse> {
    const { clock } = this.#options.scope;
    const dueMs = clock.nowMs() + options.timeoutMs;
    const slow = this.#slowQueries;
    const heldUpMs = (): number | undefined => (slow.size > 0 ? slow.get(keyOf(query)) : undefined);
    const mustLeave = (): boolean => (heldUpMs() ?? 0) >= HELD_UP_MS_MAX;
    const wasSlow = heldUpMs() !== undefined;
    // With other values it may be quick this time, so it should not queue behind other reports.
    if (!wasSlow || (this.#threads.isFull && !mustLeave())) {
      let isQuick = true;
      const onHeldUp = (ms: number): void => {
        isQuick = false;
        if (ms > 0) slow.set(keyOf(query), (heldUpMs() ?? 0) + ms);
      };
      const point = view && { snapshotId: view.version.handle.id, timeMs: view.timeMs };
      const results = await this.#options.query(query, point, { onHeldUp, mustLeave, ...options });
      if (results !== null && wasSlow && isQuick) slow.delete(keyOf(query));
      if (results !== null) return results;
    }
    slow.set(keyOf(query), heldUpMs() ?? 0);
    return this.#report(query, view, options, Math.max(0, dueMs - clock.nowMs()));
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
    const { clock } = scope;
    let startedMs = Number.POSITIVE_INFINITY;
    const giveUp = (): void => {
      const hasMostlyRun = clock.nowMs() - startedMs >= leftMs / 2;
      report.abort(queryTimedOut(timeoutMs, hasMostlyRun));
    };
    stack.adopt(clock.setTimer(leftMs, giveUp), (timer) => timer.cancel());
    if (signal?.aborted) giveUp();
    if (signal) stack.use(addAbortListener(signal, giveUp));
    const { results, ranMs } = await this.#threads.run(report.signal, async (ask) => {
      startedMs = clock.nowMs();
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
      const [older] = this.#versions;
      const path =
        older?.handle.preservedPath ?? join(this.#options.directory, REPORTS_FOLDER, `${id}.pages`);
      const handle = newSnapshotHandle(id, path);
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
    if (this.#versions.size > 0 || !this.#mayHaveFile) return;
    this.#mayHaveFile = false;
    // A file that stays behind is removed at the next start.
    rm(version.handle.preservedPath, { force: true }).catch(() => undefined);
  }

  #snapshotOf(version: Version): Promise<PageSnapshot> {
    this.#mayHaveFile = true;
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
    if (hasEnded(handle)) throw snapshotEnded();
  });
}

function snapshotEnded(): TrivetError {
  return new TrivetError(
    "store-busy",
    "The query was cancelled, because the database was restored or changed too much while it was being read. Try again.",
  );
}
