import { isSecretKind } from "../../membership/own-kinds.ts";
import type { Clock } from "../../platform/clock.ts";
import type { Logger } from "../../platform/logger.ts";
import { LruCache } from "../../platform/lru-cache.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { ObjectsService } from "../../replica/objects-service.ts";
import { withDeadline } from "../http/answer-deadline.ts";
import type { ApiRequest } from "../http/api-request.ts";
import { type Answer, errorResponse, JSON_HEADERS } from "../http/error-response.ts";
import type { QueryString } from "../http/query-string.ts";
import type { ApiLimits } from "../http/request-limits.ts";
import type { ObjectChange, ObjectFilter } from "../http/service-types.ts";
import { encodeObjectChange, parseObjectPath } from "./object-path.ts";

/** The size of a chunk. A client that stops reading holds one chunk in memory. */
const WATCH_PIECE_BYTES = 64 * 1024;
/** The memory limit for all unread chunks. Above it, the client that has been stalled longest is disconnected. */
const UNREAD_BYTES_MAX = 16 * 1024 * 1024;
/** Over HTTP/1.1 each watch holds one of a listener's 1,000 connections. Some must stay free for other requests. */
const WATCHES_MAX = 900;

const NDJSON_HEADERS = { ...JSON_HEADERS, "content-type": "application/x-ndjson" } as const;

/** Watches of objects over HTTP: `/objects[/KIND[/NAMESPACE[/NAME]]]?watch&from=REVISION`. */
export class WatchHandler {
  readonly #objects: ObjectsService;
  readonly #limits: ApiLimits;
  readonly #clock: Clock;
  readonly #logger: Logger;
  readonly #watches = new Set<AbortController>();
  readonly #pages = new WatchPages();
  readonly #unread = new UnreadPieces();

  constructor(parts: {
    readonly objects: ObjectsService;
    readonly limits: ApiLimits;
    readonly clock: Clock;
    readonly logger: Logger;
  }) {
    this.#objects = parts.objects;
    this.#limits = parts.limits;
    this.#clock = parts.clock;
    this.#logger = parts.logger;
  }

  async watch({ incoming, outgoing, target }: ApiRequest, parameters: QueryString): Promise<Answer> {
    if (incoming.method === "HEAD")
      throw new TrivetError("bad-parameter", "A watch requires the GET method.");
    const filter = parseObjectPath(target);
    const from = parameters.integer("from", 0);
    const { queryTimeoutMs, requestTimeoutMsMax } = this.#limits;
    const timeoutMs = parameters.durationMs("timeout", queryTimeoutMs, requestTimeoutMsMax);
    if (this.#watches.size >= WATCHES_MAX) {
      throw new TrivetError(
        "overloaded",
        `This node is at its limit of ${WATCHES_MAX} watches. Use another node.`,
      );
    }
    const abort = new AbortController();
    this.#watches.add(abort);
    const end = (): void => {
      abort.abort();
      this.#watches.delete(abort);
      if (this.#watches.size === 0) this.#pages.clear();
    };
    // "close" fires both when the response is complete and when the client disconnects.
    outgoing.on("close", end);
    const begin = async (): Promise<readonly [ObjectWatch, Uint8Array]> => {
      const place = await this.#objects.watchFrom({ timeoutMs, ...(from === undefined ? {} : { from }) });
      const { signal } = abort;
      const watch = new ObjectWatch({
        objects: this.#objects,
        pages: this.#pages,
        from: place,
        filter,
        signal,
      });
      const first = await watch.next();
      if (first === null) throw new TrivetError("stopping", "This node is stopping. Use another node.");
      return [watch, first];
    };
    try {
      const [watch, first] = await withDeadline(this.#clock, timeoutMs, begin());
      const cut = (): void => void outgoing.destroy();
      const body = watchStream(watch, first, { cut, unread: this.#unread, logger: this.#logger });
      return { status: 200, headers: NDJSON_HEADERS, body };
    } catch (error) {
      end();
      throw error;
    }
  }

  /** Ends all watches. Their clients resume on another node. */
  stop(): void {
    for (const watch of this.#watches) watch.abort();
  }
}

/**
 * Streams a watch as a response body. Nothing is prefetched, so the backlog of a slow client stays in the store. On an error the stream
 * ends with a `{"code", "error"}` line, or the connection is closed if a line is half sent. The client can then resume on any node from the
 * last revision that it saw.
 */
async function* watchStream(
  watch: ObjectWatch,
  first: Uint8Array,
  parts: {
    /** Closes the connection. */
    readonly cut: () => void;
    readonly unread: UnreadPieces;
    readonly logger: Logger;
  },
): AsyncGenerator<Uint8Array, void> {
  let lastLine = "";
  try {
    for (let piece: Uint8Array | null = first; piece !== null; piece = await watch.next()) {
      parts.unread.hold(parts.cut, piece.byteLength);
      // The generator resumes when the socket has drained or closed.
      yield piece;
      parts.unread.release(parts.cut);
    }
  } catch (error) {
    // mark: watch-stream: a watch that has begun fails
    lastLine = errorResponse(error, parts.logger).body;
  }
  if (watch.isWithinLine) parts.cut();
  else if (lastLine !== "") yield new TextEncoder().encode(lastLine);
}

/** Tracks the size of each connection's unread chunk, oldest first. The key is the function that closes the connection. */
class UnreadPieces {
  readonly #held = new Map<() => void, number>();
  #bytes = 0;

  hold(cut: () => void, bytes: number): void {
    this.#held.set(cut, bytes);
    this.#bytes += bytes;
    for (const cutOldest of this.#held.keys()) {
      if (this.#bytes <= UNREAD_BYTES_MAX) break;
      this.release(cutOldest);
      cutOldest();
    }
  }

  release(cut: () => void): void {
    this.#bytes -= this.#held.get(cut) ?? 0;
    this.#held.delete(cut);
  }
}

/** How often an idle watch gets the current revision. This keeps the client's resume point recent and detects dead clients. */
const PROGRESS_MS = 10_000;
const NEWLINE = 0x0a;

/**
 * Produces the text of one client's watch in chunks. Its only state is a position: a log index, and the number of bytes already sent of the
 * lines after that index. A client that stops reading therefore holds no page in memory, however long the current line is.
 */
class ObjectWatch {
  readonly #objects: Pick<ObjectsService, "changes">;
  readonly #pages: WatchPages;
  readonly #filter: ObjectFilter;
  readonly #signal: AbortSignal;
  #after: number;
  /** The number of bytes already sent from the page that follows `#after`. */
  #taken = 0;
  #isWithinLine = false;
  #hasBegun = false;

  constructor(parts: {
    readonly objects: Pick<ObjectsService, "changes">;
    readonly pages: WatchPages;
    readonly from: number;
    readonly filter: ObjectFilter;
    readonly signal: AbortSignal;
  }) {
    this.#objects = parts.objects;
    this.#pages = parts.pages;
    this.#after = parts.from;
    this.#filter = parts.filter;
    this.#signal = parts.signal;
  }

  /** True if the last chunk ended in the middle of a line. */
  get isWithinLine(): boolean {
    return this.#isWithinLine;
  }

  /** Waits for the next chunk. Returns null once the signal is aborted. Rejects as `ObjectsService.changes` does. */
  async next(): Promise<Uint8Array | null> {
    while (!this.#signal.aborted) {
      const page = this.#pages.get(this.#after, this.#filter) ?? (await this.#read());
      if (page === null) continue;
      // Copy the bytes, since a view would keep the whole page in memory.
      const piece = Uint8Array.prototype.slice.call(page.bytes, this.#taken, this.#taken + WATCH_PIECE_BYTES);
      this.#taken += piece.length;
      if (this.#taken >= page.bytes.length) {
        // A page that was read again may be shorter or longer than before, but it starts with the same lines.
        this.#taken -= page.bytes.length;
        this.#after = page.end;
      }
      if (piece.length === 0) continue;
      this.#isWithinLine = piece.at(-1) !== NEWLINE;
      return piece;
    }
    return null;
  }

  /** Returns null if the watch was aborted. */
  async #read(): Promise<WatchPage | null> {
    // The first read does not wait, so that the client gets the current revision or a compaction error immediately.
    const waitMs = this.#hasBegun ? PROGRESS_MS : 0;
    const after = this.#after;
    const { changes, revision } = await this.#objects.changes({
      ...{ after, waitMs },
      ...{ filter: this.#filter, signal: this.#signal },
    });
    if (this.#signal.aborted) return null;
    this.#hasBegun = true;
    // A watch on all kinds omits secrets. An authorized client can watch them by kind.
    const shown = this.#filter.kind === undefined ? changes.flatMap(withoutSecrets) : changes;
    if (shown.length > 0) return this.#pages.page(after, this.#filter, shown, revision);
    return { bytes: Buffer.from(encodeObjectChange({ revision, events: [] })), end: revision };
  }
}

function withoutSecrets({ revision, events }: ObjectChange): readonly ObjectChange[] {
  const shown = events.filter(({ object }) => !isSecretKind(object.kind));
  return shown.length > 0 ? [{ revision, events: shown }] : [];
}

/** The cache size for all watches together. A page rarely exceeds 2.8 MB, the size of the largest log entry in base64. */
const PAGES_BYTES_MAX = 8 * 1024 * 1024;
const PAGES_MAX = 1024;
/** The estimated memory overhead of a page. */
const PAGE_BYTES = 256;

/** Whole lines of a watch, one for each log entry. */
interface WatchPage {
  readonly bytes: Uint8Array;
  /** The log position that the page ends at. */
  readonly end: number;
}

/**
 * A cache of pages, shared by all watches at the same position. Eviction is safe: the log is immutable, so reading the changes again yields
 * the same lines.
 */
class WatchPages {
  readonly #pages = new LruCache<WatchPage>({ countMax: PAGES_MAX, sizeMax: PAGES_BYTES_MAX });

  get(after: number, filter: ObjectFilter): WatchPage | undefined {
    return this.#pages.get(keyOf(after, filter));
  }

  /** Returns the page for `changes`, which end at position `end`, and caches it. */
  page(after: number, filter: ObjectFilter, changes: readonly ObjectChange[], end: number): WatchPage {
    const known = this.get(after, filter);
    if (known?.end === end) return known;
    const page = { bytes: Buffer.from(changes.map(encodeObjectChange).join("")), end };
    this.#pages.set(keyOf(after, filter), page, page.bytes.length + PAGE_BYTES);
    return page;
  }

  clear(): void {
    this.#pages.clear();
  }
}

function keyOf(after: number, { kind, namespace, name }: ObjectFilter): string {
  return JSON.stringify([after, kind, namespace, name]);
}
