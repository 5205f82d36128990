import { DEFAULT_BUS_LIMITS } from "../../../agent/core/bus/bus-limits.ts";
import { ReplayGuard } from "../../../agent/core/bus/datagrams/replay-window.ts";
import type { Peer, PeerEvent } from "../../../agent/core/bus/mesh/peer-table.ts";
import type { RequestOptions } from "../../../agent/core/bus/requests/request-client.ts";
import { KEEPALIVES_PER_SILENCE } from "../../../agent/core/bus/requests/request-server.ts";
import type { MemberBus } from "../../../agent/core/membership/lifecycle/member.ts";
import type { Clock, Timer } from "../../../agent/platform/clock.ts";
import type { ErrorCode } from "../../../agent/platform/errors.ts";
import { isTrivetError, TrivetError } from "../../../agent/platform/trivet-error.ts";
import type { BusRefusals } from "../faults/bus-refusals.ts";
import type { Message, Packet } from "./sim-network.ts";

export interface SimTransportOptions {
  /** The number of this process on its node. Later processes have higher numbers. */
  readonly epoch: number;
  readonly nodeIds: readonly string[];
  readonly send: (to: number, packet: Packet) => void;
  /** Returns the epoch of a node's current or last process. */
  readonly epochOf: (node: number) => number;
  /** This node's view of the other nodes. */
  readonly peers: () => ReadonlyMap<string, Peer>;
  readonly clock: Clock;
  readonly refusals: BusRefusals;
  /** Called when a handler throws anything but a `TrivetError`. That is a bug, and must not look like just another lost response. */
  readonly onProgramError: (error: unknown) => void;
  /** False once the process has died. Nothing is sent after that. */
  readonly isAlive: () => boolean;
}

interface Pending {
  readonly to: number;
  readonly isWorking: () => void;
  /** The epoch of the process that the request was sent to. */
  readonly epoch: number;
  readonly resolve: (body: Uint8Array) => void;
  readonly reject: (error: TrivetError) => void;
}

type PeerListener = Parameters<MemberBus["onPeer"]>[0];
type DatagramHandler = (fromNode: string, body: Uint8Array) => void;
type RequestHandler = Parameters<MemberBus["handle"]>[1];

type Request = Extract<Message, { kind: "request" }>;

/**
 * The bus of one process: datagrams, requests, responses and the bus's errors. It drops duplicate requests and responses with the real
 * bus's guard, which only knows what this process has received. Duplicate Raft datagrams are delivered, as a harder test for Raft.
 */
export class SimTransport implements MemberBus {
  /** No other node has a copy of this node's key. */
  readonly duplicate = null;
  readonly #options: SimTransportOptions;
  readonly #datagramHandlers = new Map<string, DatagramHandler>();
  readonly #requestHandlers = new Map<string, RequestHandler>();
  readonly #peerListeners = new Set<PeerListener>();
  readonly #pending = new Map<string, Pending>();
  readonly #replayGuard = new ReplayGuard(DEFAULT_BUS_LIMITS);
  #lastId = 0;
  #lastSeq = 0;

  constructor(options: SimTransportOptions) {
    this.#options = options;
  }

  /** The simulated bus does not encrypt. */
  publicKeyOf(): null {
    return null;
  }

  send(toNode: string, name: string, body: Uint8Array): boolean {
    if (!this.#options.refusals.hasRoute) return false;
    this.#send(this.#options.nodeIds.indexOf(toNode), { kind: "datagram", name, body });
    return true;
  }

  onDatagram(name: string, handler: DatagramHandler): () => void {
    this.#datagramHandlers.set(name, handler);
    return () => this.#datagramHandlers.delete(name);
  }

  request(
    toNode: string,
    method: string,
    body: Uint8Array,
    { timeoutMs, signal, silenceMs, onWorking }: RequestOptions,
  ): Promise<Uint8Array> {
    if (signal?.aborted) return Promise.reject(lost("request-aborted", method));
    const refusal = this.#options.refusals.ofRequest;
    if (refusal !== null) return Promise.reject(new TrivetError(refusal, `${method} was not sent.`));
    const to = this.#options.nodeIds.indexOf(toNode);
    const id = `${this.#options.epoch}/${++this.#lastId}`;
    return new Promise((resolve, reject) => {
      const fail = (code: ErrorCode) => this.#settle(id)?.reject(lost(code, method));
      const { clock } = this.#options;
      const timer = clock.setTimer(timeoutMs, () => fail("request-timeout"));
      const watchSilence = () =>
        silenceMs === undefined ? null : clock.setTimer(silenceMs, () => fail("request-timeout"));
      let silence = watchSilence();
      const abort = () => fail("request-aborted");
      const ended = () => {
        timer.cancel();
        silence?.cancel();
        signal?.removeEventListener("abort", abort);
      };
      this.#pending.set(id, {
        to,
        epoch: this.#options.epochOf(to),
        isWorking: () => {
          silence?.cancel();
          silence = watchSilence();
          onWorking?.();
        },
        resolve: (answer) => {
          ended();
          resolve(answer);
        },
        reject: (error) => {
          ended();
          reject(error);
        },
      });
      signal?.addEventListener("abort", abort, { once: true });
      this.#send(to, { kind: "request", id, method, timeoutMs, silenceMs: silenceMs ?? 0, body });
    });
  }

  handle(method: string, handler: RequestHandler): () => void {
    this.#requestHandlers.set(method, handler);
    return () => this.#requestHandlers.delete(method);
  }

  peers(): ReadonlyMap<string, Peer> {
    return this.#options.peers();
  }

  onPeer(listener: PeerListener): () => void {
    this.#peerListeners.add(listener);
    return () => this.#peerListeners.delete(listener);
  }

  /** Handles a packet from another node. */
  receive(from: number, packet: Packet): void {
    const fromNode = this.#options.nodeIds[from] ?? "";
    const { epoch, seq, message } = packet;
    const verdict = this.#replayGuard.check(fromNode, epoch, seq);
    if (message.kind === "datagram") this.#datagramHandlers.get(message.name)?.(fromNode, message.body);
    else if (verdict === "fresh") this.#take(from, fromNode, message, epoch);
  }

  #take(
    from: number,
    fromNode: string,
    message: Exclude<Message, { kind: "datagram" }>,
    epoch: number,
  ): void {
    switch (message.kind) {
      case "request":
        void this.#answer(from, fromNode, message);
        return;
      case "working": {
        const pending = this.#pending.get(message.id);
        if (pending?.epoch === epoch) pending.isWorking();
        return;
      }
      case "reply":
        this.#settle(message.id)?.resolve(message.body);
        return;
      case "refusal": {
        const pending = this.#settle(message.id);
        // The real bus does the same (`RequestClient.receive`).
        const isOfAnother = pending?.epoch !== epoch;
        pending?.reject(
          isOfAnother ? lost("peer-down", "a request") : new TrivetError(message.code, message.message),
        );
      }
    }
  }

  /** Reports that a node is gone, and fails all pending requests to it. */
  peerDown(node: number): void {
    for (const [id, { to }] of this.#pending) {
      if (to === node) this.#settle(id)?.reject(lost("peer-down", "a request"));
    }
    const nodeId = this.#options.nodeIds[node] ?? "";
    const peer = { nodeId, epoch: 0, presence: null, up: false, suspect: false };
    this.heard({ kind: "down", nodeId, peer });
  }

  /** Delivers an event about another node to the listeners. */
  heard(event: PeerEvent): void {
    for (const listener of this.#peerListeners) listener(event);
  }

  async #answer(from: number, fromNode: string, request: Request): Promise<void> {
    const { id, method, timeoutMs, body } = request;
    const deadlineMs = this.#options.clock.nowMs() + timeoutMs;
    const stopKeepalives = this.#sendKeepalives(from, request, deadlineMs);
    try {
      if (this.#options.refusals.isBusy) throw new TrivetError("busy", `${method} was not begun.`);
      const handler = this.#requestHandlers.get(method);
      if (handler === undefined) throw new TrivetError("unknown-method", `Nobody here answers ${method}.`);
      this.#send(from, { kind: "reply", id, body: await handler(fromNode, body, { deadlineMs }) });
    } catch (error) {
      if (isTrivetError(error))
        this.#send(from, { kind: "refusal", id, code: error.code, message: error.message });
      else this.#options.onProgramError(error);
    } finally {
      stopKeepalives();
    }
  }

  /** Sends keepalives while a request is handled, as the real bus does (`RequestServer`). */
  #sendKeepalives(from: number, { id, silenceMs }: Request, deadlineMs: number): () => void {
    if (silenceMs === 0) return () => undefined;
    const { clock } = this.#options;
    const wait = (): Timer =>
      clock.setTimer(silenceMs / KEEPALIVES_PER_SILENCE, () => {
        if (clock.nowMs() > deadlineMs) return;
        this.#send(from, { kind: "working", id });
        timer = wait();
      });
    let timer = wait();
    return () => timer.cancel();
  }

  #send(to: number, message: Message): void {
    const { isAlive, send, epoch } = this.#options;
    if (isAlive()) send(to, { epoch, seq: this.#lastSeq++, message });
  }

  #settle(id: string): Pending | undefined {
    const pending = this.#pending.get(id);
    this.#pending.delete(id);
    return pending;
  }
}

function lost(code: ErrorCode, method: string): TrivetError {
  return new TrivetError(code, `No answer to ${method}; what it did is unknown.`);
}
