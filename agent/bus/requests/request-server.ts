import type { Scope } from "../../platform/async/scope.ts";
import type { Clock, Timer } from "../../platform/clock.ts";
import { invariant } from "../../platform/invariant.ts";
import type { Logger } from "../../platform/logger.ts";
import { isTrivetError, messageOf, TrivetError } from "../../platform/trivet-error.ts";
import type { SendResult } from "../datagrams/datagrams.ts";
import { REPLY, REQUEST, type ReplyMessage, type RequestMessage } from "./messages.ts";
import { REPLY_KIND } from "./request-client.ts";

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

/** The number of `working` replies per `silenceMs`. There are several because some may be lost. */
export const KEEPALIVES_PER_SILENCE = 4;
/** The minimum interval between `working` replies, regardless of the sender's `silenceMs`. */
const KEEPALIVE_MS_MIN = 50;

/** Caps the timeout that a sender can request, which also keeps timers within Node's range. */
const REMAINING_MS_MAX = 3_600_000;

interface RequestServerOptions {
  readonly limits: { readonly handlersMax: number; readonly handlersPerPeerMax: number };
  readonly scope: Scope;
  readonly clock: Clock;
  readonly logger: Logger;
  readonly send: (to: string, kind: string, body: Uint8Array) => SendResult;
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
    const refusal = handler === undefined ? unknownMethod(request.method) : this.#refusal(from);
    if (handler === undefined || refusal !== null) {
      const error = refusal ?? unknownMethod(request.method);
      this.#reply(from, errorReply(request, error));
    } else {
      void this.#run(from, request, handler);
    }
    return true;
  }

  #refusal(from: string): TrivetError | null {
    const { handlersMax, handlersPerPeerMax } = this.#options.limits;
    if (this.#running.size < handlersMax && (this.#runningByPeer.get(from) ?? 0) < handlersPerPeerMax)
      return null;
    return new TrivetError("busy", "The node is handling too many requests. Try again later.");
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
    const reply = await this.#answer(from, request, handler, context);
    timer.cancel();
    stopKeepalives();
    this.#running.delete(end);
    const left = (this.#runningByPeer.get(from) ?? 1) - 1;
    if (left > 0) this.#runningByPeer.set(from, left);
    else this.#runningByPeer.delete(from);
    // The sender stops waiting at its deadline.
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

  async #answer(
    from: string,
    request: RequestMessage,
    handler: RequestHandler,
    context: RequestContext,
  ): Promise<ReplyMessage> {
    const { requester, id } = request;
    try {
      return { kind: "result", requester, id, body: await handler(from, request.body, context) };
    } catch (error) {
      return this.#errorReply(from, request, error);
    }
  }

  #errorReply(from: string, request: RequestMessage, error: unknown): ReplyMessage {
    if (isTrivetError(error)) return errorReply(request, error);
    const { method } = request;
    this.#options.logger.log("error", "Internal error while handling a request from another node.", {
      method,
      from,
      error,
    });
    return errorReply(request, { code: "internal", message: `"${method}" failed: ${messageOf(error)}` });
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
