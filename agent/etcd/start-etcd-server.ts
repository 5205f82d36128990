import { createServer, type Server } from "node:http";
import type { AgentStatus } from "../membership/view/agent-status.ts";
import type { Service } from "../membership/view/service.ts";
import type { KvService } from "../replica/kv-service.ts";
import { checkHealth, type EtcdApiOptions, etcdMethods } from "./etcd-api.ts";
import { GrpcServer } from "./grpc-server.ts";
import { type EtcdAddresses, openListeners, SILENCE_MS } from "./listeners.ts";
import { ETCD_VERSION } from "./maintenance.ts";

interface EtcdServer extends Service {
  /** The URL is null if the server has only a unix socket. */
  readonly urls: { readonly etcd: string | null };
}

type EtcdServerOptions = Omit<EtcdApiOptions, "recentStatus"> & EtcdAddresses;

/**
 * Serves the etcd v3 API: gRPC, and `/health` and `/version` by HTTP/1.1. When the scope closes, all streams end, and other calls may finish.
 * Rejects as `listenOn` and `listenOnPath` do.
 */
export async function startEtcdServer(options: EtcdServerOptions): Promise<EtcdServer> {
  let recent = options.status();
  const methods = etcdMethods({ ...options, recentStatus: () => recent });
  const http = createProbeServer(options.kv);
  // Create the listeners' scope first so that it closes last. A listener cannot close until the gRPC server has ended its connections.
  const scope = options.scope.child();
  const grpc = new GrpcServer({ ...options, methods });
  const url = await openListeners({
    ...options,
    scope,
    onHttp2: (socket, origin) => grpc.accept(socket, origin),
    onHttp1: (socket) => http.emit("connection", socket),
  });
  const onStatus = (status: AgentStatus): void => {
    recent = status;
    grpc.onLeader(status.raft);
  };
  return { urls: { etcd: url }, onStatus };
}

/** Serves one request per connection, so the connection limit also limits these requests. */
function createProbeServer(kv: KvService): Server {
  const server = createServer(async ({ url = "" }, response) => {
    const [status, body] = await handleProbe(kv, url);
    response
      .writeHead(status, { "content-type": "application/json", connection: "close" })
      .end(JSON.stringify(body));
  });
  server.maxRequestsPerSocket = 1;
  return server.setTimeout(SILENCE_MS);
}

async function handleProbe(kv: KvService, url: string): Promise<readonly [status: number, body: object]> {
  const [path, query] = url.split("?");
  if (path === "/version") return [200, { etcdserver: ETCD_VERSION, etcdcluster: ETCD_VERSION }];
  if (path !== "/health")
    return [404, { error: "Not found. This port serves only /health, /version and gRPC." }];
  const isLocal = new URLSearchParams(query).get("serializable") === "true";
  const reason = await checkHealth(kv, isLocal ? "none" : "linearizable");
  return reason === null ? [200, { health: "true", reason: "" }] : [503, { health: "false", reason }];
}
