import { createServer, type Server } from "node:http";
import type { AgentStatus } from "../membership/view/agent-status.ts";
import type { Service } from "../membership/view/service.ts";
import type { ListenAddress } from "../platform/listen.ts";
import type { KvService } from "../replica/kv-service.ts";
import { checkHealth, type EtcdApiOptions, etcdMethods } from "./etcd-api.ts";
import { GrpcServer } from "./grpc-server.ts";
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
}

/**
 * Serves the etcd v3 API: gRPC, and `/health` and `/version` by HTTP/1.1. When the scope closes, all streams end, and other calls may finish.
 * Rejects as `listenOn` and `listenOnPath` do.
 */
export async function startEtcdServer(options: EtcdServerOptions): Promise<EtcdServer> {
  const { listen, socketPath, tls, kv } = options;
  let recent = options.status();
  const methods = etcdMethods({ ...options, recentStatus: () => recent });
  const http = createProbeServer(kv);
  // The listeners are created first so that they close last: they wait for the connections that the gRPC server ends.
  const listeners = new Listeners({
    ...options,
    onHttp2: (socket, origin) => grpc.accept(socket, origin),
    onHttp1: (socket) => http.emit("connection", socket),
  });
  const grpc = new GrpcServer({ ...options, methods });
  const onStatus = (status: AgentStatus): void => {
    recent = status;
    grpc.onLeader(status.raft);
  };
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
