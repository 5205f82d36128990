import type { Socket } from "node:net";
import { overloaded } from "../../core/replica/sql-errors.ts";
import type { AgentStatus } from "../../core/status/agent-status.ts";
import type { Context } from "../../platform/async/context.ts";
import type { Timeout } from "../../platform/async/scope.ts";
import { Semaphore } from "../../platform/async/semaphore.ts";
import { type Clock, nextTurn } from "../../platform/clock.ts";
import { Budget } from "../../platform/limits/budget.ts";
import { fitToMemory } from "../../platform/process/memory-limit.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import { Backlog } from "./backlog.ts";
import { CALL_BYTES, type CallContext, CallStream } from "./call-stream.ts";
import {
  type GrpcCall,
  type GrpcMessage,
  type GrpcMethod,
  type StreamingMethod,
  toGrpcStatus,
  type UnaryMethod,
} from "./grpc.ts";
import { Http2Connection, STREAMS_MAX } from "./http2.ts";

const KIB = 1024;
const MIB = 1024 * 1024;
/** The same limit as in etcd. */
const REQUEST_BYTES_MAX = 1.5 * MIB;
/** A request on a stream only names a key range or a lease, so it is small. */
const STREAM_REQUEST_BYTES_MAX = 32 * KIB;
/** The memory charged for a streaming call, which may buffer a full HTTP/2 window of requests. */
const STREAM_BYTES = 64 * KIB;
/** The limit on concurrent unary calls per connection. Further calls queue in this server, so that they do not crowd out other clients. */
const RUNNING_MAX = 64;
/** Streams survive this many election timeouts without a leader, so that an ordinary election does not end them. etcd does the same. */
const ELECTIONS_MAX = 3;
/** The election timeout to assume while the node has no cluster, and thus no timeout of its own. */
const ELECTION_MS_DEFAULT = 1_000;

interface GrpcServerOptions extends Context {
  /** By path. */
  readonly methods: ReadonlyMap<string, GrpcMethod>;
}

interface Connection extends CallContext {
  readonly running: Semaphore;
  /** The number of calls whose handler is running. Cancelled calls count too, or rapid resets would evade the limit (CVE-2023-44487). */
  calls: number;
}

/**
 * Serves gRPC calls within fixed memory limits. A call that waits for the cluster counts against a budget, and is refused if the budget is
 * exhausted. Streams have a separate budget, so they never block writes. A call that waits for its client counts against the `Backlog`.
 *
 * The server ends a stream when the client would be better off on another node. All streams end when the scope closes. Streams with the
 * metadata `hasleader: true` also end when this node has had no leader for a while, since a watch on an isolated node would stay silent.
 */
export class GrpcServer {
  readonly backlog: Backlog;
  readonly #options: GrpcServerOptions;
  readonly #connections = new Set<Http2Connection>();
  readonly #unaryCalls = new Budget({ requestsMax: Infinity, bytesMax: fitToMemory(48 * MIB) });
  readonly #streams = new Budget({ requestsMax: Infinity, bytesMax: fitToMemory(64 * MIB) });
  /** The open streaming calls, each with the function that ends it. */
  readonly #streamingCalls = new Map<GrpcCall, (error: unknown) => void>();
  readonly #leaderGrace: Timeout;
  #isLeaderless = false;

  constructor(options: GrpcServerOptions) {
    const { scope } = options;
    this.#options = options;
    this.backlog = new Backlog(scope);
    this.#leaderGrace = scope.timeout();
    scope.defer(() => {
      for (const connection of this.#connections) connection.close();
      for (const end of this.#streamingCalls.values()) end(scope.signal.reason);
    });
  }

  /** Serves gRPC on a new connection. `origin` is the URL at which the client has reached this node. */
  accept(socket: Socket, origin: string): void {
    const { scope, clock, logger } = this.#options;
    const { backlog } = this;
    const client = socket.remoteAddress ?? origin;
    const http2 = new Http2Connection(socket, {
      scope,
      clock,
      backlog,
      onStream: (id, metadata) => {
        const call = new CallStream(id, metadata, connection);
        void this.#serve(call, connection);
        return call;
      },
      onEvicted: () => logger.log("warn", "Disconnected a slow etcd client.", { client }),
    });
    const connection: Connection = {
      http2,
      origin,
      backlog,
      clock,
      largeResponses: new Semaphore(1),
      unsentBytes: 0,
      running: new Semaphore(RUNNING_MAX),
      calls: 0,
    };
    this.#connections.add(http2);
    socket.on("close", () => this.#connections.delete(http2));
  }

  /** Call this whenever the leader may have changed. */
  onLeader({ leader, electionTimeoutMs }: AgentStatus["raft"]): void {
    if (leader !== null) {
      this.#leaderGrace.cancel();
      this.#isLeaderless = false;
    } else if (!this.#leaderGrace.isSet && !this.#isLeaderless)
      this.#leaderGrace.set(ELECTIONS_MAX * (electionTimeoutMs || ELECTION_MS_DEFAULT), () => {
        this.#isLeaderless = true;
        for (const call of this.#streamingCalls.keys()) this.#endIfLeaderless(call);
      });
  }

  #endIfLeaderless(call: GrpcCall): void {
    if (this.#isLeaderless && call.metadata["hasleader"] === "true")
      this.#streamingCalls.get(call)?.(new TrivetError("no-leader", "This node has no leader."));
  }

  async #serve(call: CallStream, connection: Connection): Promise<void> {
    const { methods, logger } = this.#options;
    const path = call.metadata[":path"] ?? "";
    const method = methods.get(path);
    // Let the connection parse its remaining frames first. They usually contain the request, or a reset that lets us skip the call.
    await null;
    if (!call.isOpen) return;
    connection.calls++;
    try {
      if (connection.calls > STREAMS_MAX) throw overloaded();
      if (method === undefined)
        throw new TrivetError("grpc-unimplemented", `unknown method ${path.slice(0, 100)}`);
      if ("stream" in method) await this.#runStreaming(method.stream, call);
      else {
        const request = await call.receive(REQUEST_BYTES_MAX, CALL_BYTES);
        if (request === null) throw new TrivetError("grpc-invalid", "the request has no message");
        call.stopReceiving();
        call.write(await this.#runUnary(method.unary, request, call, connection));
      }
      call.end(null);
    } catch (error) {
      if (!isTrivetError(error) && call.isOpen)
        logger.log("error", "An etcd request failed.", { method: path, reason: error });
      call.end(toGrpcStatus(error));
    }
    connection.calls--;
  }

  #runUnary(
    method: UnaryMethod,
    request: Uint8Array,
    call: CallStream,
    { running }: Connection,
  ): Promise<GrpcMessage> {
    return this.#unaryCalls.run((claim) => {
      // Count the request three times, because the log and the bus each make a copy.
      claim(CALL_BYTES + 3 * request.byteLength);
      return running.run(() => {
        if (!call.isOpen) throw new TrivetError("grpc-cancelled", "the client cancelled the request");
        return method(request, call);
      });
    });
  }

  #runStreaming(method: StreamingMethod, call: CallStream): Promise<void> {
    const { clock } = this.#options;
    const running = this.#streams.run((claim) => {
      claim(STREAM_BYTES);
      return method({ requests: readRequests(call, clock), send: (message) => call.send(message) }, call);
    });
    return new Promise((resolve, reject) => {
      running.then(resolve, reject);
      this.#streamingCalls.set(call, reject);
      call.signal.addEventListener("abort", () => this.#streamingCalls.delete(call));
      this.#endIfLeaderless(call);
    });
  }
}

/** Yields one request per turn of the event loop, so that a flood of requests does not delay heartbeats. */
async function* readRequests(stream: CallStream, clock: Clock): AsyncGenerator<Uint8Array> {
  for (;;) {
    const request = await stream.receive(STREAM_REQUEST_BYTES_MAX, 0);
    if (request === null) return;
    yield request;
    await nextTurn(clock);
  }
}
