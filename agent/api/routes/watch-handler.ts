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

/** What a client that does not read keeps from going: the piece that it was sent last. */
const WATCH_PIECE_BYTES = 64 * 1024;
/** What may wait in memory for all clients that do not read. Beyond it, the one that has not read for longest is cut off. */
const UNREAD_BYTES_MAX = 16 * 1024 * 1024;
/** Over HTTP/1.1 each watch holds one of a door's 1,000 connections. Some must stay free for requests. */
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
    // However it ends: its answer was sent to its end, or the client has gone.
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

  /** Ends all watches: their clients go on elsewhere. */
  stop(): void {
    for (const watch of this.#watches) watch.abort();
  }
}

/**
 * A watch as a body; nothing is fetched ahead, so what waits for a slow client waits in the store. One that fails ends with a line
 * `{"code", "error"}`, or where it is cut off in the middle of a line, without an end; the client goes on from the last revision that
 * it saw, on any node.
 */
async function* watchStream(
  watch: ObjectWatch,
  first: Uint8Array,
  parts: {
    /** Ends the connection. */
    readonly cut: () => void;
    readonly unread: UnreadPieces;
    readonly logger: Logger;
  },
): AsyncGenerator<Uint8Array, void> {
  let lastLine = "";
  try {
    for (let piece: Uint8Array | null = first; piece !== null; piece = await watch.next()) {
      parts.unread.hold(parts.cut, piece.byteLength);
      // It goes on once the connection has room again, or has ended.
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

/** The pieces that were given to connections and not yet taken, oldest first, by what cuts each connection. */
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

/** A client that nothing was told for so long hears how far this node is: so a resume never goes back far, and a dead one shows. */
const PROGRESS_MS = 10_000;
const NEWLINE = 0x0a;

/**
 * One client's watch as text, piece by piece. All that it holds is its place: an entry of the log, and how many bytes of the lines
 * behind it were taken. So a client costs no memory while it does not read, however large its line is.
 */
class ObjectWatch {
  readonly #objects: Pick<ObjectsService, "changes">;
  readonly #pages: WatchPages;
  readonly #filter: ObjectFilter;
  readonly #signal: AbortSignal;
  #after: number;
  /** Of the page behind `#after`. */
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

  /** True if the piece before ended in the middle of a line. */
  get isWithinLine(): boolean {
    return this.#isWithinLine;
  }

  /** Waits for what comes next; null once the signal is aborted. Rejects as `ObjectsService.changes` does. */
  async next(): Promise<Uint8Array | null> {
    while (!this.#signal.aborted) {
      const page = this.#pages.get(this.#after, this.#filter) ?? (await this.#read());
      if (page === null) continue;
      // A copy: a part of the page would keep all of it.
      const piece = Uint8Array.prototype.slice.call(page.bytes, this.#taken, this.#taken + WATCH_PIECE_BYTES);
      this.#taken += piece.length;
      if (this.#taken >= page.bytes.length) {
        // It may be another reading of the page, that ends earlier or later; but each begins with the same lines.
        this.#taken -= page.bytes.length;
        this.#after = page.end;
      }
      if (piece.length === 0) continue;
      this.#isWithinLine = piece.at(-1) !== NEWLINE;
      return piece;
    }
    return null;
  }

  /** Null if nothing may be sent any more. */
  async #read(): Promise<WatchPage | null> {
    // At once: whoever asks for what is not kept any more, or how far this node is, must not wait for the next change.
    const waitMs = this.#hasBegun ? PROGRESS_MS : 0;
    const after = this.#after;
    const { changes, revision } = await this.#objects.changes({
      ...{ after, waitMs },
      ...{ filter: this.#filter, signal: this.#signal },
    });
    if (this.#signal.aborted) return null;
    this.#hasBegun = true;
    // Who may see the secret ones asks for them by their kind.
    const shown = this.#filter.kind === undefined ? changes.flatMap(withoutSecrets) : changes;
    if (shown.length > 0) return this.#pages.page(after, this.#filter, shown, revision);
    return { bytes: Buffer.from(encodeObjectChange({ revision, events: [] })), end: revision };
  }
}

function withoutSecrets({ revision, events }: ObjectChange): readonly ObjectChange[] {
  const shown = events.filter(({ object }) => !isSecretKind(object.kind));
  return shown.length > 0 ? [{ revision, events: shown }] : [];
}

/** For all watches together. A page is seldom larger than what an entry may write, in base64: 2.8 MB. */
const PAGES_BYTES_MAX = 8 * 1024 * 1024;
const PAGES_MAX = 1024;
/** What a page takes besides its text. */
const PAGE_BYTES = 256;

/** Whole lines of a watch, one for each log entry. */
interface WatchPage {
  readonly bytes: Uint8Array;
  /** The place in the log behind the last of them. */
  readonly end: number;
}

/**
 * The pages that watches are sending, one copy for all at the same place. Nobody owns them: who needs one that has gone reads the
 * changes again, and gets the same lines, for the log does not change.
 */
class WatchPages {
  readonly #pages = new LruCache<WatchPage>({ countMax: PAGES_MAX, sizeMax: PAGES_BYTES_MAX });

  get(after: number, filter: ObjectFilter): WatchPage | undefined {
    return this.#pages.get(keyOf(after, filter));
  }

  /** The page of these changes, which end at `end`. */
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
