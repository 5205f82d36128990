import type { Deadline } from "../../core/replica/deadline.ts";
import type { Semaphore } from "../../platform/async/semaphore.ts";
import { type Clock, nextTurn, pause } from "../../platform/clock.ts";
import { GRPC_STATUS } from "../../platform/errors.ts";
import { fitToMemory } from "../../platform/process/memory-limit.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { Backlog, Holder } from "./backlog.ts";
import { type GrpcCall, type GrpcMessage, type GrpcStatus, parseTimeout } from "./grpc.ts";
import { encodeHeaders, HEADER_LIST_BYTES_MAX, type Headers } from "./hpack.ts";
import type { Http2Connection, StreamListener } from "./http2.ts";

/** The estimated memory of a call, excluding its messages. */
export const CALL_BYTES = HEADER_LIST_BYTES_MAX + 4 * 1024;
/** The size of the prefix of each message: a one-byte compression flag and a four-byte length. */
const PREFIX_BYTES = 5;
/** `send` waits only once this many bytes are queued, so that small messages can share a socket write. */
const QUEUED_BYTES = 16 * 1024;
/** Large responses wait while their connection has more unsent bytes than this. One more of the largest size still fits the `Backlog`. */
const BEHIND_BYTES_MAX = fitToMemory(24 * 1024 * 1024);
const POLL_MS = 20;
const STATUS_CHARACTERS_MAX = 1_000;
const HEADERS = { ":status": "200", "content-type": "application/grpc" };
const HEADER_BLOCK = encodeHeaders(HEADERS);
const OK_BLOCK = encodeHeaders({ "grpc-status": String(GRPC_STATUS.ok) });
const NOTHING = Buffer.alloc(0);

/** The state shared by all calls on one connection. */
export interface CallContext {
  readonly http2: Http2Connection;
  readonly origin: string;
  readonly backlog: Backlog;
  readonly clock: Clock;
  /** Has one permit, for `pace`. */
  readonly largeResponses: Semaphore;
  /** The total size of the messages that have not gone to the socket completely. */
  unsentBytes: number;
}

/**
 * One gRPC call on its HTTP/2 stream (grpc/doc/PROTOCOL-HTTP2.md). At most one `receive` and one `send` may be in progress at a time. While
 * either of them waits for the client, the memory that it holds counts towards the `Backlog`.
 */
export class CallStream implements GrpcCall, StreamListener, Holder {
  readonly metadata: Headers;
  readonly origin: string;
  readonly timeoutMs: number;
  isOpen = true;
  readonly #id: number;
  readonly #context: CallContext;
  /** The received bytes that no `receive` has asked for yet. The stream's window limits them. */
  #unread: Buffer = NOTHING;
  #isReceiving = true;
  #hasSentHeaders = false;
  #unsentBytes = 0;
  #wakeReceiver: (() => void) | null = null;
  #wakeSender: (() => void) | null = null;
  #controller: AbortController | null = null;

  constructor(id: number, metadata: Headers, context: CallContext) {
    this.#id = id;
    this.#context = context;
    this.metadata = metadata;
    this.origin = context.origin;
    this.timeoutMs = parseTimeout(metadata["grpc-timeout"]);
  }

  /** The signal is created on demand, since most calls need none. */
  get signal(): AbortSignal {
    this.#controller ??= new AbortController();
    if (!this.isOpen) this.#controller.abort();
    return this.#controller.signal;
  }

  pace<T>(deadline: Deadline, build: () => Promise<T>): Promise<T> {
    const context = this.#context;
    return context.largeResponses.run(async () => {
      // The previous holder of the permit queues its response first.
      await nextTurn(context.clock);
      while (this.isOpen && context.unsentBytes > BEHIND_BYTES_MAX && !deadline.hasPassed)
        await pause(context.clock, POLL_MS);
      if (!this.isOpen) throw new TrivetError("grpc-cancelled", "the client cancelled the request");
      return build();
    });
  }

  readonly untilDrained = (): Promise<void> => this.#context.backlog.untilDrained();

  /**
   * Resolves with the next message, or with null if the client has half-closed the stream or disconnected. Until the message starts to
   * arrive, the call is charged `idleBytes` in the backlog.
   */
  async receive(bytesMax: number, idleBytes: number): Promise<Uint8Array | null> {
    const { http2, backlog } = this.#context;
    // Use one backlog entry for the whole message, so that a client cannot reset the entry's age by sending a little at a time.
    const holder = { evict: () => this.evict() };
    const awaitData = (bytes: number): Promise<void> => {
      if (bytes > 0) backlog.hold(holder, bytes);
      return new Promise((resolve) => {
        this.#wakeReceiver = resolve;
      });
    };
    try {
      while (this.#unread.length < PREFIX_BYTES && this.#isReceiving) await awaitData(idleBytes);
      if (this.#unread.length < PREFIX_BYTES) return null;
      const framed = Buffer.allocUnsafe(PREFIX_BYTES + parsePrefix(this.#unread, bytesMax));
      for (let filled = 0; ; await awaitData(CALL_BYTES + framed.length)) {
        const copied = this.#unread.copy(framed, filled);
        this.#unread = copied === this.#unread.length ? NOTHING : this.#unread.subarray(copied);
        http2.consumed(this.#id, copied);
        filled += copied;
        if (filled === framed.length) return framed.subarray(PREFIX_BYTES);
        if (!this.#isReceiving) return null;
      }
    } finally {
      backlog.release(holder);
    }
  }

  /** Drops whatever else the client sends. */
  stopReceiving(): void {
    this.#isReceiving = false;
    this.#unread = NOTHING;
    this.#wakeReceiver?.();
  }

  /** Queues a message. */
  write(message: GrpcMessage): void {
    if (!this.isOpen) return;
    const { http2, backlog } = this.#context;
    if (!this.#hasSentHeaders) http2.sendHeaders(this.#id, HEADER_BLOCK);
    this.#hasSentHeaders = true;
    const chunks = message instanceof Uint8Array ? [message] : message;
    const bytes = chunks.reduce((sum, { length }) => sum + length, 0);
    const prefix = Buffer.allocUnsafe(PREFIX_BYTES);
    prefix.writeUInt8(0);
    prefix.writeUInt32BE(bytes, 1);
    http2.sendData(this.#id, [prefix, ...chunks]);
    this.#unsentBytes += PREFIX_BYTES + bytes;
    this.#context.unsentBytes += PREFIX_BYTES + bytes;
    backlog.hold(this, CALL_BYTES + this.#unsentBytes);
  }

  /** Queues a message. Resolves once the stream can accept another, or the client has disconnected. */
  send(message: GrpcMessage): Promise<void> {
    this.write(message);
    return new Promise((resolve) => {
      if (this.isOpen && this.#unsentBytes >= QUEUED_BYTES) this.#wakeSender = resolve;
      else resolve();
    });
  }

  /** Sends the status after the last message. Null means success. */
  end(failure: GrpcStatus | null): void {
    if (!this.isOpen) return;
    const isUsual = failure === null && this.#hasSentHeaders;
    const { status, message } = failure ?? { status: GRPC_STATUS.ok, message: "" };
    const block = isUsual
      ? OK_BLOCK
      : encodeHeaders({
          ...(!this.#hasSentHeaders && HEADERS),
          "grpc-status": String(status),
          // The round trip through UTF-8 replaces a lone surrogate, which `encodeURI` would reject.
          "grpc-message": encodeURI(Buffer.from(message.slice(0, STATUS_CHARACTERS_MAX)).toString()),
        });
    this.#context.http2.sendTrailers(this.#id, block);
    this.#context.backlog.hold(this, CALL_BYTES + this.#unsentBytes + block.length);
    this.isOpen = false;
    this.stopReceiving();
  }

  onData(chunk: Buffer, isLast: boolean): void {
    if (!this.#isReceiving) return;
    if (chunk.length > 0) this.#unread = Buffer.concat([this.#unread, chunk]);
    this.#isReceiving = !isLast;
    this.#wakeReceiver?.();
  }

  onSent(): void {
    this.#context.unsentBytes -= this.#unsentBytes;
    this.#unsentBytes = 0;
    this.#wakeSender?.();
    this.#context.backlog.release(this);
  }

  onClose(): void {
    this.isOpen = false;
    this.stopReceiving();
    this.onSent();
    this.#controller?.abort();
  }

  evict(): void {
    this.#context.http2.evict();
  }
}

/** Returns the length of the message that follows. */
function parsePrefix(prefix: Buffer, bytesMax: number): number {
  if (prefix[0] !== 0)
    throw new TrivetError("grpc-unimplemented", "compression is not supported: disable it in the client");
  const length = prefix.readUInt32BE(1);
  if (length > bytesMax) throw new TrivetError("grpc-invalid", "etcdserver: request is too large");
  return length;
}
