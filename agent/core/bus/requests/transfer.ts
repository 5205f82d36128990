import { randomUUID } from "node:crypto";
import type { Readable } from "node:stream";
import type { Scope, Timeout } from "../../../platform/async/scope.ts";
import { Semaphore } from "../../../platform/async/semaphore.ts";
import { letHeapGrow } from "../../../platform/process/heap-growth.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import type { RequestOptions } from "./request-client.ts";
import type { RequestHandler } from "./request-server.ts";

/**
 * A request for one chunk of a large stream on another node, the source. The receiver sends one request after another, and the source
 * responds with the next chunk, or with an empty chunk at the end.
 */
interface ChunkRequest<Subject> {
  readonly transfer: string;
  readonly offset: number;
  /** Says which stream to open. Only the first request has it. */
  readonly subject?: Subject;
}

interface TransferOptions {
  readonly scope: Scope;
  readonly bus: {
    request(to: string, method: string, body: Uint8Array, options: RequestOptions): Promise<Uint8Array>;
    handle(method: string, handler: RequestHandler): () => void;
  };
}

/** A stream that is being sent. The most recent chunk is kept so that it can be resent if the response is lost. */
interface Outgoing {
  readonly transfer: string;
  readonly stream: Promise<Readable>;
  last: { readonly offset: number; readonly chunk: Promise<Buffer> } | null;
  /** The chunk after `last`. It is read while `last` travels, so that the disk and the network work at the same time. */
  next: Promise<Buffer>;
  readonly idle: Timeout;
}

/** Chunks are large because each costs a round trip, which on a busy box takes much longer than sending the bytes. */
const CHUNK_BYTES = 1024 * 1024;
const TIMEOUT_MS = 5_000;
const TRIES_MAX = 6;
/** The source abandons a transfer that is idle for this long. It is generous, because a slow SD card may need most of it for a chunk. */
const IDLE_MS = 120_000;

/** Sends and receives large streams in chunks, over one bus method. `Subject` says which stream is wanted, and must be plain JSON. */
export class Transfers<Subject> {
  readonly #options: TransferOptions;
  readonly #method: string;
  readonly #open: (subject: Subject) => Promise<Readable>;
  /** Keyed by the receiver's node ID, so a receiver's new transfer ends its previous one. */
  readonly #outgoing = new Map<string, Outgoing>();
  readonly #incoming = new Semaphore(1);
  readonly #heapReset: Timeout;

  /** `open` returns the stream that another node has asked for. If it rejects, the receiver gets the error. */
  constructor(options: TransferOptions, method: string, open: (subject: Subject) => Promise<Readable>) {
    this.#options = options;
    this.#method = method;
    this.#open = open;
    const { scope, bus } = options;
    this.#heapReset = scope.timeout();
    scope.defer(
      bus.handle(method, (from, body) => this.#serve(from, JSON.parse(Buffer.from(body).toString()))),
    );
    scope.defer(() => {
      for (const from of this.#outgoing.keys()) this.#end(from);
    });
  }

  /**
   * Fetches a stream, and passes it to `consume` once the first chunk has arrived. So it rejects before that if `source` lacks the stream.
   * The iterator throws later errors. Calls run one after another, because a source keeps only one transfer for each receiver.
   */
  fetch<T>(
    source: string,
    subject: Subject,
    consume: (chunks: AsyncIterable<Uint8Array>) => Promise<T>,
    signal = this.#options.scope.signal,
  ): Promise<T> {
    const transfer = randomUUID();
    const next = (offset: number): Promise<Uint8Array> => this.#request(source, { transfer, offset }, signal);
    async function* chunksFrom(first: Uint8Array): AsyncIterable<Uint8Array> {
      for (let chunk = first, offset = 0; chunk.length > 0; chunk = await next(offset)) {
        yield chunk;
        offset += chunk.length;
      }
    }
    return this.#incoming.run(async () => {
      const first = await this.#request(source, { transfer, offset: 0, subject }, signal);
      return consume(chunksFrom(first));
    });
  }

  async #request(source: string, request: ChunkRequest<Subject>, signal: AbortSignal): Promise<Uint8Array> {
    const { bus } = this.#options;
    const body = Buffer.from(JSON.stringify(request));
    letHeapGrow(this.#heapReset);
    for (let tries = 1; ; tries++) {
      try {
        return await bus.request(source, this.#method, body, { timeoutMs: TIMEOUT_MS, signal });
      } catch (error) {
        if (tries === TRIES_MAX || !isTrivetError(error, "request-timeout")) throw error;
      }
    }
  }

  #serve(from: string, { transfer, offset, subject }: ChunkRequest<Subject>): Promise<Buffer> {
    if (subject !== undefined && this.#outgoing.get(from)?.transfer !== transfer) {
      this.#end(from);
      const idle = this.#options.scope.timeout();
      const stream = this.#open(subject);
      this.#outgoing.set(from, { transfer, stream, last: null, next: stream.then(nextChunk), idle });
    }
    const running = this.#outgoing.get(from);
    if (running?.transfer !== transfer || offset < (running.last?.offset ?? 0))
      throw new TrivetError("download-failed", "the other box aborted the transfer.");
    running.idle.set(IDLE_MS, () => this.#end(from));
    letHeapGrow(this.#heapReset);
    if (running.last?.offset !== offset) {
      running.last = { offset, chunk: running.next };
      running.next = running.next.then(() => running.stream).then(nextChunk);
      // The receiver gets a failure when it asks for that chunk, which it may never do.
      running.next.catch(() => undefined);
    }
    return running.last.chunk;
  }

  #end(from: string): void {
    const running = this.#outgoing.get(from);
    this.#outgoing.delete(from);
    running?.idle.cancel();
    // Ignore a failure to open the stream, since that error has already been sent to the receiver.
    running?.stream.then(
      (stream) => stream.destroy(),
      () => undefined,
    );
  }
}

/** Reads about `CHUNK_BYTES` from the stream. Returns an empty buffer at the end of the stream. */
async function nextChunk(stream: Readable): Promise<Buffer> {
  const parts: Buffer[] = [];
  let bytes = 0;
  for await (const part of stream.iterator({ destroyOnReturn: false })) {
    parts.push(part);
    bytes += part.length;
    if (bytes >= CHUNK_BYTES) break;
  }
  return Buffer.concat(parts);
}
