import { createServer, type Server } from "node:http";
import type { AgentStatus } from "../membership/view/agent-status.ts";
import type { Service } from "../membership/view/service.ts";
import type { Scope } from "../platform/async/scope.ts";
import type { ListenAddress } from "../platform/listen.ts";
import type { Logger } from "../platform/logger.ts";
import type { KvService } from "../replica/kv-service.ts";
import { checkHealth, type EtcdApiOptions, etcdMethods } from "./etcd-api.ts";
import { GrpcServer } from "./grpc-server.ts";
import { Interruptions } from "./interruptions.ts";
import { type EtcdTls, Listeners, SILENCE_MS } from "./listeners.ts";
import { ETCD_VERSION } from "./maintenance.ts";

interface EtcdServer extends Service {
  /** The URL is null if the server has only a unix socket. */
  readonly urls: { readonly etcd: string | null };
}

interface EtcdServerOptions extends Omit<EtcdApiOptions, "recentStatus"> {
  readonly listen: ListenAddress | null;
  readonly socketPath: string | null;
  /** Null without a cluster key. */
  readonly tls: EtcdTls | null;
  /** On close, all streams end, and other calls may finish. */
  readonly scope: Scope;
  readonly logger: Logger;
}

/** Serves the etcd v3 API: gRPC, and `/health` and `/version` by HTTP/1.1. Rejects as `listenOn` and `listenOnPath` do. */
export async function startEtcdServer(options: EtcdServerOptions): Promise<EtcdServer> {
  const { listen, socketPath, tls, kv, scope, clock, logger } = options;
  let recent = options.status();
  const methods = etcdMethods({ ...options, recentStatus: () => recent });
  // The listeners close last: they wait for the connections that the other two cleanups end.
  scope.defer(() => listeners.close());
  const interruptions = new Interruptions(scope);
  const grpc = new GrpcServer({ methods, interruption: (call) => interruptions.of(call), clock, logger });
  const http = createProbeServer(kv);
  const listeners = new Listeners({
    onHttp2: (socket, origin) => grpc.accept(socket, origin),
    onHttp1: (socket) => http.emit("connection", socket),
    ...{ clock, logger },
  });
  const onStatus = (status: AgentStatus): void => {
    recent = status;
    interruptions.look(status.raft);
  };
  scope.defer(() => grpc.drain());
  if (socketPath !== null) await listeners.openSocket(socketPath);
  return { urls: { etcd: listen && (await listeners.openPort(listen, tls)) }, onStatus };
}

/** Serves one request per connection, so the connection limit also limits these requests. */
function createProbeServer(kv: KvService): Server {
  const server = createServer(async ({ url = "" }, response) => {
    const [status, body] = await answerProbe(kv, url);
    response
      .writeHead(status, { "content-type": "application/json", connection: "close" })
      .end(JSON.stringify(body));
  });
  server.maxRequestsPerSocket = 1;
  return server.setTimeout(SILENCE_MS);
}

async function answerProbe(kv: KvService, url: string): Promise<readonly [status: number, body: object]> {
  const [path, query] = url.split("?");
  if (path === "/version") return [200, { etcdserver: ETCD_VERSION, etcdcluster: ETCD_VERSION }];
  if (path !== "/health")
    return [404, { error: "Not found. This port serves only /health, /version and gRPC." }];
  const isLocal = new URLSearchParams(query).get("serializable") === "true";
  const reason = await checkHealth(kv, isLocal ? "none" : "linearizable");
  return reason === null ? [200, { health: "true", reason: "" }] : [503, { health: "false", reason }];
}
