import type { Context } from "../../../platform/async/context.ts";
import { parseErrorCode } from "../../../platform/errors.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import { REPLY, REQUEST, REQUEST_KIND, type Send } from "./messages.ts";

export interface RequestOptions {
  /** The time allowed for the response. It is also passed to the handler as its deadline. */
  readonly timeoutMs: number;
  /** Aborting rejects with `request-aborted`. The other node may still execute the request. */
  readonly signal?: AbortSignal;
  /**
   * The request also times out after this long without any reply. While the handler runs, the other node sends `working` replies that
   * restart this timer. So a lost datagram is detected quickly, but a slow handler does not time out. If omitted, only `timeoutMs` applies.
   */
  readonly silenceMs?: number;
  /** Called for each `working` reply. */
  readonly onWorking?: () => void;
}

interface Pending {
  readonly to: string;
  /** The receiver's epoch when the request was sent; null if it was unknown. */
  readonly epoch: number | null;
  readonly resolve: (body: Uint8Array) => void;
  readonly reject: (error: Error) => void;
  /** Handles a `working` reply by restarting the silence timer. */
  readonly onWorking: () => void;
  /** Forgets the request, and releases its timers and its abort listener. */
  readonly end: () => void;
}

interface RequestClientOptions extends Pick<Context, "scope" | "clock"> {
  /** A random ID that distinguishes this process's requests from those of the node's other processes. */
  readonly requester: number;
  readonly limits: { readonly requestsMax: number };
  /** Returns a node's newest known epoch. */
  readonly newestEpoch: (nodeId: string) => number | null;
  readonly send: Send;
}

/** Tracks outgoing requests. Each settles exactly once: by its response, its deadline, or the loss of the peer. */
export class RequestClient {
  readonly #options: RequestClientOptions;
  readonly #pending = new Map<number, Pending>();
  #nextId = 0;

  constructor(options: RequestClientOptions) {
    this.#options = options;
    options.scope.defer(() => {
      for (const id of this.#pending.keys()) this.#fail(id, busClosed());
    });
  }

  request(to: string, method: string, body: Uint8Array, options: RequestOptions): Promise<Uint8Array> {
    return new Promise((resolve, reject) => {
      const refusal = this.#refusal(options.signal);
      if (refusal !== null) return reject(refusal);
      const id = this.#nextId++;
      const { timeoutMs, signal, silenceMs = 0 } = options;
      const { requester, clock, newestEpoch, send } = this.#options;
      const message = REQUEST.encode({ requester, id, method, remainingMs: timeoutMs, silenceMs, body });
      const sent = send(to, REQUEST_KIND, message);
      if (sent !== "sent") return reject(notSent(to, method, sent));
      const abort = () => this.#fail(id, aborted(method));
      signal?.addEventListener("abort", abort, { once: true });
      const timer = clock.setTimer(timeoutMs, () => this.#fail(id, timedOut(to, method, timeoutMs)));
      const watchSilence = () =>
        silenceMs === 0
          ? null
          : clock.setTimer(silenceMs, () => this.#fail(id, timedOut(to, method, silenceMs)));
      let silence = watchSilence();
      const onWorking = () => {
        silence?.cancel();
        silence = watchSilence();
        options.onWorking?.();
      };
      const end = () => {
        this.#pending.delete(id);
        timer.cancel();
        silence?.cancel();
        signal?.removeEventListener("abort", abort);
      };
      this.#pending.set(id, { to, epoch: newestEpoch(to), resolve, reject, onWorking, end });
    });
  }

  /**
   * Handles a reply. `sender` is the replying node's epoch. Returns false if the reply is malformed or no request is waiting for it.
   *
   * If the node has restarted, its new process may be answering a duplicate of the request, and cannot know what the old process did. So
   * the new process's `working` replies are ignored, and its errors are reported as `peer-down` (outcome unknown).
   */
  receive(from: string, body: Uint8Array, sender: number): boolean {
    const reply = REPLY.tryDecode(body);
    if (reply === null || reply.requester !== this.#options.requester) return false;
    const pending = this.#pending.get(reply.id);
    if (pending === undefined || pending.to !== from) return false;
    const hasRestarted = pending.epoch !== null && pending.epoch !== sender;
    if (reply.kind === "working") {
      if (!hasRestarted) pending.onWorking();
      return true;
    }
    pending.end();
    if (reply.kind === "result") pending.resolve(reply.body);
    else if (hasRestarted) pending.reject(peerDown(from));
    else pending.reject(new RemoteError(from, reply.code, reply.message));
    return true;
  }

  /** Fails all pending requests to a node that has gone down. */
  peerDown(nodeId: string): void {
    for (const [id, pending] of this.#pending) {
      if (pending.to === nodeId) this.#fail(id, peerDown(nodeId));
    }
  }

  #refusal(signal: AbortSignal | undefined): TrivetError | null {
    if (this.#options.scope.isClosed) return busClosed();
    if (signal?.aborted === true) return aborted("the request");
    const { requestsMax } = this.#options.limits;
    if (this.#pending.size < requestsMax) return null;
    return new TrivetError(
      "too-many-requests",
      `Too many pending requests to other nodes (limit ${requestsMax}). Try again later.`,
    );
  }

  #fail(id: number, error: TrivetError): void {
    const pending = this.#pending.get(id);
    pending?.end();
    pending?.reject(error);
  }
}

function notSent(to: string, method: string, why: "no-route" | "congested"): TrivetError {
  const found = why === "no-route" ? "no broker can reach the node" : "the connection is congested";
  return new TrivetError(
    "no-route",
    `Request "${method}" was not sent to node ${to}: ${found}. Try again later.`,
  );
}

function timedOut(to: string, method: string, timeoutMs: number): TrivetError {
  return new TrivetError(
    "request-timeout",
    `Timed out after ${timeoutMs} ms waiting for node ${to}. Request "${method}" may or may not have been executed.`,
  );
}

function peerDown(to: string): TrivetError {
  return new TrivetError(
    "peer-down",
    `Node ${to} disconnected before responding. The request may or may not have been executed.`,
  );
}

function aborted(method: string): TrivetError {
  return new TrivetError("request-aborted", `The caller cancelled "${method}".`);
}

function busClosed(): TrivetError {
  return new TrivetError("bus-closed", "This agent is stopping and no longer sends requests to other nodes.");
}

/** An error response from a handler on another node. The code and the message come from that node. */
export class RemoteError extends TrivetError {
  readonly nodeId: string;

  constructor(nodeId: string, code: string, message: string) {
    super(parseErrorCode(code), message);
    this.nodeId = nodeId;
  }
}
