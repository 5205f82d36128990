import type { ServerResponse } from "node:http";
import { LRUCache } from "lru-cache";
import { writeJson } from "../../../platform/encoding/write-json.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import type { ObjectChange, ObjectFilter, ObjectsService } from "../../datastore/objects-service.ts";
import { isSecretKind } from "../../membership/own-kinds.ts";
import type { ApiRequest } from "../http/api-request.ts";
import { type ApiResponse, errorResponse, JSON_HEADERS } from "../http/api-response.ts";
import { objectToJson, parseObjectPath } from "./object-handler.ts";
import { parseTimeoutMs, type RouteContext, withDeadline } from "./route-context.ts";

/** The size of a chunk. A client that stops reading holds one chunk in memory. */
const WATCH_PIECE_BYTES = 64 * 1024;
/** The memory limit for all unread chunks. Above it, the client that has been stalled longest is disconnected. */
const UNREAD_BYTES_MAX = 16 * 1024 * 1024;
/** Each watch occupies one of a listener's 1,000 HTTP/1.1 connections, so this limit leaves some free for other requests. */
const WATCHES_MAX = 900;
/** The size of the shared `WatchPage` cache. A page rarely exceeds 2.8 MB, which is the size of the largest log entry in base64. */
const PAGES_BYTES_MAX = 8 * 1024 * 1024;
const PAGES_MAX = 1024;
/** The estimated memory overhead of a page. */
const PAGE_BYTES = 256;

export const NDJSON_HEADERS = { ...JSON_HEADERS, "content-type": "application/x-ndjson" } as const;

/** The source of an endless response. */
export interface Watch {
  /** Waits for the next chunk. Resolves with null once the watch is aborted. */
  next(): Promise<Uint8Array | null>;
  /** True if the last chunk ended in the middle of a line. */
  readonly isWithinLine: boolean;
}

/** Serves the endless responses of the HTTP API, and limits their number and their memory. */
export class WatchHandler {
  readonly #api: RouteContext;
  readonly #watches = new Set<AbortController>();
  /** Cached pages of changes, shared by watches at the same position. Eviction is safe, because rereading yields the same lines. */
  readonly #pages = new LRUCache<string, WatchPage>({ max: PAGES_MAX, maxSize: PAGES_BYTES_MAX });
  /** The size of each connection's unread chunk, oldest first. */
  readonly #unread = new Map<ServerResponse, number>();
  #unreadBytes = 0;

  constructor(api: RouteContext) {
    this.#api = api;
  }

  /** Serves `/objects[/KIND[/NAMESPACE[/NAME]]]?watch&from=REVISION`. */
  watchObjects(request: ApiRequest): Promise<ApiResponse> {
    const { objects, limits } = this.#api;
    const filter = parseObjectPath(request.target);
    const from = request.parameters.integer("from", 0);
    const timeoutMs = parseTimeoutMs(request.parameters, limits, "queryTimeoutMs");
    return this.serve(request, NDJSON_HEADERS, async (signal) => {
      const place = await objects.watchFrom({ timeoutMs, ...(from === undefined ? {} : { from }) });
      return new ObjectWatch({ objects, pages: this.#pages, filter, signal }, place);
    });
  }

  /** Serves the watch that `open` returns. Resolves once the first chunk is ready, so an early error gets a normal error response. */
  async serve(
    { incoming, outgoing, parameters }: ApiRequest,
    headers: ApiResponse["headers"],
    open: (signal: AbortSignal) => Promise<Watch>,
  ): Promise<ApiResponse> {
    if (incoming.method === "HEAD")
      throw new TrivetError("bad-parameter", "A watch requires the GET method.");
    const { limits, clock } = this.#api;
    const timeoutMs = parseTimeoutMs(parameters, limits, "queryTimeoutMs");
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
    const begin = async (): Promise<readonly [Watch, Uint8Array]> => {
      const watch = await open(abort.signal);
      const first = await watch.next();
      if (first === null) throw new TrivetError("stopping", "This node is stopping. Use another node.");
      return [watch, first];
    };
    try {
      const [watch, first] = await withDeadline(clock, timeoutMs, begin());
      return { status: 200, headers, body: this.#stream(watch, first, outgoing) };
    } catch (error) {
      end();
      throw error;
    }
  }

  /** Ends all watches. Their clients resume on another node. */
  stop(): void {
    for (const watch of this.#watches) watch.abort();
  }

  /**
   * Streams a watch as a response body. Nothing is prefetched, so the backlog of a slow client stays in the store. After an error, the last
   * line is `{"code", "error"}`. If the watch ends in the middle of a line, the connection is closed instead. Either way, the client can
   * resume on any node from the last revision that it saw.
   */
  async *#stream(
    watch: Watch,
    first: Uint8Array,
    outgoing: ServerResponse,
  ): AsyncGenerator<Uint8Array, void> {
    let lastLine = "";
    try {
      for (let piece: Uint8Array | null = first; piece !== null; piece = await watch.next()) {
        this.#hold(outgoing, piece.byteLength);
        // The generator resumes when the socket has drained or closed.
        yield piece;
        this.#release(outgoing);
      }
    } catch (error) {
      // mark: watch-stream: a watch that has begun fails
      lastLine = errorResponse(error, this.#api.logger).body;
    }
    if (watch.isWithinLine) outgoing.destroy();
    else if (lastLine !== "") yield Buffer.from(lastLine);
  }

  #hold(outgoing: ServerResponse, bytes: number): void {
    this.#unread.set(outgoing, bytes);
    this.#unreadBytes += bytes;
    for (const oldest of this.#unread.keys()) {
      if (this.#unreadBytes <= UNREAD_BYTES_MAX) break;
      this.#release(oldest);
      oldest.destroy();
    }
  }

  #release(outgoing: ServerResponse): void {
    this.#unreadBytes -= this.#unread.get(outgoing) ?? 0;
    this.#unread.delete(outgoing);
  }
}

interface ObjectWatchOptions {
  readonly objects: ObjectsService;
  readonly pages: LRUCache<string, WatchPage>;
  readonly filter: ObjectFilter;
  readonly signal: AbortSignal;
}

/** How often an idle watch sends the current revision. This keeps the client's resume point recent and detects dead clients. */
export const PROGRESS_MS = 10_000;
const NEWLINE = 0x0a;

/**
 * Produces the text of one client's watch in chunks. Its only state is a position: a log index, and a byte offset into the lines that
 * follow that index. A client that stops reading therefore holds no page in memory, however long the current line is.
 */
class ObjectWatch implements Watch {
  readonly #options: ObjectWatchOptions;
  #after: number;
  /** The number of bytes already sent from the page that follows `#after`. */
  #taken = 0;
  #isWithinLine = false;
  #hasBegun = false;

  constructor(options: ObjectWatchOptions, from: number) {
    this.#options = options;
    this.#after = from;
  }

  get isWithinLine(): boolean {
    return this.#isWithinLine;
  }

  /** Rejects as `ObjectsService.changes` does. */
  async next(): Promise<Uint8Array | null> {
    const { pages, filter, signal } = this.#options;
    while (!signal.aborted) {
      const page = pages.get(pageKey(this.#after, filter)) ?? (await this.#read());
      if (page === null) continue;
      // Copy the bytes, since a view would keep the whole page in memory.
      const piece = Uint8Array.prototype.slice.call(page.bytes, this.#taken, this.#taken + WATCH_PIECE_BYTES);
      this.#taken += piece.length;
      if (this.#taken >= page.bytes.length) {
        // `#taken` can be past the end, because a page that was evicted and reread may be shorter. Carry the excess over to the next page.
        this.#taken -= page.bytes.length;
        this.#after = page.end;
      }
      if (piece.length === 0) continue;
      this.#isWithinLine = piece.at(-1) !== NEWLINE;
      return piece;
    }
    return null;
  }

  /** Reads the next page of changes from the store. Returns null if the watch was aborted. */
  async #read(): Promise<WatchPage | null> {
    // The first read does not wait, so that the client gets the current revision or a compaction error immediately.
    const waitMs = this.#hasBegun ? PROGRESS_MS : 0;
    const after = this.#after;
    const { objects, pages, filter, signal } = this.#options;
    const { changes, revision: end } = await objects.changes({ after, waitMs, filter, signal });
    if (signal.aborted) return null;
    this.#hasBegun = true;
    // A watch on all kinds omits secrets. An authorized client can watch them by kind.
    const shown = filter.kind === undefined ? changes.flatMap(withoutSecrets) : changes;
    if (shown.length === 0)
      return { bytes: Buffer.from(encodeObjectChange({ revision: end, events: [] })), end };
    const key = pageKey(after, filter);
    const known = pages.get(key);
    if (known?.end === end) return known;
    const page = { bytes: Buffer.from(shown.map(encodeObjectChange).join("")), end };
    pages.set(key, page, { size: page.bytes.length + PAGE_BYTES });
    return page;
  }
}

/** One line of a watch: `{"revision", "events": [{"type", "object"}]}`. */
function encodeObjectChange({ revision, events }: ObjectChange): string {
  const list = events.map(({ type, object }) => ({ type, object: objectToJson(object) }));
  return `${writeJson({ revision, events: list })}\n`;
}

function withoutSecrets({ revision, events }: ObjectChange): readonly ObjectChange[] {
  const shown = events.filter(({ object }) => !isSecretKind(object.kind));
  return shown.length > 0 ? [{ revision, events: shown }] : [];
}

/** A sequence of complete lines of a watch's output, with one line per log entry. */
interface WatchPage {
  readonly bytes: Uint8Array;
  /** The log position that the page ends at. */
  readonly end: number;
}

function pageKey(after: number, { kind, namespace, name }: ObjectFilter): string {
  return JSON.stringify([after, kind, namespace, name]);
}
