import type { IncomingMessage, ServerResponse } from "node:http";
import type { Socket } from "node:net";
import { describeError } from "./error-response.ts";

/** The maximum number of pipelined requests queued on one connection. */
const WAITING_MAX = 100;

/**
 * Runs the pipelined requests of a connection one at a time. Node emits each request as soon as it is parsed, but there are two reasons to
 * wait until the previous response has been sent:
 *
 * - Only safe requests may run in parallel (RFC 9112 9.3.2): a client's second write must not overtake its first.
 * - When a connection ends, Node emits "close" only on the current response, not on queued ones. A request that has not started holds no
 *   resources that could leak.
 */
export class PipelineQueue {
  readonly #waiting = new WeakMap<Socket, number>();

  /** Calls `take` when the response is assigned the socket, unless the connection ends first. After that, `outgoing` will emit "close". */
  wait(incoming: IncomingMessage, outgoing: ServerResponse, take: () => void): void {
    const { socket } = incoming;
    if (outgoing.socket !== null) {
      if (socket.writable) take();
      return;
    }
    const waiting = this.#waiting.get(socket) ?? 0;
    if (waiting >= WAITING_MAX) {
      refuse(outgoing);
      return;
    }
    this.#waiting.set(socket, waiting + 1);
    outgoing.once("socket", () => {
      this.#waiting.set(socket, (this.#waiting.get(socket) ?? 0) - 1);
      // Node assigns the socket to the next response even if the previous one closed the connection.
      if (socket.writable) take();
    });
  }
}

/** Rejects the request and closes the connection. The response is queued at once, since queued output makes Node stop reading. */
function refuse(outgoing: ServerResponse): void {
  const message = `Overloaded: ${WAITING_MAX} requests are already queued on this connection. Nothing was changed. Try again.`;
  const { status, headers, body } = describeError("overloaded", message);
  const length = Buffer.byteLength(body);
  outgoing.writeHead(status, { ...headers, connection: "close", "content-length": length }).end(body);
}

/** The limits on a single request, taken from the settings. */
export interface ApiLimits {
  readonly bodyBytesMax: number;
  /** The default timeout of a write. */
  readonly requestTimeoutMs: number;
  /** The default timeout of a query. */
  readonly queryTimeoutMs: number;
  /** The longest timeout that a request may specify. */
  readonly requestTimeoutMsMax: number;
}
