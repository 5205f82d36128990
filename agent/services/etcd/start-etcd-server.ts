import { createServer } from "node:http";
import type { Socket } from "node:net";
import type { KvService } from "../../core/datastore/kv-service.ts";
import type { AgentStatus } from "../../core/status/agent-status.ts";
import type { Service } from "../../core/status/service.ts";
import type { Backlog } from "../grpc/backlog.ts";
import type { GrpcMethod } from "../grpc/grpc.ts";
import { GrpcServer } from "../grpc/grpc-server.ts";
import { checkHealth, type EtcdApiOptions, etcdMethods } from "./etcd-api.ts";
import { createGateway } from "./gateway.ts";
import { type EtcdAddresses, openListeners, SILENCE_MS } from "./listeners.ts";
import { ETCD_VERSION } from "./maintenance.ts";

/** An idle HTTP/1.1 connection stays open this long, so that a client that polls needs no new TLS handshake. */
const IDLE_MS = 75_000;

interface EtcdServer extends Service {
  /** The URL is null if the server has only a unix socket. */
  readonly urls: { readonly etcd: string | null };
}

type EtcdServerOptions = Omit<EtcdApiOptions, "recentStatus"> & EtcdAddresses;

/**
 * Serves the etcd v3 API. gRPC uses HTTP/2, while the JSON gateway, `/health` and `/version` use HTTP/1.1. When the scope closes, all
 * streams end, but unary calls get time to finish. Rejects as `listenOn` and `listenOnPath` do.
 */
export async function startEtcdServer(options: EtcdServerOptions): Promise<EtcdServer> {
  let recent = options.status();
  const methods = etcdMethods({ ...options, recentStatus: () => recent });
  // Create the listeners' scope first so that it closes last. A listener cannot close until the gRPC server has ended its connections.
  const scope = options.scope.child();
  const grpc = new GrpcServer({ ...options, methods });
  const url = await openListeners({
    ...options,
    scope,
    onHttp2: (socket, origin) => grpc.accept(socket, origin),
    onHttp1: createHttp1Acceptor(options, methods, grpc.backlog),
  });
  const onStatus = (status: AgentStatus): void => {
    recent = status;
    grpc.onLeader(status.raft);
  };
  return { urls: { etcd: url }, onStatus };
}

function createHttp1Acceptor(
  options: EtcdServerOptions,
  methods: ReadonlyMap<string, GrpcMethod>,
  backlog: Backlog,
) {
  const origins = new WeakMap<Socket, string>();
  const gateway = createGateway(options, methods, backlog);
  const server = createServer({ keepAliveTimeout: IDLE_MS }, async (request, response) => {
    const { url = "", socket } = request;
    // Refuse pipelined requests, so that the connection limit also limits requests. Their responses have no socket yet.
    if (response.socket === null) return socket.destroy();
    if (url.startsWith("/v3"))
      return gateway(request, response, origins.get(socket) ?? "").catch(() => socket.destroy());
    const [status, body] = await handleProbe(options.kv, url);
    return response
      .writeHead(status, { "content-type": "application/json", connection: "close" })
      .end(JSON.stringify(body));
  });
  // This server never calls `listen`. Emit "listening" anyway, because only then does Node limit the time for a whole request, and close
  // idle connections on `close`.
  server.setTimeout(SILENCE_MS).emit("listening");
  options.scope.defer(() => server.close());
  return (socket: Socket, origin: string): void => {
    origins.set(socket, origin);
    server.emit("connection", socket);
  };
}

async function handleProbe(kv: KvService, url: string): Promise<readonly [status: number, body: object]> {
  const [path, query] = url.split("?");
  if (path === "/version") return [200, { etcdserver: ETCD_VERSION, etcdcluster: ETCD_VERSION }];
  if (path !== "/health")
    return [404, { error: "Not found. This port serves only the v3 API, /health and /version." }];
  const isLocal = new URLSearchParams(query).get("serializable") === "true";
  const reason = await checkHealth(kv, isLocal ? "none" : "linearizable");
  return reason === null ? [200, { health: "true", reason: "" }] : [503, { health: "false", reason }];
}
