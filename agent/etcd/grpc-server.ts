import {
  createServer,
  type IncomingHttpHeaders,
  type ServerHttp2Session,
  type ServerHttp2Stream,
} from "node:http2";
import type { Socket } from "node:net";
import type { AgentStatus } from "../membership/view/agent-status.ts";
import type { Context } from "../platform/async/context.ts";
import type { Timeout } from "../platform/async/scope.ts";
import { Semaphore } from "../platform/async/semaphore.ts";
import { Budget } from "../platform/budget.ts";
import { type Clock, nextTurn } from "../platform/clock.ts";
import { GRPC_STATUS } from "../platform/errors.ts";
import { fitToMemory } from "../platform/memory-limit.ts";
import { TrivetError } from "../platform/trivet-error.ts";
import { Backlog, CallStream, type Hold } from "./call-stream.ts";
import {
  type GrpcCall,
  type GrpcMethod,
  parseTimeout,
  type StreamingMethod,
  toGrpcStatus,
  type UnaryMethod,
} from "./grpc.ts";

const [KIB, MIB] = [1024, 1024 * 1024];
/** The same limit as in etcd. */
const REQUEST_BYTES_MAX = 1.5 * MIB;
/** A request on a stream only names a key range or a lease, so it is small. */
const STREAM_REQUEST_BYTES_MAX = 32 * KIB;
/** The estimated memory overhead of a call, excluding its messages. */
const CALL_BYTES = 24 * KIB;
/** A streaming call may also buffer a full HTTP/2 window of requests. */
const STREAM_BYTES = 64 * KIB;
/** The limit on concurrent unary calls per connection. Further calls queue in this server, so that they do not crowd out other clients. */
const RUNNING_MAX = 64;
const PING_EVERY_MS = 60_000;
const PING_TIMEOUT_MS = 20_000;
/** Streams survive this many election timeouts without a leader, so that an ordinary election does not end them. etcd does the same. */
const ELECTIONS_MAX = 3;
/** The election timeout to assume while the node has no cluster, and thus no timeout of its own. */
const ELECTION_MS_DEFAULT = 1_000;

interface GrpcServerOptions extends Context {
  /** By path. */
  readonly methods: ReadonlyMap<string, GrpcMethod>;
}

interface Connection {
  readonly origin: string;
  readonly hold: Hold;
  readonly running: Semaphore;
}

/**
 * Serves gRPC calls within fixed memory limits. A call that waits for the cluster counts against a budget, and is refused if the budget is
 * exhausted. Streams have a separate budget, so open streams never block writes. A call that waits for its client counts against the
 * `Backlog`.
 *
 * The server ends streams that another node would serve better. It ends all streams when the scope closes. It ends those with the metadata
 * `hasleader: true` when this node has had no leader for a while, since a watch on a node that is cut off would just stay silent.
 */
export class GrpcServer {
  readonly #options: GrpcServerOptions;
  readonly #http2 = createServer({
    settings: { maxConcurrentStreams: 1_000, maxHeaderListSize: 8 * KIB },
    // In MB, and effectively unlimited. By default Node refuses all calls on a connection that has 10 MB of unsent responses.
    maxSessionMemory: 1_000,
  });
  readonly #sessions = new Set<ServerHttp2Session>();
  readonly #unaryCalls = new Budget({ requestsMax: Infinity, bytesMax: fitToMemory(48 * MIB) });
  readonly #streams = new Budget({ requestsMax: Infinity, bytesMax: fitToMemory(64 * MIB) });
  readonly #backlog: Backlog;
  /** The open streaming calls, each with the function that ends it. */
  readonly #streamingCalls = new Map<GrpcCall, (error: unknown) => void>();
  readonly #leaderGrace: Timeout;
  #isLeaderless = false;

  constructor(options: GrpcServerOptions) {
    const { scope, clock } = options;
    this.#options = options;
    this.#backlog = new Backlog(clock);
    this.#leaderGrace = scope.timeout();
    scope.defer(() => {
      // GOAWAY asks clients to make their next calls elsewhere. Each connection closes after its last response.
      for (const session of this.#sessions) session.close();
      for (const end of this.#streamingCalls.values()) end(scope.signal.reason);
    });
  }

  /** Serves gRPC on a new connection. `origin` is the URL at which the client has reached this node. */
  accept(socket: Socket, origin: string): void {
    const evict = (): void => {
      if (socket.destroyed) return;
      const message = "Disconnected a slow etcd client.";
      this.#options.logger.log("warn", message, { client: socket.remoteAddress ?? origin });
      socket.destroy();
    };
    const hold: Hold = (bytes, wait) => this.#backlog.hold(bytes, wait, evict);
    const connection = { origin, hold, running: new Semaphore(RUNNING_MAX) };
    this.#http2.once("session", (session) => {
      this.#sessions.add(session);
      socket.on("close", () => this.#sessions.delete(session));
      keepAlive(session, socket, this.#options.clock);
      session.on("error", () => socket.destroy());
      session.on("stream", (stream, headers) => void this.#serve(stream, headers, connection));
    });
    this.#http2.emit("connection", socket);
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

  async #serve(raw: ServerHttp2Stream, metadata: IncomingHttpHeaders, connection: Connection): Promise<void> {
    const { methods, clock, logger } = this.#options;
    const { origin, hold } = connection;
    // An error means that the client has reset the stream or disconnected. A "close" event follows.
    raw.on("error", () => undefined);
    if (raw.closed || raw.destroyed) return void raw.destroy();
    const stream = new CallStream(raw, hold, clock);
    const call = describeCall(stream, metadata, origin, this.#backlog);
    const path = String(metadata[":path"]);
    try {
      const method = methods.get(path);
      if (method === undefined) throw new TrivetError("grpc-unimplemented", `unknown method ${path}`);
      if ("stream" in method) await this.#runStreaming(method.stream, stream, call);
      else await stream.send(await this.#runUnary(method.unary, stream, call, connection));
      stream.end({ status: GRPC_STATUS.ok, message: "" });
    } catch (error) {
      const end = toGrpcStatus(error);
      if (end.status === GRPC_STATUS.unknown && !raw.closed)
        logger.log("error", "An etcd request failed.", { method: path, reason: error });
      stream.end(end);
    }
    await hold(CALL_BYTES, stream.closed);
  }

  async #runUnary(
    method: UnaryMethod,
    stream: CallStream,
    call: GrpcCall,
    { hold, running }: Connection,
  ): Promise<Uint8Array> {
    const request = await hold(CALL_BYTES, stream.receive(REQUEST_BYTES_MAX));
    if (request === null) throw new TrivetError("grpc-invalid", "the request has no message");
    stream.stopReceiving();
    return this.#unaryCalls.run((claim) => {
      // Count the request three times, because the log and the bus each make a copy.
      claim(CALL_BYTES + 3 * request.byteLength);
      return running.run(() => {
        if (!stream.isOpen) throw new TrivetError("grpc-cancelled", "the client cancelled the request");
        return method(request, call);
      });
    });
  }

  #runStreaming(method: StreamingMethod, stream: CallStream, call: GrpcCall): Promise<void> {
    const { clock } = this.#options;
    const running = this.#streams.run((claim) => {
      claim(STREAM_BYTES);
      return method({ requests: readRequests(stream, clock), send: (message) => stream.send(message) }, call);
    });
    return new Promise((resolve, reject) => {
      running.then(resolve, reject);
      this.#streamingCalls.set(call, reject);
      call.signal.addEventListener("abort", () => this.#streamingCalls.delete(call));
      this.#endIfLeaderless(call);
    });
  }
}

/**
 * Closes the connection if a ping times out. This detects a client machine that has disappeared. It also detects certain protocol errors,
 * after which Node stops reading but emits no event and keeps the socket open forever.
 */
function keepAlive(session: ServerHttp2Session, socket: Socket, clock: Clock): void {
  const ping = (): void => {
    timer = clock.setTimer(PING_TIMEOUT_MS, () => socket.destroy());
    if (session.destroyed) return;
    session.ping((error) => {
      if (error !== null) return;
      timer.cancel();
      timer = clock.setTimer(PING_EVERY_MS, ping);
    });
  };
  let timer = clock.setTimer(PING_EVERY_MS, ping);
  socket.on("close", () => timer.cancel());
}

function describeCall(
  { closed }: CallStream,
  metadata: IncomingHttpHeaders,
  origin: string,
  backlog: Backlog,
): GrpcCall {
  let over: AbortController | null = null;
  return {
    metadata,
    origin,
    untilDrained: () => backlog.untilDrained(),
    timeoutMs: parseTimeout(metadata["grpc-timeout"]),
    // Created lazily, since most calls do not need a signal.
    get signal() {
      if (over === null) void closed.then(() => over?.abort());
      over ??= new AbortController();
      return over.signal;
    },
  };
}

/** Yields one request per turn of the event loop, so that a flood of requests does not delay heartbeats. */
async function* readRequests(stream: CallStream, clock: Clock): AsyncGenerator<Uint8Array> {
  for (;;) {
    const request = await stream.receive(STREAM_REQUEST_BYTES_MAX);
    if (request === null) return;
    yield request;
    await nextTurn(clock);
  }
}
