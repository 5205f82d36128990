import type { ServerHttp2Stream } from "node:http2";
import type { Clock } from "../platform/clock.ts";
import { fitToMemory } from "../platform/memory-limit.ts";
import { TrivetError } from "../platform/trivet-error.ts";
import type { GrpcStatus } from "./grpc.ts";

/** Before each message: one byte that says whether it is compressed, and four for its length. */
const PREFIX_BYTES = 5;
const HEADERS = { ":status": 200, "content-type": "application/grpc" };
const NOTHING = Buffer.alloc(0);

/** Charges `bytes` to the client until `wait` settles. See `Backlog`. */
export type Hold = <T>(bytes: number, wait: Promise<T>) => Promise<T>;

/** The messages of one call on its HTTP/2 stream (grpc/doc/PROTOCOL-HTTP2.md). One `receive` and one `send` may run at a time. */
export class CallStream {
  readonly #stream: ServerHttp2Stream;
  readonly #hold: Hold;
  readonly #clock: Clock;
  /** Bytes received but not yet consumed by a message. The stream is paused while there are any. */
  #unread: Buffer = NOTHING;
  #isReceiving = true;
  #wakeReceiver = (): void => undefined;
  #wakeSender = (): void => undefined;
  readonly closed: Promise<void>;

  constructor(stream: ServerHttp2Stream, hold: Hold, clock: Clock) {
    this.#stream = stream;
    this.#hold = hold;
    this.#clock = clock;
    stream.on("data", (chunk: Buffer) => {
      if (!this.#isReceiving) return;
      stream.pause();
      this.#unread = chunk;
      this.#wakeReceiver();
    });
    stream.on("end", () => this.#wakeReceiver());
    stream.on("drain", () => this.#wakeSender());
    // Destroy a stream that the client resets without an error code. Node would otherwise keep it until all its data is read and written.
    stream.on("aborted", () => clock.defer(() => stream.destroy()));
    this.closed = new Promise((resolve) => {
      stream.on("close", () => {
        this.stopReceiving();
        this.#wakeSender();
        resolve();
      });
    });
  }

  /** Resolves with the next message, or with null if the client has half-closed the stream or disconnected. */
  async receive(bytesMax: number): Promise<Uint8Array | null> {
    const prefix = await this.#read(PREFIX_BYTES);
    if (prefix === null) return null;
    if (prefix[0] !== 0)
      throw new TrivetError("grpc-unimplemented", "compression is not supported: disable it in the client");
    const length = prefix.readUInt32BE(1);
    if (length > bytesMax) throw new TrivetError("grpc-invalid", "etcdserver: request is too large");
    return length <= this.#unread.length ? this.#read(length) : this.#hold(length, this.#read(length));
  }

  /** Drops whatever else the client sends. */
  stopReceiving(): void {
    this.#isReceiving = false;
    this.#unread = NOTHING;
    this.#stream.resume();
    this.#wakeReceiver();
  }

  /** Resolves once the stream can accept another message or the client has disconnected. */
  async send(message: Uint8Array): Promise<void> {
    const stream = this.#stream;
    if (!this.isOpen) return;
    if (!stream.headersSent) stream.respond(HEADERS, { waitForTrailers: true });
    const prefix = Buffer.allocUnsafe(PREFIX_BYTES).fill(0);
    prefix.writeUInt32BE(message.byteLength, 1);
    stream.cork();
    stream.write(prefix);
    const canWrite = stream.write(message);
    stream.uncork();
    if (canWrite) return;
    const drained = new Promise<void>((resolve) => {
      this.#wakeSender = resolve;
    });
    await this.#hold(stream.writableLength, drained);
  }

  /** Sends the status after the last message. */
  end({ status, message }: GrpcStatus): void {
    const stream = this.#stream;
    this.stopReceiving();
    if (!this.isOpen) return;
    const trailers = {
      "grpc-status": String(status),
      ...(message !== "" && { "grpc-message": encodeURI(message) }),
    };
    if (!stream.headersSent) {
      stream.respond({ ...HEADERS, ...trailers }, { endStream: true });
      this.#closeSoon();
      return;
    }
    stream.once("wantTrailers", () => {
      if (stream.closed) return;
      stream.sendTrailers(trailers);
      this.#closeSoon();
    });
    stream.end();
  }

  get isOpen(): boolean {
    return this.#stream.writable && !this.#stream.closed;
  }

  /** Asks a client that is still sending to stop (RFC 9113, 8.1). This is deferred so that Node sends the trailers first. */
  #closeSoon(): void {
    if (!this.#stream.readableEnded) this.#clock.defer(() => this.#stream.close());
  }

  /** Reads into a new buffer, so that a message does not keep a larger connection buffer alive. */
  async #read(length: number): Promise<Buffer | null> {
    const bytes = Buffer.allocUnsafe(length);
    for (let filled = 0; ; ) {
      const copied = this.#unread.copy(bytes, filled);
      this.#unread = this.#unread.subarray(copied);
      filled += copied;
      if (filled === length) return bytes;
      if (!this.#isReceiving || this.#stream.readableEnded) return null;
      await new Promise<void>((resolve) => {
        this.#wakeReceiver = resolve;
        this.#stream.resume();
      });
    }
  }
}

const BYTES_MAX = fitToMemory(96 * 1024 * 1024);
/**
 * The most that one backlog entry counts towards `BYTES_MAX`. It is the size of the largest read response. The watch events of one revision
 * may be larger, and the cap ensures that they can still be sent.
 */
const ENTRY_BYTES_MAX = fitToMemory(64 * 1024 * 1024);
/** New large responses wait while the unsent data that was queued within the last `FRESH_MS` exceeds this size. */
const FRESH_BYTES_MAX = fitToMemory(24 * 1024 * 1024);
const FRESH_MS = 1_000;
const WAIT_MS_MAX = 5 * 60_000;

/**
 * Limits the memory held for slow clients: partly received requests and unread responses. Over the limit, the client that has been stalled
 * longest is evicted. Refusing new calls instead would let one stuck client lock out all others.
 */
export class Backlog {
  readonly #clock: Clock;
  /** The entries, oldest first, keyed by the function that evicts each. */
  readonly #evictions = new Map<() => void, { readonly bytes: number; readonly sinceMs: number }>();
  #bytes = 0;

  constructor(clock: Clock) {
    this.#clock = clock;
  }

  /** Waits up to `FRESH_MS` for clients to read recent responses, so that a burst of responses does not evict healthy clients. */
  async untilDrained(): Promise<void> {
    const endMs = this.#clock.nowMs() + FRESH_MS;
    while (this.#bytes > FRESH_BYTES_MAX && this.#freshBytes > FRESH_BYTES_MAX && this.#clock.nowMs() < endMs)
      await new Promise<void>((resolve) => this.#clock.setTimer(FRESH_MS / 50, resolve));
  }

  get #freshBytes(): number {
    const fromMs = this.#clock.nowMs() - FRESH_MS;
    return [...this.#evictions.values()].reduce(
      (sum, { bytes, sinceMs }) => sum + (sinceMs > fromMs ? bytes : 0),
      0,
    );
  }

  /** Adds `bytes` to the backlog until `wait` settles. `onEvicted` is called if the client is evicted, and must make `wait` settle. */
  async hold<T>(bytes: number, wait: Promise<T>, onEvicted: () => void): Promise<T> {
    const counted = Math.min(bytes, ENTRY_BYTES_MAX);
    const release = (): void => {
      timer.cancel();
      if (this.#evictions.delete(evict)) this.#bytes -= counted;
    };
    const evict = (): void => {
      release();
      onEvicted();
    };
    const timer = this.#clock.setTimer(WAIT_MS_MAX, evict);
    this.#evictions.set(evict, { bytes: counted, sinceMs: this.#clock.nowMs() });
    this.#bytes += counted;
    for (const evictOldest of this.#evictions.keys()) {
      if (this.#bytes <= BYTES_MAX) break;
      evictOldest();
    }
    try {
      return await wait;
    } finally {
      release();
    }
  }
}
