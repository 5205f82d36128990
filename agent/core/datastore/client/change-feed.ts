import type { Context } from "../../../platform/async/context.ts";
import { Semaphore } from "../../../platform/async/semaphore.ts";
import { pauseAtMost } from "../../../platform/clock.ts";
import { isTrivetError } from "../../../platform/trivet-error.ts";
import { stopping } from "../../replica/sql-errors.ts";
import {
  ChangePage,
  changeBytes,
  isOpen,
  type KvChange,
  keyToString,
  type PageLimits,
  type Space,
} from "../../store/data/kv.ts";
import type { KeyRange } from "../../store/data/kv-messages.ts";
import type { Spaces } from "../../store/store.ts";
import { noChanges, type WatchOptions } from "../datastore.ts";
import type { KvChanges } from "../kv-service.ts";

export interface FeedLimits {
  /** The size limit of the in-memory buffer of recent changes. */
  readonly keptBytes: number;
  readonly page: PageLimits;
}

const LIMITS: FeedLimits = { keptBytes: 2 * 1024 * 1024, page: { limit: 256, bytesMax: 64 * 1024 } };
const PAGE_TIMEOUT_MS = 10_000;
/** The maximum number of concurrent history reads. They are limited because they delay writes. */
const READERS_MAX = 4;
/** The delay before retrying a history read that failed because the store was busy. */
const RETRY_MS = 100;
/** A watcher that was woken still counts for this long. It is reading its changes, and will then wait for the next ones. */
const BETWEEN_WAITS_MS = 100;

interface ChangeFeedOptions extends Pick<Context, "scope" | "clock"> {
  readonly space: Space;
  readonly store: Spaces;
  /** Throws if the replica must not serve reads. */
  readonly assertServing: () => void;
  readonly limits?: FeedLimits | undefined;
}

/** The keys from `first` (inclusive) to `end` (exclusive), converted with `keyToString`. Strings compare much faster than buffers. */
interface Interval {
  readonly first: string;
  readonly end: string;
}

interface Watcher extends Interval {
  /** Set if a snapshot or a restore made the feed skip revisions while this watcher slept. It is the first revision that was skipped. */
  missedFrom: number | null;
  /** Wakes the watcher. `next` is the revision at which it can resume, because the feed saw no earlier change to the watched keys. */
  readonly wake: (next: number) => void;
}

/**
 * Delivers the changes of one `Space` to all watchers on this node. A watcher's only state is the next revision that it needs. If the
 * buffer of recent changes covers that revision, the watcher reads the buffer or sleeps until one of its keys changes. Otherwise it reads a
 * page of history from the store. Both sources hold whole revisions in order, so switching between them never skips or repeats a change.
 */
export class ChangeFeed {
  readonly #options: ChangeFeedOptions;
  readonly #limits: FeedLimits;
  readonly #watchers = new Set<Watcher>();
  readonly #semaphore = new Semaphore(READERS_MAX);
  /** History reads in progress. Watchers with the same range and revision share one read. */
  readonly #reading = new Map<string, Promise<KvChanges | null>>();
  /** Every change after revision `#since`, up to `#newest`. */
  #recent: { readonly key: string; readonly change: KvChange }[] = [];
  #since: number;
  #newest: number;
  #bytes = 0;
  #wokenMs = Number.NEGATIVE_INFINITY;

  constructor(options: ChangeFeedOptions) {
    const { space, store, scope, limits = LIMITS } = options;
    this.#options = options;
    this.#limits = limits;
    this.#since = store[space].revision;
    this.#newest = this.#since;
    scope.defer(
      store.onApplied((changes) => {
        const { revision } = store[space];
        if (changes === null) return this.#restart(revision);
        const reported = space === "stream" ? [] : changes[space];
        if (space === "objects" || !hasGap(this.#newest, reported, revision))
          return this.#add(reported, revision);
        this.#restart(revision);
        this.wakeAll();
      }),
    );
    // The watchers wake up to a `stopping` error.
    scope.defer(() => this.wakeAll());
  }

  get isWatched(): boolean {
    return this.#watchers.size > 0 || this.#options.clock.nowMs() < this.#wokenMs + BETWEEN_WAITS_MS;
  }

  async next(range: KeyRange, first: number, options: WatchOptions): Promise<KvChanges> {
    const { space, store, clock } = this.#options;
    const { deadline, signal } = options;
    this.#assertServing();
    const { revision, compactedRevision } = store[space];
    if (first < compactedRevision) {
      // mark: change-feed: the watcher's revision is compacted
      return { changes: [], revision, compactedRevision };
    }
    const keys = intervalOf(range);
    let from = first;
    while (!signal.aborted) {
      const page = from > this.#since ? this.#readRecent(keys, from) : await this.#readHistory(range, from);
      this.#assertServing();
      if (page !== null) {
        if (page.changes.length > 0 || page.compactedRevision !== null) return page;
        from = Math.max(from, page.revision + 1);
        if (from <= this.#newest) continue;
      }
      if (deadline.hasPassed || signal.aborted) break;
      if (page === null) await pauseAtMost(clock, RETRY_MS, signal);
      else from = Math.max(from, await this.#sleep(keys, options));
      this.#assertServing();
    }
    return noChanges(from);
  }

  /** Call this when the replica is back in service after installing a snapshot. */
  wakeAll(): void {
    for (const { wake } of this.#watchers) wake(this.#newest + 1);
  }

  #assertServing(): void {
    if (this.#options.scope.isClosed) throw stopping();
    this.#options.assertServing();
  }

  #readRecent(keys: Interval, from: number): KvChanges {
    const page = new ChangePage(this.#limits.page);
    // Search from the end, because most watchers are nearly up to date.
    const start = this.#recent.findLastIndex(({ change }) => change.revision < from) + 1;
    for (const { key, change } of this.#recent.slice(start))
      if (contains(keys, key) && !page.add(change)) break;
    return { changes: page.changes, revision: page.cutAfter ?? this.#newest, compactedRevision: null };
  }

  /** Reads a page of history from the store, starting at revision `from`. Resolves with null if the store is too busy. */
  #readHistory(range: KeyRange, from: number): Promise<KvChanges | null> {
    const place = JSON.stringify([from, intervalOf(range)]);
    const reading =
      this.#reading.get(place) ??
      this.#semaphore.run(() => this.#queryStore(range, from)).finally(() => this.#reading.delete(place));
    this.#reading.set(place, reading);
    return reading;
  }

  async #queryStore(range: KeyRange, from: number): Promise<KvChanges | null> {
    const { space, store } = this.#options;
    const request = { kind: "history", space, range, revision: from, limits: this.#limits.page } as const;
    try {
      const { changes, revision, compactedRevision } = await store.readState(request, {
        timeoutMs: PAGE_TIMEOUT_MS,
      });
      if (from < compactedRevision) return { changes: [], revision, compactedRevision };
      return { changes, revision, compactedRevision: null };
    } catch (error) {
      if (!isTrivetError(error, "store-busy", "query-timeout")) throw error;
      // mark: change-feed: the history is read later, the store is busy
      return null;
    }
  }

  /** Waits for a change to the keys, and resolves with the revision to continue from. Revisions that change only other keys are skipped. */
  #sleep({ first, end }: Interval, { deadline, signal }: WatchOptions): Promise<number> {
    return new Promise((resolve) => {
      const wake = (next: number): void => {
        this.#watchers.delete(watcher);
        this.#wokenMs = this.#options.clock.nowMs();
        timer.cancel();
        signal.removeEventListener("abort", giveUp);
        resolve(watcher.missedFrom ?? next);
      };
      const giveUp = (): void => wake(this.#newest + 1);
      const watcher: Watcher = { first, end, wake, missedFrom: null };
      const timer = this.#options.clock.setTimer(deadline.remainingMs, giveUp);
      signal.addEventListener("abort", giveUp);
      this.#watchers.add(watcher);
    });
  }

  #add(changes: readonly KvChange[], revision: number): void {
    for (const change of changes) {
      const key = keyToString(change.key);
      this.#recent.push({ key, change });
      this.#bytes += changeBytes(change);
      for (const watcher of this.#watchers) if (contains(watcher, key)) watcher.wake(change.revision);
    }
    this.#newest = revision;
    let dropped = 0;
    for (const { change } of this.#recent) {
      if (this.#bytes <= this.#limits.keptBytes) break;
      // mark: change-feed: drops its oldest changes
      this.#since = change.revision;
      this.#bytes -= changeBytes(change);
      dropped += 1;
    }
    this.#recent.splice(0, dropped);
  }

  /** Clears the buffer after a snapshot or a gap in the revisions. Watchers must read the skipped changes from the store's history. */
  #restart(revision: number): void {
    // mark: change-feed: restarts after changes that it missed
    for (const watcher of this.#watchers) watcher.missedFrom ??= this.#newest + 1;
    this.#recent = [];
    this.#bytes = 0;
    this.#since = revision;
    this.#newest = revision;
  }
}

/** Sorts after every key that `keyToString` can return. */
const BEYOND_ALL_KEYS = "\u0100";

function intervalOf({ key, rangeEnd }: KeyRange): Interval {
  const first = keyToString(key);
  if (rangeEnd.byteLength === 0) return { first, end: `${first}\0` };
  return { first, end: isOpen(rangeEnd) ? BEYOND_ALL_KEYS : keyToString(rangeEnd) };
}

function contains({ first, end }: Interval, key: string): boolean {
  return key >= first && key < end;
}

/**
 * True if `changes` lacks a revision from `before + 1` to `after`. That happens after a restore, which skips revisions. It also happens
 * whenever the stream advances, because the stream reports no changes.
 */
function hasGap(before: number, changes: readonly KvChange[], after: number): boolean {
  return new Set(changes.map(({ revision }) => revision)).size !== after - before;
}
