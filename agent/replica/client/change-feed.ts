import type { Scope } from "../../platform/async/scope.ts";
import { Semaphore } from "../../platform/async/semaphore.ts";
import { type Clock, pauseAtMost } from "../../platform/clock.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import {
  ChangePage,
  changeBytes,
  isOpen,
  type KvChange,
  type PageLimits,
  type Space,
  textOf,
} from "../../store/data/kv.ts";
import type { KeyRange } from "../../store/data/kv-messages.ts";
import type { Spaces } from "../../store/store.ts";
import { noChanges, type WatchOptions } from "../datastore.ts";
import type { KvChanges } from "../kv-service.ts";
import { stopping } from "../sql-errors.ts";

export interface FeedLimits {
  /** The newest changes stay in memory up to this size. */
  readonly keptBytes: number;
  readonly page: PageLimits;
}

const LIMITS: FeedLimits = { keptBytes: 2 * 1024 * 1024, page: { limit: 256, bytesMax: 64 * 1024 } };
const PAGE_TIMEOUT_MS = 10_000;
/** So many pages of the history are read at once: writes wait behind them. */
const READERS_MAX = 4;
/** The pause after the store was too busy to read one. */
const RETRY_MS = 100;

interface ChangeFeedOptions {
  readonly space: Space;
  readonly store: Spaces;
  readonly scope: Scope;
  readonly clock: Clock;
  /** Throws if what the store holds must not be shown. */
  readonly assertServing: () => void;
  readonly limits?: FeedLimits | undefined;
}

/** The keys from `first` up to, but without, `end`, by `textOf`: texts compare far faster than buffers. */
interface Interval {
  readonly first: string;
  readonly end: string;
}

interface Watcher extends Interval {
  /** The first revision that the feed was not told of while the watcher slept. */
  missedFrom: number | null;
  /** The feed saw no change of its keys before revision `next`. */
  readonly wake: (next: number) => void;
}

/**
 * The changes of one space, for all who watch on this node. A watcher's only state is the next revision that it wants:
 *
 *     the newest changes reach back to it    it takes from them, or sleeps until one of its own keys changes
 *     they do not                            it takes a page of the history from the store
 *
 * Both hold whole revisions in order, so going from one to the other neither leaves a change out nor shows it twice.
 */
export class ChangeFeed {
  readonly #options: ChangeFeedOptions;
  readonly #limits: FeedLimits;
  readonly #watchers = new Set<Watcher>();
  readonly #turnstile = new Semaphore(READERS_MAX);
  /** The pages that are being read. One serves all watchers that are at the same place. */
  readonly #reading = new Map<string, Promise<KvChanges | null>>();
  /** Every change after revision `#since`, up to `#newest`. */
  #recent: { readonly key: string; readonly change: KvChange }[] = [];
  #since: number;
  #newest: number;
  #bytes = 0;

  constructor(options: ChangeFeedOptions) {
    const { space, store, scope, limits = LIMITS } = options;
    this.#options = options;
    this.#limits = limits;
    this.#since = store[space].revision;
    this.#newest = this.#since;
    scope.defer(
      store.onApplied((changes) => {
        const { revision } = store[space];
        if (changes === null) this.#restart(revision);
        else if (space === "kv" && hasGap(this.#newest, changes.kv, revision)) {
          this.#restart(revision);
          this.wakeAll();
        } else this.#add(changes[space], revision);
      }),
    );
    // The watchers wake up to a `stopping` error.
    scope.defer(() => this.wakeAll());
  }

  /** See `Datastore.watch`. */
  async next(range: KeyRange, first: number, options: WatchOptions): Promise<KvChanges> {
    const { space, store, clock } = this.#options;
    const { deadline, signal } = options;
    this.#assertServing();
    const { revision, compactedRevision } = store[space];
    if (first < compactedRevision) {
      // mark: change-feed: the history at the watcher's place is gone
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

  /** Call it once the copy serves again after a snapshot. */
  wakeAll(): void {
    for (const { wake } of this.#watchers) wake(this.#newest + 1);
  }

  #assertServing(): void {
    if (this.#options.scope.isClosed) throw stopping();
    this.#options.assertServing();
  }

  #readRecent(keys: Interval, from: number): KvChanges {
    const page = new ChangePage(this.#limits.page);
    // From the end: most watchers are nearly there.
    const start = this.#recent.findLastIndex(({ change }) => change.revision < from) + 1;
    for (const { key, change } of this.#recent.slice(start))
      if (contains(keys, key) && !page.add(change)) break;
    return { changes: page.changes, revision: page.cutAfter ?? this.#newest, compactedRevision: null };
  }

  /** Null if the store has too much to do now. */
  #readHistory(range: KeyRange, from: number): Promise<KvChanges | null> {
    const place = JSON.stringify([from, intervalOf(range)]);
    const reading =
      this.#reading.get(place) ??
      this.#turnstile.run(() => this.#askStore(range, from)).finally(() => this.#reading.delete(place));
    this.#reading.set(place, reading);
    return reading;
  }

  async #askStore(range: KeyRange, from: number): Promise<KvChanges | null> {
    const { space, store } = this.#options;
    const question = { kind: "history", space, range, revision: from, limits: this.#limits.page } as const;
    try {
      const { changes, revision, compactedRevision } = await store.ask(question, {
        timeoutMs: PAGE_TIMEOUT_MS,
      });
      if (from < compactedRevision) return { changes: [], revision, compactedRevision };
      return { changes, revision, compactedRevision: null };
    } catch (error) {
      if (!isTrivetError(error, "store-busy") && !isTrivetError(error, "query-timeout")) throw error;
      // mark: change-feed: the history is read later, the store is busy
      return null;
    }
  }

  /** Resolves with the revision to go on from. So a watcher of quiet keys never falls behind, however much else is written. */
  #sleep({ first, end }: Interval, { deadline, signal }: WatchOptions): Promise<number> {
    return new Promise((resolve) => {
      const wake = (next: number): void => {
        this.#watchers.delete(watcher);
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
      const key = textOf(change.key);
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

  /** After a snapshot or a restore, only the history knows what happened. */
  #restart(revision: number): void {
    // mark: change-feed: starts anew behind what it was not told
    for (const watcher of this.#watchers) watcher.missedFrom ??= this.#newest + 1;
    this.#recent = [];
    this.#bytes = 0;
    this.#since = revision;
    this.#newest = revision;
  }
}

/** Sorts after the text of every key. */
const BEYOND_ALL_KEYS = "\u0100";

function intervalOf({ key, rangeEnd }: KeyRange): Interval {
  const first = textOf(key);
  if (rangeEnd.byteLength === 0) return { first, end: `${first}\0` };
  return { first, end: isOpen(rangeEnd) ? BEYOND_ALL_KEYS : textOf(rangeEnd) };
}

function contains({ first, end }: Interval, key: string): boolean {
  return key >= first && key < end;
}

/** In the key space every revision has changes, unless a restore has raised it. */
function hasGap(before: number, changes: readonly KvChange[], after: number): boolean {
  return new Set(changes.map(({ revision }) => revision)).size !== after - before;
}
