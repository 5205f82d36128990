import type { Integer } from "../platform/protobuf.ts";
import type { KvChanges, KvService } from "../replica/kv-service.ts";
import type { KvChange } from "../store/data/kv.ts";
import { type KeyRange, KV_EVENT } from "../store/data/kv-messages.ts";
import type { WatchCreateRequest } from "./messages.ts";

/** The long-poll timeout of a watch without `progress_notify`. */
const WAIT_MS = 60_000;
/** The estimated memory overhead of a watch, excluding its keys. */
const WATCH_BYTES = 8 * 1024;
/** Put and delete. A filter has the number of the type that it hides. */
const EVENT_TYPES: readonly Integer[] = [0, 1];

/** A cursor in the changes of a range of keys. */
export class Watch {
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

  /** Every event before this revision has been taken. */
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
   * Resolves with the next changes, or with the reason why there are none. With `progress_notify`, it returns "quiet" after `progressMs`.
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

  /** Ends a `wait`. That moves `next` past the revisions which changed only other keys meanwhile, even if they have been compacted. */
  async wake(): Promise<void> {
    this.#wake.abort("woken");
    this.#wake = new AbortController();
    await this.#waiting;
  }

  /** Resolves with the changes from `next` on, and moves `next` up to the first of them. */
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
