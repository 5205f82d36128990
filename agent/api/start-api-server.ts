import type { KeyObject } from "node:crypto";
import { createServer, type Server, ServerResponse } from "node:http";
import { isIPv6 } from "node:net";
import type { AgentScore, AgentStatus } from "../membership/view/agent-status.ts";
import { Services } from "../membership/view/service.ts";
import type { Scope } from "../platform/async/scope.ts";
import { Budget } from "../platform/budget.ts";
import type { Clock } from "../platform/clock.ts";
import type { Scratch } from "../platform/files/scratch-directory.ts";
import { type ListenAddress, listenOn } from "../platform/listen.ts";
import type { Logger } from "../platform/logger.ts";
import { fitToMemory } from "../platform/memory-limit.ts";
import type { ObjectsService } from "../replica/objects-service.ts";
import type { DatabaseService, SqlService } from "../replica/sql-service.ts";
import type { AccessTokens, Role } from "../security/access-tokens.ts";
import type { CertificatePair } from "../tls/sign-certificate.ts";
import { createRouter, isHotRoute } from "./create-router.ts";
import { READING_PACE, type ReadingPace } from "./http/answer-deadline.ts";
import { answerRequest } from "./http/answer-request.ts";
import type { Incoming, Outgoing } from "./http/api-request.ts";
import { Authorizer, createRequestGuard } from "./http/authorizer.ts";
import {
  ConnectionLimiter,
  HEADER_BYTES_MAX,
  refuseGarbage,
  refuseTunnel,
} from "./http/connection-limiter.ts";
import { ExtraListeners } from "./http/extra-listeners.ts";
import { HttpFastPath } from "./http/fast-path.ts";
import { type ApiLimits, PipelineQueue } from "./http/request-limits.ts";
import { type Router, refuseExpectation } from "./http/router.ts";
import { UnsentAnswers } from "./http/unsent-answers.ts";
import type { Observer } from "./observer.ts";
import { BackupHandler } from "./routes/backup-handler.ts";
import { AccessHandler, type ClusterControl, ClusterHandler, KeyHandler } from "./routes/cluster-handler.ts";
import { LoadHandler, takesLongBody } from "./routes/load-handler.ts";
import { ObjectHandler } from "./routes/object-handler.ts";
import { QueuedWrites } from "./routes/queued-writes.ts";
import { SqlHandler } from "./routes/sql-handler.ts";
import { WatchHandler } from "./routes/watch-handler.ts";

export interface ApiServer {
  /** The base URL with the port that was actually bound, such as `http://127.0.0.1:4001`. */
  readonly url: string;
  /** The base URL of the HTTPS listener, or null if there is none. */
  readonly networkUrl: string | null;
  /** Adds another HTTPS listener. Rejects as `ExtraListeners.openNetwork` does. */
  openNetwork: ExtraListeners["openNetwork"];
}

/** The limit applies to each kind of listener separately, so that flooding one leaves the others usable. */
const CONNECTIONS_MAX = 1_000;
const REQUESTS_MAX = 2_000;
const BODY_BYTES_TOTAL_MAX = fitToMemory(64 * 1024 * 1024);
const CLOSE_DEADLINE_MS = 3_000;

/** Connection timeouts in milliseconds. They close idle connections and defend against slow senders (slowloris). */
export interface ApiTimeouts {
  readonly headersTimeout: number;
  /** For the whole request, body included. */
  readonly requestTimeout: number;
  readonly keepAliveTimeout: number;
  /** How often `headersTimeout` and `requestTimeout` are checked. */
  readonly connectionsCheckingInterval: number;
}

const TIMEOUTS: ApiTimeouts = {
  headersTimeout: 10_000,
  requestTimeout: 30_000,
  keepAliveTimeout: 15_000,
  connectionsCheckingInterval: 1_000,
};
/** A connection that is inactive for the longest request timeout plus this margin is closed, since its client has stopped reading. */
const SILENCE_MS = 30_000;

/**
 * Starts the HTTP API. If `listen.port` is 0, any free port is used. Rejects with `port-in-use`, `address-unavailable`,
 * `port-not-permitted` or `listen-failed`, and as `ExtraListeners` does.
 */
export async function startApiServer(options: {
  readonly listen: { readonly host: string; readonly port: number };
  /** The path of the Unix socket, or null for none. */
  readonly socketPath?: string | null;
  /** The listener for other machines, which requires TLS and an access token. `certificate` is polled for the current certificate. */
  readonly network?: {
    readonly listen: ListenAddress;
    readonly certificate: () => Promise<CertificatePair>;
  } | null;
  /** If omitted, access tokens are disabled. */
  readonly access?: AccessTokens;
  readonly services?: Services;
  /** The role of a request on `listen` that has no token. The default is `writer`. */
  readonly loopbackRole?: Role;
  /** The origins of web pages that may use the API; by default none. */
  readonly origins?: readonly string[];
  /** The node's private key: see `operatorToken`. */
  readonly identity?: KeyObject;
  /** True if any local user can use the etcd API. The `local` role is then enough to back up etcd's keys. */
  readonly isEtcdOpen?: boolean;
  readonly sql: SqlService;
  readonly objects: ObjectsService;
  readonly database: DatabaseService;
  readonly scratch: Scratch;
  readonly control: ClusterControl;
  readonly status: () => AgentStatus;
  readonly score: () => AgentScore;
  /** Adds its own routes, and counts requests. */
  readonly observer?: Observer;
  readonly limits: ApiLimits;
  /** Returns all settings of the agent, each with its source. */
  readonly settings?: () => readonly object[];
  readonly logger: Logger;
  /** When the scope closes, the server stops accepting connections and gives running requests 3 s to finish. */
  readonly scope: Scope;
  readonly clock: Clock;
  readonly timeouts?: ApiTimeouts;
  readonly pace?: ReadingPace;
  /** Selects the URLs that may use the HTTP fast path. */
  readonly isHot?: ((url: string) => boolean) | undefined;
}): Promise<ApiServer> {
  const { listen, status, score, limits, logger, clock, timeouts = TIMEOUTS, pace = READING_PACE } = options;
  const { scope, access = null, loopbackRole = "writer", identity = null, isHot = isHotRoute } = options;
  const { keys } = options.control;
  const budget = new Budget({ requestsMax: REQUESTS_MAX, bytesMax: BODY_BYTES_TOTAL_MAX });
  const unsent = new UnsentAnswers();
  // `hostOf` checks the Host header instead of Node, whose error response would have no `code`.
  const server = createServer({ ...timeouts, maxHeaderSize: HEADER_BYTES_MAX, requireHostHeader: false });
  server.setTimeout(limits.requestTimeoutMsMax + SILENCE_MS);

  const listeners = new ExtraListeners({ http: server, scope, logger });
  const newLimiter = (): ConnectionLimiter =>
    new ConnectionLimiter(CONNECTIONS_MAX, () => Array.from(unsent.running, ({ socket }) => socket));
  const limiters = { loopback: newLimiter(), socket: newLimiter(), network: newLimiter() };
  const fastPath = new HttpFastPath({ server, isHot, onRequest: (...request) => handle(...request), clock });
  server.on("connection", (socket) => limiters[listeners.kindOf(socket)].accept(socket));
  const port = await listenOn(server, listen, "--http");
  const watches = new WatchHandler({ objects: options.objects, limits, clock, logger });
  const objects = new ObjectHandler({ objects: options.objects, limits, budget, unsent, clock, watches });
  const queue = new QueuedWrites({ sql: options.sql, clock, logger });
  const router = createRouter({
    objects,
    cluster: new ClusterHandler(options.control, limits),
    keys: new KeyHandler(keys),
    access: access && new AccessHandler(access),
    backups: new BackupHandler(options),
    loads: new LoadHandler({ ...options, pace }),
    keySpaceRole: options.isEtcdOpen ? "local" : "admin",
    sql: new SqlHandler({ sql: options.sql, queue, limits, budget, unsent, clock }),
    status,
    services: options.services ?? new Services(),
    score,
    settings: options.settings ?? (() => []),
  });
  const count = options.observer?.observe(router, { budget, unsent });
  const origins = new Set(options.origins);
  const guard = createRequestGuard(listen.host, origins);
  const authorizer = new Authorizer({ loopbackRole, access, identity, clock, logger });
  const clusterId = (): string | null => status().cluster.id;
  const handle = (
    incoming: Incoming,
    outgoing: Outgoing,
    to: Pick<Router, "answer"> = router,
    onAdmitted?: () => void,
  ): void => {
    unsent.track(outgoing);
    const { socket } = incoming;
    outgoing.on("close", () => limiters[listeners.kindOf(socket)].wasAnswered(socket));
    count?.(incoming, outgoing);
    if (!server.listening) outgoing.setHeader("connection", "close");
    const parts = {
      router: to,
      listeners,
      guard,
      origins,
      authorizer,
      clusterId,
      logger,
      onAdmitted,
      unsent,
      clock,
      pace,
    };
    void answerRequest(incoming, outgoing, parts);
  };
  const pipelines = new PipelineQueue();
  server.on("request", (incoming, outgoing) => {
    pipelines.wait(incoming, outgoing, () => handle(incoming, outgoing));
  });
  // By default Node always sends 100 Continue. Send it only if the body will be accepted (RFC 9110 10.1.1).
  server.on("checkContinue", (incoming, outgoing) => {
    pipelines.wait(incoming, outgoing, () => {
      const length = Number(incoming.headers["content-length"] ?? 0);
      const isWelcome = length <= limits.bodyBytesMax || takesLongBody(incoming);
      handle(incoming, outgoing, router, () => isWelcome && outgoing.writeContinue());
    });
  });
  server.on("checkExpectation", (incoming, outgoing) => {
    pipelines.wait(incoming, outgoing, () => handle(incoming, outgoing, { answer: refuseExpectation }));
  });
  server.on("clientError", (error: NodeJS.ErrnoException, socket) => {
    const running = unsent.answerOn(socket);
    const isLong = running instanceof ServerResponse && takesLongBody(running.req);
    if (error.code === "ERR_HTTP_REQUEST_TIMEOUT" && isLong) return;
    refuseGarbage(error, socket, running);
  });
  server.on("connect", (_incoming, socket) => refuseTunnel(socket, unsent.answerOn(socket)));

  scope.defer(async () => {
    watches.stop();
    await close({ server, listeners, fastPath }, unsent.running, clock);
    await queue.close(CLOSE_DEADLINE_MS);
  });
  const { socketPath, network } = options;
  if (socketPath) await listeners.openSocket(socketPath);
  const networkPort = network && (await listeners.openNetwork(network.listen, network.certificate));
  return {
    url: `http://${authorityOf(listen.host, port)}`,
    networkUrl: network && networkPort ? `https://${authorityOf(network.listen.host, networkPort)}` : null,
    openNetwork: (...args) => listeners.openNetwork(...args),
  };
}

function authorityOf(host: string, port: number): string {
  return `${isIPv6(host) ? `[${host}]` : host}:${port}`;
}

async function close(
  {
    server,
    listeners,
    fastPath,
  }: { readonly server: Server; readonly listeners: ExtraListeners; readonly fastPath: HttpFastPath },
  running: Iterable<Outgoing>,
  clock: Clock,
): Promise<void> {
  // `server.close` closes idle connections (since Node 19). Busy ones must be closed after their current response.
  for (const outgoing of running) if (!outgoing.headersSent) outgoing.setHeader("connection", "close");
  const timer = clock.setTimer(CLOSE_DEADLINE_MS, () => {
    server.closeAllConnections();
    fastPath.close("all");
    listeners.cut();
  });
  fastPath.close("idle");
  await Promise.all([new Promise((resolve) => server.close(resolve)), listeners.close()]);
  timer.cancel();
}
