import type { Context } from "../../../platform/async/context.ts";
import type { Timer } from "../../../platform/clock.ts";
import { invariant } from "../../../platform/invariant.ts";
import { isTrivetError, messageOf, TrivetError } from "../../../platform/trivet-error.ts";
import type { BusLimits } from "../bus-limits.ts";
import { REPLY, REPLY_KIND, REQUEST, type ReplyMessage, type RequestMessage, type Send } from "./messages.ts";

interface RequestContext {
  /** Aborts when the sender's deadline passes or the bus closes. */
  readonly signal: AbortSignal;
  /** The sender's deadline, on this node's monotonic clock. */
  readonly deadlineMs: number;
}

/** Handles a request. If it rejects with a `TrivetError`, the sender receives that error's code and message. */
export type RequestHandler = (
  from: string,
  body: Uint8Array,
  context: RequestContext,
) => Promise<Uint8Array> | Uint8Array;

/** The number of `working` replies that a running request sends per `silenceMs`. There are several because some may be lost. */
export const KEEPALIVES_PER_SILENCE = 4;
/** The minimum interval between `working` replies, regardless of the sender's `silenceMs`. */
const KEEPALIVE_MS_MIN = 50;

/** Caps the timeout that a sender can request, which also keeps timers within Node's range. */
const REMAINING_MS_MAX = 3_600_000;

const BUSY = { code: "busy", message: "The node is handling too many requests. Try again later." } as const;

interface RequestServerOptions extends Omit<Context, "random"> {
  readonly limits: Pick<BusLimits, "handlersMax" | "handlersPerPeerMax">;
  readonly send: Send;
}

/**
 * Runs the handlers for incoming requests, with limited concurrency. A duplicated datagram is executed only once, because the replay window
 * drops the second copy.
 */
export class RequestServer {
  readonly #options: RequestServerOptions;
  readonly #handlers = new Map<string, RequestHandler>();
  /** The abort function of each running handler. */
  readonly #running = new Set<() => void>();
  readonly #runningByPeer = new Map<string, number>();

  constructor(options: RequestServerOptions) {
    this.#options = options;
    options.scope.defer(() => {
      this.#handlers.clear();
      for (const end of this.#running) end();
    });
  }

  /** Registers the only handler for `method`. Returns a function that removes it. */
  handle(method: string, handler: RequestHandler): () => void {
    invariant(!this.#handlers.has(method), `second handler for requests "${method}"`);
    this.#handlers.set(method, handler);
    return () => {
      if (this.#handlers.get(method) === handler) this.#handlers.delete(method);
    };
  }

  /** Handles an incoming request. Returns false if it is malformed. */
  receive(from: string, body: Uint8Array): boolean {
    const request = REQUEST.tryDecode(body);
    if (request === null) return false;
    const handler = this.#handlers.get(request.method);
    if (handler === undefined) this.#reply(from, errorReply(request, unknownMethod(request.method)));
    else if (this.#hasCapacity(from)) void this.#run(from, request, handler);
    else this.#reply(from, errorReply(request, BUSY));
    return true;
  }

  #hasCapacity(from: string): boolean {
    const { handlersMax, handlersPerPeerMax } = this.#options.limits;
    return this.#running.size < handlersMax && (this.#runningByPeer.get(from) ?? 0) < handlersPerPeerMax;
  }

  async #run(from: string, request: RequestMessage, handler: RequestHandler): Promise<void> {
    const { clock } = this.#options;
    const controller = new AbortController();
    const remainingMs = Math.min(request.remainingMs, REMAINING_MS_MAX);
    const timer = clock.setTimer(remainingMs, () => end());
    const stopKeepalives = this.#startKeepalives(from, request);
    const end = (): void => {
      timer.cancel();
      stopKeepalives();
      controller.abort();
    };
    this.#running.add(end);
    this.#runningByPeer.set(from, (this.#runningByPeer.get(from) ?? 0) + 1);
    const context = { signal: controller.signal, deadlineMs: clock.nowMs() + remainingMs };
    let reply: ReplyMessage;
    try {
      const { requester, id } = request;
      reply = { kind: "result", requester, id, body: await handler(from, request.body, context) };
    } catch (error) {
      reply = errorReply(request, isTrivetError(error) ? error : this.#internalError(from, request, error));
    }
    timer.cancel();
    stopKeepalives();
    this.#running.delete(end);
    const left = (this.#runningByPeer.get(from) ?? 1) - 1;
    if (left > 0) this.#runningByPeer.set(from, left);
    else this.#runningByPeer.delete(from);
    // Do not reply after the deadline, because the sender has stopped waiting.
    if (!controller.signal.aborted) this.#reply(from, reply);
  }

  /** Sends periodic `working` replies if the sender asked for them. Returns a function that stops them. */
  #startKeepalives(from: string, { requester, id, silenceMs }: RequestMessage): () => void {
    if (silenceMs === 0) return () => undefined;
    const everyMs = Math.max(KEEPALIVE_MS_MIN, silenceMs / KEEPALIVES_PER_SILENCE);
    const wait = (): Timer =>
      this.#options.clock.setTimer(everyMs, () => {
        this.#reply(from, { kind: "working", requester, id });
        timer = wait();
      });
    let timer = wait();
    return () => timer.cancel();
  }

  #internalError(from: string, { method }: RequestMessage, error: unknown): TrivetError {
    const { logger } = this.#options;
    logger.log("error", "Internal error while handling a request from another node.", {
      method,
      from,
      error,
    });
    return new TrivetError("internal", `"${method}" failed: ${messageOf(error)}`);
  }

  #reply(to: string, reply: ReplyMessage): void {
    const { send, logger } = this.#options;
    try {
      const sent = send(to, REPLY_KIND, REPLY.encode(reply));
      if (sent !== "sent") logger.log("debug", "Failed to send a response.", { to, why: sent });
    } catch (error) {
      if (!isTrivetError(error, "too-large") || reply.kind !== "result") throw error;
      this.#reply(to, errorReply(reply, error));
    }
  }
}

function errorReply(
  { requester, id }: Pick<RequestMessage, "requester" | "id">,
  { code, message }: Pick<TrivetError, "code" | "message">,
): ReplyMessage {
  return { kind: "error", requester, id, code, message };
}

function unknownMethod(method: string): TrivetError {
  return new TrivetError(
    "unknown-method",
    `The node does not handle "${method}" requests. It may be starting, or its role may have changed.`,
  );
}
