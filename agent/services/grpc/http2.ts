import type { Socket } from "node:net";
import type { Context } from "../../platform/async/context.ts";
import type { Timeout } from "../../platform/async/scope.ts";
import type { Backlog } from "./backlog.ts";
import { HEADER_LIST_BYTES_MAX, HeaderDecoder, type Headers } from "./hpack.ts";

/**
 * The server side of HTTP/2 (RFC 9113), as far as gRPC needs it. `node:http2` is not used, because a put takes 40 to 69 % more CPU on it,
 * and it rejects the `:authority` that older etcd clients send. Every protocol error ends the whole connection, as section 5.4.1 allows.
 */

const PREFACE = Buffer.from("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
/** Frame types (section 6), their flags, settings (6.5.2) and error codes (7). */
const DATA = 0;
const HEADERS = 1;
const RST_STREAM = 3;
const SETTINGS = 4;
const PUSH_PROMISE = 5;
const PING = 6;
const GOAWAY = 7;
const WINDOW_UPDATE = 8;
const CONTINUATION = 9;
const END_STREAM = 0x1;
const ACK = 0x1;
const END_HEADERS = 0x4;
const PADDED = 0x8;
const HAS_PRIORITY = 0x20;
const MAX_CONCURRENT_STREAMS = 3;
const INITIAL_WINDOW_SIZE = 4;
const MAX_HEADER_LIST_SIZE = 6;
const NO_ERROR = 0;
const PROTOCOL_ERROR = 1;
const REFUSED_STREAM = 7;
const HEAD_BYTES = 9;
const PRIORITY_BYTES = 5;
const SETTING_BYTES = 6;
const PING_BYTES = 8;
/** The protocol's defaults. This server never changes them, and sends no larger frames even if the client allows them. */
const PAYLOAD_BYTES_MAX = 16_384;
const STREAM_WINDOW = 65_535;
/** The stream windows already limit memory use, so the connection window only has to be large enough never to throttle the client. */
const CONNECTION_WINDOW = 16 * 1024 * 1024;
const UINT31_MAX = 2 ** 31 - 1;

export const STREAMS_MAX = 1_000;
/**
 * The number of bytes that a connection may read, and separately write, per turn of the event loop. Reading a frame or opening a stream
 * counts as extra bytes (see below). This limits how long any kind of flood can delay other clients and heartbeats.
 */
const TURN_BYTES = 128 * 1024;
const FRAME_COST = 256;
const STREAM_COST = 1_024;
/** Reading pauses while this many writes are unfinished. The limit is not in bytes, as a tiny write can retain a whole pooled buffer. */
const WRITES_MAX = 8;
const PING_EVERY_MS = 60_000;
const PING_TIMEOUT_MS = 20_000;
const NOTHING = Buffer.alloc(0);

export interface StreamListener {
  /** `chunk` is a view of the receive buffer, so copy it to keep it. Report its consumption with `Http2Connection.consumed`. */
  onData(chunk: Buffer, isLast: boolean): void;
  /** Called when all data passed to `sendData` has gone to the socket. */
  onSent(): void;
  /** Called once: after the trailers, a reset, or the end of the connection. */
  onClose(): void;
}

interface Stream {
  readonly id: number;
  readonly listener: StreamListener;
  /** The send window, minus the client's initial window. The client may change its initial window at any time (6.9.2). */
  sendCredit: number;
  /** `receivedBytes` counts the bytes not yet returned to the client's window. `consumedBytes` is the part that has been consumed. */
  receivedBytes: number;
  consumedBytes: number;
  hasClientEnded: boolean;
  readonly unsent: Uint8Array[];
  trailers: Buffer | null;
}

interface Http2Options extends Pick<Context, "scope" | "clock"> {
  readonly backlog: Backlog;
  /** Called for each new stream. Do not write to the stream until this callback has returned. */
  readonly onStream: (id: number, headers: Headers) => StreamListener;
  readonly onEvicted: () => void;
}

/** One connection. The methods that take a stream's ID do nothing if that stream has closed. */
export class Http2Connection {
  readonly #socket: Socket;
  readonly #options: Http2Options;
  readonly #pingTimer: Timeout;
  readonly #decoder = new HeaderDecoder();
  readonly #streams = new Map<number, Stream>();
  /** The streams that have something to send. A stream moves to the end after each frame, so that streams take turns. */
  readonly #sending = new Set<Stream>();
  #unread: Buffer = NOTHING;
  #hasPreface = false;
  /** A header block that awaits a CONTINUATION frame. */
  #partial: { readonly id: number; readonly flags: number; readonly block: Buffer } | null = null;
  #lastId = 0;
  #sendWindow = STREAM_WINDOW;
  #initialSendWindow = STREAM_WINDOW;
  #receivedBytes = 0;
  /** The output of this turn of the event loop, which goes to the socket in one write. */
  #output: Uint8Array[] = [];
  #unfinishedWrites = 0;
  #readAllowance = TURN_BYTES;
  #isFlushDue = false;
  #isClosing = false;

  constructor(socket: Socket, options: Http2Options) {
    this.#socket = socket;
    this.#options = options;
    this.#pingTimer = options.scope.timeout();
    this.#pingTimer.set(PING_EVERY_MS, () => this.#ping());
    const setting = (id: number, value: number): Buffer => Buffer.concat([Buffer.of(0, id), uint32(value)]);
    const settings = [
      setting(MAX_CONCURRENT_STREAMS, STREAMS_MAX),
      setting(MAX_HEADER_LIST_SIZE, HEADER_LIST_BYTES_MAX),
    ];
    this.#sendFrame(SETTINGS, 0, 0, Buffer.concat(settings));
    this.#sendFrame(WINDOW_UPDATE, 0, 0, uint32(CONNECTION_WINDOW - STREAM_WINDOW));
    socket.on("data", (chunk: Buffer) => {
      this.#unread = this.#unread.length === 0 ? chunk : Buffer.concat([this.#unread, chunk]);
      this.#read();
    });
    // A "close" event follows each error.
    socket.on("error", () => undefined).on("end", () => socket.destroy());
    socket.on("close", () => {
      this.#pingTimer.cancel();
      options.backlog.release(this);
      for (const stream of this.#streams.values()) this.#closeStream(stream);
    });
    socket.resume();
  }

  sendHeaders(id: number, block: Buffer): void {
    if (this.#streams.has(id)) this.#sendFrame(HEADERS, END_HEADERS, id, block);
  }

  /** Queues `chunks` without copying them. */
  sendData(id: number, chunks: readonly Uint8Array[]): void {
    this.#wantsToSend(id)?.unsent.push(...chunks);
  }

  /** Ends the stream after its data. */
  sendTrailers(id: number, block: Buffer): void {
    const stream = this.#wantsToSend(id);
    if (stream !== undefined) stream.trailers = block;
  }

  /** Lets the client send `bytes` more on the stream. */
  consumed(id: number, bytes: number): void {
    const stream = this.#streams.get(id);
    if (stream === undefined || stream.hasClientEnded) return;
    stream.consumedBytes += bytes;
    if (stream.consumedBytes < STREAM_WINDOW / 4) return;
    this.#sendFrame(WINDOW_UPDATE, 0, id, uint32(stream.consumedBytes));
    stream.receivedBytes -= stream.consumedBytes;
    stream.consumedBytes = 0;
  }

  /** Asks the client to make its next calls elsewhere, and closes the connection after its last stream. */
  close(): void {
    this.#isClosing = true;
    this.#sendFrame(GOAWAY, 0, 0, Buffer.concat([uint32(this.#lastId), uint32(NO_ERROR)]));
  }

  /** See `Backlog`. */
  evict(): void {
    if (this.#socket.destroyed) return;
    this.#options.onEvicted();
    this.#socket.destroy();
  }

  /** Detects a client machine that has disappeared, or a client that stops in the middle of a frame. */
  #ping(): void {
    this.#pingTimer.set(PING_TIMEOUT_MS, () => this.#socket.destroy());
    this.#sendFrame(PING, 0, 0, Buffer.alloc(PING_BYTES));
  }

  #read(): void {
    try {
      while (this.#mayRead && this.#readFrame());
    } catch (error) {
      // A RangeError means a protocol error. It comes from `check`, the header decoder, or a Buffer read past the end of a short frame.
      if (!(error instanceof RangeError)) throw error;
      const reason = [uint32(this.#lastId), uint32(PROTOCOL_ERROR), Buffer.from(error.message)];
      this.#sendFrame(GOAWAY, 0, 0, Buffer.concat(reason));
      this.#write();
      this.#socket.destroy();
    }
    if (!this.#mayRead) this.#socket.pause();
  }

  get #mayRead(): boolean {
    return this.#readAllowance > 0 && this.#unfinishedWrites < WRITES_MAX && this.#socket.writable;
  }

  /** Returns false if the next frame is incomplete. */
  #readFrame(): boolean {
    const bytes = this.#unread;
    if (bytes.length < HEAD_BYTES) return false;
    const end = this.#hasPreface ? HEAD_BYTES + bytes.readUIntBE(0, 3) : PREFACE.length;
    check(end <= HEAD_BYTES + PAYLOAD_BYTES_MAX, "a frame is too large");
    if (end > bytes.length) return false;
    this.#unread = end === bytes.length ? NOTHING : bytes.subarray(end);
    this.#readAllowance -= FRAME_COST + end;
    this.#flushSoon();
    if (this.#hasPreface) {
      const id = bytes.readUInt32BE(5) & UINT31_MAX;
      this.#onFrame(bytes.readUInt8(3), bytes.readUInt8(4), id, bytes.subarray(HEAD_BYTES, end));
    } else check(PREFACE.equals(bytes.subarray(0, end)), "this is not HTTP/2");
    this.#hasPreface = true;
    return true;
  }

  #onFrame(type: number, flags: number, id: number, payload: Buffer): void {
    const isExpected = type === CONTINUATION ? this.#partial?.id === id : this.#partial === null;
    check(isExpected && type !== PUSH_PROMISE, "a frame is out of place");
    if (type === SETTINGS || type === PING) check(id === 0, "a connection's frame names a stream");
    else if (type === HEADERS) check(id % 2 === 1, "a client's streams must have odd IDs");
    else if (type === DATA || type === RST_STREAM) check(id > 0 && id <= this.#lastId, "no such stream");
    // The stream may already be closed, because the client may have sent this frame before it learned of the close.
    const stream = this.#streams.get(id);
    if (type === DATA) this.#onData(stream, flags, payload);
    else if (type === HEADERS || type === CONTINUATION) this.#onHeaders(id, flags, payload);
    else if (type === WINDOW_UPDATE) this.#onWindowUpdate(id, payload.readUInt32BE(0) & UINT31_MAX);
    else if (type === RST_STREAM && stream !== undefined) this.#closeStream(stream);
    else if (type === SETTINGS && !(flags & ACK)) this.#onSettings(payload);
    else if (type === PING) this.#onPing(flags, payload);
  }

  #onHeaders(id: number, frameFlags: number, payload: Buffer): void {
    const { flags = frameFlags, block: before } = this.#partial ?? {};
    const block =
      before === undefined
        ? withoutPadding(payload, flags).subarray(flags & HAS_PRIORITY ? PRIORITY_BYTES : 0)
        : Buffer.concat([before, payload]);
    check(block.length <= HEADER_LIST_BYTES_MAX, "the headers are too large");
    this.#partial = frameFlags & END_HEADERS ? null : { id, flags, block };
    if (this.#partial !== null) return;
    // Decode even the headers of a refused stream, because they change the decoder's table.
    const headers = this.#decoder.decode(block);
    if (id > this.#lastId) this.#openStream(id, headers);
    if (flags & END_STREAM) this.#onData(this.#streams.get(id), END_STREAM, NOTHING);
  }

  #openStream(id: number, headers: Headers): void {
    this.#lastId = id;
    this.#readAllowance -= STREAM_COST;
    if (this.#isClosing || this.#streams.size >= STREAMS_MAX) {
      this.#sendFrame(RST_STREAM, 0, id, uint32(REFUSED_STREAM));
      return;
    }
    this.#streams.set(id, {
      id,
      listener: this.#options.onStream(id, headers),
      sendCredit: 0,
      receivedBytes: 0,
      consumedBytes: 0,
      hasClientEnded: false,
      unsent: [],
      trailers: null,
    });
  }

  #onData(stream: Stream | undefined, flags: number, payload: Buffer): void {
    this.#receivedBytes += payload.length;
    if (this.#receivedBytes > CONNECTION_WINDOW / 2) {
      this.#sendFrame(WINDOW_UPDATE, 0, 0, uint32(this.#receivedBytes));
      this.#receivedBytes = 0;
    }
    if (stream === undefined) return;
    stream.receivedBytes += payload.length;
    check(
      !stream.hasClientEnded && stream.receivedBytes <= STREAM_WINDOW,
      "a stream has exceeded its window",
    );
    stream.hasClientEnded = (flags & END_STREAM) !== 0;
    const data = withoutPadding(payload, flags);
    this.consumed(stream.id, payload.length - data.length);
    stream.listener.onData(data, stream.hasClientEnded);
  }

  #onWindowUpdate(id: number, bytes: number): void {
    const stream = this.#streams.get(id);
    if (id === 0) this.#sendWindow += bytes;
    else if (stream !== undefined) stream.sendCredit += bytes;
    check(bytes > 0 && Math.max(this.#sendWindow, stream?.sendCredit ?? 0) <= UINT31_MAX, "invalid window");
  }

  #onSettings(payload: Buffer): void {
    for (let at = 0; at < payload.length; at += SETTING_BYTES) {
      const value = payload.readUInt32BE(at + 2);
      if (payload.readUInt16BE(at) === INITIAL_WINDOW_SIZE) this.#initialSendWindow = value;
    }
    check(this.#initialSendWindow <= UINT31_MAX, "invalid window");
    this.#sendFrame(SETTINGS, ACK, 0, NOTHING);
  }

  #onPing(flags: number, payload: Buffer): void {
    check(payload.length === PING_BYTES, "invalid ping");
    if (flags & ACK) this.#pingTimer.set(PING_EVERY_MS, () => this.#ping());
    else this.#sendFrame(PING, ACK, 0, payload);
  }

  #closeStream(stream: Stream): void {
    this.#streams.delete(stream.id);
    this.#sending.delete(stream);
    stream.listener.onClose();
  }

  #wantsToSend(id: number): Stream | undefined {
    const stream = this.#streams.get(id);
    if (stream !== undefined) this.#sending.add(stream);
    this.#flushSoon();
    return stream;
  }

  #sendFrame(type: number, flags: number, id: number, payload: Uint8Array): void {
    this.#output.push(frameHead(type, flags, id, payload.length), payload);
    this.#flushSoon();
  }

  #flushSoon(): void {
    if (!this.#isFlushDue) this.#options.clock.defer(() => this.#flush());
    this.#isFlushDue = true;
  }

  /** Runs once per turn of the event loop. Writes the queued output, and renews the read allowance. */
  #flush(): void {
    const socket = this.#socket;
    if (!socket.writable) return;
    if (!socket.writableNeedDrain) this.#sendStreams();
    this.#isFlushDue = false;
    if (this.#output.length > 0) this.#write();
    if (this.#isClosing && this.#streams.size === 0) socket.destroySoon();
    this.#readAllowance = TURN_BYTES;
    if (!socket.isPaused()) return;
    socket.resume();
    this.#read();
  }

  #write(): void {
    const socket = this.#socket;
    // Join small pieces, because each write has overhead. Do not join large ones, because copying a large response creates much garbage.
    const isSmall = this.#output.every(({ length }) => length < PAYLOAD_BYTES_MAX / 2);
    const pieces = isSmall ? [Buffer.concat(this.#output)] : this.#output;
    const last = pieces.pop() ?? NOTHING;
    this.#output = [];
    this.#unfinishedWrites++;
    socket.cork();
    for (const piece of pieces) socket.write(piece);
    socket.write(last, () => {
      if (--this.#unfinishedWrites === 0) this.#options.backlog.release(this);
      if (this.#sending.size > 0 || socket.isPaused()) this.#flushSoon();
    });
    socket.uncork();
    if (socket.writableLength > 0)
      this.#options.backlog.hold(this, socket.writableLength + this.#unfinishedWrites * Buffer.poolSize);
  }

  /** Moves data and trailers to the output, as far as the flow control windows and `TURN_BYTES` allow. */
  #sendStreams(): void {
    let allowance = TURN_BYTES;
    for (const stream of this.#sending) {
      if (allowance <= 0) return;
      const window = Math.min(this.#sendWindow, this.#initialSendWindow + stream.sendCredit);
      if (stream.unsent.length > 0 && window <= 0) continue;
      if (stream.unsent.length > 0)
        allowance -= this.#sendDataFrame(stream, Math.min(window, PAYLOAD_BYTES_MAX));
      this.#sending.delete(stream);
      if (stream.unsent.length > 0) this.#sending.add(stream);
      else if (stream.trailers === null) stream.listener.onSent();
      else this.#endStream(stream, stream.trailers);
    }
  }

  /** Queues one DATA frame with up to `bytesMax` of the stream's unsent data. Returns the size of the frame's payload. */
  #sendDataFrame(stream: Stream, bytesMax: number): number {
    const headAt = this.#output.push(NOTHING) - 1;
    let bytes = 0;
    for (let chunk = stream.unsent[0]; chunk !== undefined; chunk = stream.unsent[0]) {
      const isCut = bytes + chunk.length > bytesMax;
      const piece = isCut ? chunk.subarray(0, bytesMax - bytes) : chunk;
      this.#output.push(piece);
      bytes += piece.length;
      if (isCut) {
        stream.unsent[0] = chunk.subarray(piece.length);
        break;
      }
      stream.unsent.shift();
    }
    this.#output[headAt] = frameHead(DATA, 0, stream.id, bytes);
    stream.sendCredit -= bytes;
    this.#sendWindow -= bytes;
    return bytes;
  }

  #endStream(stream: Stream, trailers: Buffer): void {
    this.#sendFrame(HEADERS, END_HEADERS | END_STREAM, stream.id, trailers);
    // Ask a client that is still sending to stop (8.1).
    if (!stream.hasClientEnded) this.#sendFrame(RST_STREAM, 0, stream.id, uint32(NO_ERROR));
    this.#closeStream(stream);
  }
}

function check(isValid: boolean, violation: string): void {
  if (!isValid) throw new RangeError(violation);
}

function withoutPadding(payload: Buffer, flags: number): Buffer {
  if (!(flags & PADDED)) return payload;
  const end = payload.length - payload.readUInt8(0);
  check(end > 0, "a frame has more padding than payload");
  return payload.subarray(1, end);
}

function frameHead(type: number, flags: number, id: number, length: number): Buffer {
  const head = Buffer.allocUnsafe(HEAD_BYTES);
  head.writeUInt32BE(256 * length + type);
  head.writeUInt8(flags, 4);
  head.writeUInt32BE(id, 5);
  return head;
}

function uint32(value: number): Buffer {
  return Buffer.of(value >>> 24, value >>> 16, value >>> 8, value);
}
