import { EventEmitter } from "node:events";
import { type IncomingHttpHeaders, type OutgoingHttpHeaders, type Server, STATUS_CODES } from "node:http";
import type { Socket } from "node:net";
import type { Clock, Timer } from "../../../platform/clock.ts";
import { invariant } from "../../../platform/invariant.ts";
import type { FastRequest, Outgoing } from "./api-request.ts";
import { refuseMalformed } from "./connections.ts";

/**
 * The HTTP fast path bypasses `node:http`, whose streams cost more than all the other work of a database write. Every connection starts on
 * the fast path and stays there while its requests are simple: small, not pipelined, conventionally formatted, and for a URL that `isHot`
 * accepts. At the first request that is not simple, `node:http` gets that whole request and takes over the connection for good. So the fast
 * parser never rejects a request, and the two parsers cannot disagree about where a request ends. Both call the same request handler.
 */

const HEAD_BYTES_MAX = 4 * 1024;
const BODY_BYTES_MAX = 64 * 1024;
/** How long to wait for a body that is sent separately from its head. Slower clients go to `node:http`, which enforces the timeouts. */
const HAND_OVER_MS = 100;
/** An idle connection stays open this much longer than advertised, as in `node:http`, because a request may be in flight. */
const MARGIN_MS = 1_000;

const REQUEST_LINE = /(GET|POST|PUT|DELETE) (\/[!-~]*) HTTP\/1\.1\r\n/y;
const FIELD = /([A-Za-z0-9-]+): ([!-~](?:[ -~]*[!-~])?)\r\n/y;
/** Headers that affect message framing or the state of the connection (RFC 9112, 6 and 9). */
const FRAMING = new Set(["transfer-encoding", "expect", "upgrade", "proxy-connection"]);
const END_OF_HEAD = Buffer.from("\r\n\r\n");
const NOTHING = Buffer.alloc(0);

interface HttpFastPathOptions {
  readonly server: Server;
  /** True for URLs that may use the fast path. Their responses must have a known length. */
  readonly isHot: (url: string) => boolean;
  readonly onRequest: (request: FastRequest, response: Outgoing) => void;
  readonly clock: Clock;
}

export class HttpFastPath {
  readonly options: HttpFastPathOptions;
  readonly #connections = new Set<FastConnection>();
  #usualFields = { second: Number.NaN, text: "" };

  /** Takes over all connections of the server. Construct this before adding any other "connection" listener. */
  constructor(options: HttpFastPathOptions) {
    this.options = options;
    const { server } = options;
    const [parse] = server.listeners("connection");
    invariant(parse !== undefined, "node:http listens for its connections");
    server.removeAllListeners("connection").on("connection", (socket: Socket) => {
      const connection = new FastConnection(this, socket, (isOpen) => {
        this.#connections.delete(connection);
        if (isOpen) parse.call(server, socket);
      });
      this.#connections.add(connection);
    });
  }

  /** The headers that `node:http` adds to every keep-alive response. */
  get usualFields(): string {
    const { clock, server } = this.options;
    const second = Math.floor(clock.wallMs() / 1_000);
    if (second !== this.#usualFields.second) {
      const [date, seconds] = [new Date(1_000 * second), Math.floor(server.keepAliveTimeout / 1_000)];
      const text = `Date: ${date.toUTCString()}\r\nConnection: keep-alive\r\nKeep-Alive: timeout=${seconds}\r\n`;
      this.#usualFields = { second, text };
    }
    return this.#usualFields.text;
  }

  /** Closes fast path connections, like the server's `closeIdleConnections` and `closeAllConnections`. */
  close(which: "idle" | "all"): void {
    for (const { socket, isIdle } of this.#connections) if (isIdle || which === "all") socket.destroy();
  }
}

class FastConnection {
  readonly socket: Socket;
  readonly #fastPath: HttpFastPath;
  readonly #onLeft: (isOpen: boolean) => void;
  #unread: Buffer = NOTHING;
  #running: FastResponse | null = null;
  /** Hands the connection over to `node:http` if the first request, or the rest of a partial request, does not arrive in time. */
  #handOverTimer: Timer | null = null;

  /** `onLeft` is called when the connection closes or is handed over to `node:http`. */
  constructor(fastPath: HttpFastPath, socket: Socket, onLeft: (isOpen: boolean) => void) {
    this.socket = socket;
    this.#fastPath = fastPath;
    this.#onLeft = onLeft;
    for (const [event, listener] of this.#listeners) socket.on(event, listener);
    // Errors can be ignored because a "close" event always follows.
    socket.on("error", () => undefined).setTimeout(fastPath.options.server.keepAliveTimeout + MARGIN_MS);
    this.#awaitMore();
  }

  get isIdle(): boolean {
    return this.#running === null && this.#unread.length === 0;
  }

  readonly #listeners = Object.entries({
    data: (chunk: Buffer): void => {
      this.#unread = this.#unread.length === 0 ? chunk : Buffer.concat([this.#unread, chunk]);
      if (this.#running === null) this.#read();
      else this.socket.pause();
    },
    drain: (): void => void this.#running?.emit("drain"),
    timeout: (): void => {
      if (this.isIdle) this.socket.destroy();
    },
    // Like `node:http`, send no response after the client has half-closed the connection.
    end: (): void => {
      this.#cancelHandOver();
      if (this.#running !== null || this.isIdle) this.socket.end();
      else refuseMalformed(new Error("The request is incomplete."), this.socket);
    },
    close: (): void => {
      this.#cancelHandOver();
      this.#onLeft(false);
      this.#running?.close();
    },
  });

  #read(): void {
    const { isHot, onRequest } = this.#fastPath.options;
    const request = parseRequest(this.#unread, this.socket, isHot);
    if (request === "incomplete") this.#awaitMore();
    else if (request === null) this.#handOver();
    else {
      this.#cancelHandOver();
      this.#unread = NOTHING;
      this.#running = new FastResponse(this.socket, this.#fastPath, (isLast) => this.#onSent(isLast));
      onRequest(request, this.#running);
    }
  }

  #onSent(isLast: boolean): void {
    const response = this.#running;
    // After the last response, leave `#running` set, so that no more requests are read from the closing connection.
    if (isLast) this.socket.destroySoon();
    else this.#running = null;
    response?.close();
    if (!this.socket.writable || this.#unread.length === 0) return;
    this.socket.resume();
    this.#read();
  }

  #awaitMore(): void {
    const { clock } = this.#fastPath.options;
    this.#handOverTimer ??= clock.setTimer(HAND_OVER_MS, () => {
      // Wait one more event loop turn: if this process was stalled, the rest of the request may have arrived but not been read yet.
      const handOverTimer = this.#handOverTimer;
      clock.defer(() => handOverTimer === this.#handOverTimer && this.#handOver());
    });
  }

  #cancelHandOver(): void {
    this.#handOverTimer?.cancel();
    this.#handOverTimer = null;
  }

  #handOver(): void {
    const { socket } = this;
    this.#cancelHandOver();
    if (!socket.writable) return void socket.destroy();
    socket.pause().setTimeout(0);
    for (const [event, listener] of this.#listeners) socket.off(event, listener);
    if (this.#unread.length > 0) socket.unshift(this.#unread);
    this.#onLeft(true);
    socket.resume();
  }
}

/** Parses `bytes` as exactly one simple request. Returns "incomplete" if the body has not fully arrived, or null for any other input. */
function parseRequest(
  bytes: Buffer,
  socket: Socket,
  isHot: (url: string) => boolean,
): FastRequest | "incomplete" | null {
  const headBytes = bytes.indexOf(END_OF_HEAD) + END_OF_HEAD.length;
  if (headBytes < END_OF_HEAD.length || headBytes > HEAD_BYTES_MAX) return null;
  const head = bytes.toString("latin1", 0, headBytes - 2);
  REQUEST_LINE.lastIndex = 0;
  const [, method, url] = REQUEST_LINE.exec(head) ?? [];
  if (method === undefined || url === undefined || !isHot(url)) return null;
  const headers: IncomingHttpHeaders = {};
  for (FIELD.lastIndex = REQUEST_LINE.lastIndex; FIELD.lastIndex < head.length; ) {
    const field = FIELD.exec(head);
    const name = field?.[1]?.toLowerCase();
    if (name === undefined || name in headers || FRAMING.has(name)) return null;
    headers[name] = field?.[2];
  }
  const { host, connection = "keep-alive", "content-length": length = "0" } = headers;
  if (host === undefined || connection.toLowerCase() !== "keep-alive" || !/^\d{1,5}$/.test(length))
    return null;
  const missingBytes = headBytes + Number(length) - bytes.length;
  if (missingBytes < 0 || Number(length) > BODY_BYTES_MAX) return null;
  return missingBytes > 0 ? "incomplete" : { method, url, headers, socket, body: bytes.subarray(headBytes) };
}

/** A response on the fast path. The head and the first chunk of the body go out in a single write. */
class FastResponse extends EventEmitter implements Outgoing {
  readonly socket: Socket;
  statusCode = 200;
  headersSent = false;
  readonly #fastPath: HttpFastPath;
  readonly #onSent: (isLast: boolean) => void;
  #head = "";
  #isLast = false;
  #isClosed = false;

  constructor(socket: Socket, fastPath: HttpFastPath, onSent: (isLast: boolean) => void) {
    super();
    this.socket = socket;
    this.#fastPath = fastPath;
    this.#onSent = onSent;
  }

  get destroyed(): boolean {
    return this.#isClosed || this.socket.destroyed;
  }

  get writableLength(): number {
    return this.socket.writableLength;
  }

  setHeader(_name: "connection", _value: "close"): void {
    this.#isLast = true;
  }

  writeHead(status: number, headers: OutgoingHttpHeaders): void {
    invariant("content-length" in headers, "a hot route responds with a known length");
    let head = `HTTP/1.1 ${status} ${STATUS_CODES[status]}\r\n`;
    for (const name in headers) head += `${name}: ${headers[name]}\r\n`;
    this.#head = `${head}${this.#isLast ? "connection: close\r\n" : this.#fastPath.usualFields}\r\n`;
    this.statusCode = status;
    this.headersSent = true;
  }

  write(piece: string | Uint8Array, onWritten?: (error?: Error | null) => void): boolean {
    const head = this.#head;
    this.#head = "";
    if (!this.socket.writable) return false;
    if (typeof piece === "string") return this.socket.write(head + piece, onWritten);
    return this.socket.write(head === "" ? piece : Buffer.concat([Buffer.from(head), piece]), onWritten);
  }

  end(piece: string | Uint8Array = ""): void {
    this.write(piece, (error) => error || this.#onSent(this.#isLast));
  }

  destroy(): void {
    if (!this.#isClosed) this.socket.destroy();
  }

  /** Called when the response has been sent or the client has disconnected. */
  close(): void {
    if (this.#isClosed) return;
    this.#isClosed = true;
    this.emit("close");
  }
}
