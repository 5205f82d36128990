import type { KvChanges, KvService } from "../../core/datastore/kv-service.ts";
import type { ReadLevel } from "../../core/datastore/sql-service.ts";
import {
  changeBytes,
  isOpen,
  KV_ERRORS,
  type KvChange,
  REQUEST_FIELDS_MAX,
} from "../../core/store/data/kv.ts";
import { type KeyRange, KV_EVENT } from "../../core/store/data/kv-messages.ts";
import { Semaphore } from "../../platform/async/semaphore.ts";
import { type Clock, nextTurn } from "../../platform/clock.ts";
import type { Integer } from "../../platform/encoding/protobuf.ts";
import { Budget } from "../../platform/limits/budget.ts";
import { type GrpcCall, type MessageStream, type StreamingMethod, TIMEOUT_MS } from "../grpc/grpc.ts";
import {
  type Header,
  WATCH_REQUEST,
  WATCH_RESPONSE,
  type WatchCreateRequest,
  type WatchResponse,
} from "./messages.ts";

/** The memory limit for all watches on a node. */
const WATCHES_BYTES_MAX = 64 * 1024 * 1024;
/** A page of changes up to this size is exempt from the limits on large pages, because each watch's `WATCH_BYTES` already covers it. */
const SMALL_PAGE_BYTES = 2 * 1024;
/** The watch id in a progress response, and in the response that refuses a watch. */
const NO_WATCH = -1;
const COMPACTED = KV_ERRORS["kv-compacted"];

interface WatchOptions {
  readonly kv: KvService;
  readonly header: (revision: number) => Header;
  readonly progressMs: number;
  readonly clock: Clock;
}

/** The state that all streams of a node share. */
interface Shared extends WatchOptions, Pick<GrpcCall, "untilDrained"> {
  readonly budget: Budget;
  /** Limits encoding to one large page per turn of the event loop, so that a large value with many watchers does not delay heartbeats. */
  readonly largePages: Semaphore;
}

/** Implements etcd's Watch. */
export function watchMethod(options: WatchOptions): StreamingMethod {
  const budget = new Budget({ requestsMax: Infinity, bytesMax: WATCHES_BYTES_MAX });
  const shared = { ...options, budget, largePages: new Semaphore(1) };
  return (stream, { signal, untilDrained }) =>
    new WatchStream({ ...shared, untilDrained }, stream).run(signal);
}

/**
 * The watches of one stream. Each watch waits for changes on its own, and then queues for its turn to send. Responses to the client's
 * requests use the same queue. If the client stops reading, nothing is buffered: its watches pause, and later resume from the history.
 */
class WatchStream {
  readonly #shared: Shared;
  readonly #stream: MessageStream;
  readonly #watches = new Map<Integer, Watch>();
  readonly #turns = new Semaphore(1);
  #lastId = 0;
  /** The highest revision in any header so far. */
  #reportedRevision = 0;
  #isOver = false;
  #fail: (error: unknown) => void = () => undefined;

  constructor(shared: Shared, stream: MessageStream) {
    this.#shared = shared;
    this.#stream = stream;
  }

  /** Serves the watches until the client disconnects. A half-close does not end them. Rejects if this node cannot serve them. */
  async run(signal: AbortSignal): Promise<void> {
    const over = new Promise<void>((resolve, reject) => {
      signal.addEventListener("abort", () => resolve());
      this.#fail = reject;
    }).finally(() => {
      this.#isOver = true;
      for (const watch of this.#watches.values()) this.#end(watch);
    });
    await Promise.all([over, this.#handleRequests().catch(this.#fail)]);
  }

  async #handleRequests(): Promise<void> {
    for await (const bytes of this.#stream.requests) {
      const { create, cancel, progress } = WATCH_REQUEST.decode(bytes, REQUEST_FIELDS_MAX);
      if (create !== null) {
        const revision = await this.#currentRevision(create.startRevision === 0 ? "linearizable" : "none");
        await this.#turns.run(() => this.#create(create, revision));
      } else if (cancel !== null) await this.#turns.run(() => this.#cancel(cancel.watchId));
      else if (progress !== null) await this.#turns.run(() => this.#sendProgress());
    }
  }

  async #create(request: WatchCreateRequest, revision: number): Promise<void> {
    if (this.#isOver) return;
    const { kv, budget } = this.#shared;
    const watch = new Watch(kv, request.watchId || this.#freeId(), request, revision);
    const cancelReason = this.#refusalReason(watch);
    if (cancelReason !== null)
      return this.#send(revision, { watchId: NO_WATCH, created: true, canceled: true, cancelReason });
    this.#watches.set(watch.id, watch);
    budget
      .run((claim) => {
        claim(watch.bytes);
        return this.#follow(watch);
      })
      .catch(this.#fail);
    await this.#send(revision, { watchId: watch.id, created: true });
  }

  /** Returns etcd's error message if the watch must be refused, or null. */
  #refusalReason({ id, range: { key, rangeEnd }, start, bytes }: Watch): string | null {
    if (start < 0) return COMPACTED;
    if (id === NO_WATCH || this.#watches.has(id))
      return "mvcc: duplicate watch ID provided on the WatchStream";
    if (rangeEnd.byteLength > 0 && !isOpen(rangeEnd) && Buffer.compare(key, rangeEnd) >= 0)
      return "mvcc: watcher range is empty";
    return this.#shared.budget.bytes + bytes > WATCHES_BYTES_MAX ? "etcdserver: too many requests" : null;
  }

  #freeId(): Integer {
    do this.#lastId += 1;
    while (this.#watches.has(this.#lastId));
    return this.#lastId;
  }

  async #follow(watch: Watch): Promise<void> {
    while (!watch.isEnded)
      await watch.wait(this.#shared.progressMs).then((found) => this.#takeTurn(watch, found));
  }

  /** Queues `found` for sending. This method must not be async, because a suspended async function would keep `found` in memory. */
  #takeTurn(watch: Watch, found: KvChanges | "quiet" | "woken"): Promise<void> | undefined {
    if (found === "woken") return undefined;
    if (found === "quiet") return this.#turns.run(() => this.#notifyProgress(watch));
    // If this watch must wait for its turn, drop a large page and read it again later. Otherwise a client that stops reading would keep the
    // page in this node's memory.
    const kept = this.#turns.isFull && isLarge(found) ? null : found;
    return this.#turns.run(async () => {
      if (!watch.isEnded) await this.#sendPage(watch, kept ?? (await watch.read()));
    });
  }

  async #sendPage(watch: Watch, page: KvChanges, revisionMax = Infinity): Promise<void> {
    const { largePages, untilDrained, clock } = this.#shared;
    if (isLarge(page)) await largePages.run(() => nextTurn(clock).then(untilDrained));
    if (watch.isEnded) return;
    const { compactedRevision: compactRevision } = page;
    const revision = Math.min(page.revision, revisionMax);
    if (compactRevision !== null) {
      this.#end(watch);
      return this.#send(revision, {
        watchId: watch.id,
        canceled: true,
        compactRevision,
        cancelReason: COMPACTED,
      });
    }
    const events = watch.take(page.changes, revision);
    if (events.length > 0) return this.#send(revision, { watchId: watch.id, events });
  }

  async #notifyProgress(watch: Watch): Promise<void> {
    if (!watch.wantsProgress || watch.isEnded) return;
    const revision = watch.next - 1;
    const isFuture = revision < watch.start && revision > (await this.#currentRevision("none"));
    if (!isFuture) await this.#send(revision, { watchId: watch.id });
  }

  /**
   * Responds to a progress request with a revision. The client resumes from that revision after a reconnect, so it must first get all
   * events up to the revision, and no later ones. If that is impossible, no response is sent (as in etcd), and the client asks again.
   */
  async #sendProgress(): Promise<void> {
    const revision = Math.max(await this.#currentRevision("none"), this.#reportedRevision);
    for (const watch of this.#watches.values()) {
      if (watch.start > revision + 1) return;
      if (watch.next > revision) continue;
      await watch.wake();
      while (!watch.isEnded && watch.next <= revision) {
        const from = watch.next;
        await this.#sendPage(watch, await watch.read(), revision);
        // Give up if the watch did not advance, which happens when the store is busy or the page came from a lagging node.
        if (!watch.isEnded && watch.next === from) return;
      }
      await nextTurn(this.#shared.clock);
    }
    await this.#send(revision, { watchId: NO_WATCH });
  }

  async #cancel(watchId: Integer): Promise<void> {
    const watch = this.#watches.get(watchId);
    if (watch === undefined) return;
    this.#end(watch);
    await this.#send(await this.#currentRevision("none"), { watchId, canceled: true });
  }

  #end(watch: Watch): void {
    this.#watches.delete(watch.id);
    watch.end();
  }

  #currentRevision(level: ReadLevel): Promise<number> {
    return this.#shared.kv.revision({ level, timeoutMs: TIMEOUT_MS });
  }

  #send(revision: number, response: Partial<WatchResponse>): Promise<void> {
    this.#reportedRevision = Math.max(this.#reportedRevision, revision);
    return this.#stream.send(WATCH_RESPONSE.encode({ header: this.#shared.header(revision), ...response }));
  }
}

function isLarge({ changes }: KvChanges): boolean {
  return changes.reduce((sum, change) => sum + changeBytes(change), 0) > SMALL_PAGE_BYTES;
}

/** The long-poll timeout of a watch without `progress_notify`. */
const WAIT_MS = 60_000;
/** The estimated memory overhead of a watch, excluding its keys. */
const WATCH_BYTES = 8 * 1024;
/** The event types PUT and DELETE. The filters NOPUT and NODELETE have the same numbers as the types that they hide. */
const EVENT_TYPES: readonly Integer[] = [0, 1];

/** A cursor in the changes of a range of keys. */
class Watch {
  readonly id: Integer;
  readonly range: KeyRange;
  /** The first revision that the client wants. */
  readonly start: number;
  readonly wantsProgress: boolean;
  readonly #wantsPrevious: boolean;
  readonly #hiddenTypes: readonly Integer[];
  readonly #kv: KvService;
  #next: number;
  #isEnded = false;
  #wake = new AbortController();
  #waiting: Promise<unknown> | null = null;

  /** `revision` is the store's current revision. */
  constructor(kv: KvService, id: Integer, request: WatchCreateRequest, revision: number) {
    const { key, rangeEnd, startRevision, filters } = request;
    this.id = id;
    // As in etcd, an empty key means the smallest key.
    this.range = {
      key: key.byteLength > 0 ? new Uint8Array(key) : Uint8Array.of(0),
      rangeEnd: new Uint8Array(rangeEnd),
    };
    this.start = Math.min(Number(startRevision) || revision + 1, Number.MAX_SAFE_INTEGER);
    this.wantsProgress = request.progressNotify;
    this.#wantsPrevious = request.prevKv;
    this.#hiddenTypes = EVENT_TYPES.filter((type) => filters.includes(type));
    this.#kv = kv;
    this.#next = this.start;
  }

  /** The first revision whose events have not been returned by `take` yet. */
  get next(): number {
    return this.#next;
  }

  get isEnded(): boolean {
    return this.#isEnded;
  }

  /** The memory charged for this watch. Keys count twice because the change feed copies them. */
  get bytes(): number {
    return WATCH_BYTES + 2 * (this.range.key.byteLength + this.range.rangeEnd.byteLength);
  }

  /**
   * Resolves with the next changes, or with "woken" if `wake` is called first, or with "quiet" on a timeout. The timeout is `progressMs` if
   * the client wants progress notifications.
   */
  async wait(progressMs: number): Promise<KvChanges | "quiet" | "woken"> {
    const { signal } = this.#wake;
    const waiting = this.read(this.wantsProgress ? progressMs : WAIT_MS);
    this.#waiting = waiting;
    const page = await waiting;
    this.#waiting = null;
    if (page.changes.length > 0 || page.compactedRevision !== null) return page;
    return signal.aborted ? "woken" : "quiet";
  }

  /** Interrupts `wait`. This lets `next` skip the revisions that changed only keys outside the range, even if they have been compacted. */
  async wake(): Promise<void> {
    this.#wake.abort("woken");
    this.#wake = new AbortController();
    await this.#waiting;
  }

  /** Resolves with the changes from revision `next` onwards. Advances `next` to the first change, or past the page if it is empty. */
  async read(waitMs = 0): Promise<KvChanges> {
    const { signal } = this.#wake;
    const page = await this.#kv.changes({ range: this.range, revision: this.#next, waitMs, signal });
    if (page.compactedRevision === null)
      this.#next = Math.max(this.#next, page.changes[0]?.revision ?? page.revision + 1);
    return page;
  }

  /** Returns the events up to revision `last` that have not been taken yet, each encoded as a `KV_EVENT`. */
  take(changes: readonly KvChange[], last: number): readonly Uint8Array[] {
    const taken = changes.filter(({ revision }) => revision >= this.#next && revision <= last);
    this.#next = Math.max(this.#next, last + 1);
    return taken.flatMap(({ event }) => this.#show(event));
  }

  end(): void {
    this.#isEnded = true;
    this.#wake.abort("ended");
  }

  #show(event: Uint8Array): readonly Uint8Array[] {
    if (this.#wantsPrevious && this.#hiddenTypes.length === 0) return [event];
    const { type, kv } = KV_EVENT.decode(event);
    if (this.#hiddenTypes.includes(type)) return [];
    return [this.#wantsPrevious ? event : KV_EVENT.encode({ type, kv })];
  }
}
