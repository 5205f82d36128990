import { once } from "node:events";
import { connect, type Socket } from "node:net";
import type { Test } from "tap";
import type { ReadingPace } from "../../../agent/core/api/http/unsent-responses.ts";
import type { Observer } from "../../../agent/core/api/observer.ts";
import type { ApiLimits } from "../../../agent/core/api/routes/route-context.ts";
import {
  type ApiServer,
  type ApiTimeouts,
  startApiServer,
} from "../../../agent/core/api/start-api-server.ts";
import type { ObjectsService } from "../../../agent/core/datastore/objects-service.ts";
import type { SqlService } from "../../../agent/core/datastore/sql-service.ts";
import type { AccessTokens, Role } from "../../../agent/core/security/access-tokens.ts";
import type { AgentStatus } from "../../../agent/core/status/agent-status.ts";
import { Services } from "../../../agent/core/status/service.ts";
import type { CertificatePair } from "../../../agent/core/tls/sign-certificate.ts";
import { type Clock, systemClock } from "../../../agent/platform/clock.ts";
import { createLineLogger } from "../../../agent/platform/logger.ts";
import { testScope } from "../test-scope.ts";
import { MemorySqlService } from "./memory-sql-service.ts";
import { noControl } from "./no-control.ts";
import { noDatabase } from "./no-database.ts";
import { noObjects } from "./no-objects.ts";
import { sampleScore } from "./sample-score.ts";
import { sampleStatus } from "./sample-status.ts";

export const LIMITS: ApiLimits = {
  bodyBytesMax: 4 * 1024 * 1024,
  requestTimeoutMs: 10_000,
  queryTimeoutMs: 5_000,
  requestTimeoutMsMax: 60_000,
};

export interface Started extends Pick<ApiServer, "acceptTunnel"> {
  readonly url: string;
  readonly port: number;
  readonly networkUrl: string | null;
  readonly log: string[];
  readonly sql: MemorySqlService;
  close(): Promise<void>;
}

/** Starts an API on a free port, backed by a real database unless the test supplies its own services. */
export async function start(
  t: Test,
  options: {
    readonly sql?: SqlService;
    readonly objects?: ObjectsService;
    readonly whole?: typeof noDatabase;
    readonly clock?: Clock;
    readonly status?: () => AgentStatus;
    readonly port?: number;
    readonly socketPath?: string;
    readonly access?: AccessTokens;
    readonly services?: Services;
    readonly loopbackRole?: Role;
    readonly origins?: readonly string[];
    /** If this is set, the API also listens on the network. */
    readonly certificate?: () => Promise<CertificatePair>;
    readonly timeouts?: ApiTimeouts;
    readonly pace?: ReadingPace;
    readonly observer?: Observer;
  } = {},
): Promise<Started> {
  const log: string[] = [];
  const sql = new MemorySqlService();
  const { observer } = options;
  const scope = testScope(options.clock);
  t.teardown(async () => {
    await scope.close();
    sql.close();
  });
  const server = await startApiServer({
    scope,
    listen: { host: "127.0.0.1", port: options.port ?? 0 },
    ...(options.socketPath ? { socketPath: options.socketPath } : {}),
    ...(options.access ? { access: options.access } : {}),
    services: options.services ?? new Services(),
    loopbackRole: options.loopbackRole ?? "writer",
    origins: options.origins ?? [],
    network: options.certificate
      ? { listen: { host: "127.0.0.1", port: 0 }, certificate: options.certificate }
      : null,
    sql: options.sql ?? observer?.timed(sql) ?? sql,
    objects: options.objects ?? noObjects,
    ...(options.whole ?? noDatabase),
    control: noControl,
    status: options.status ?? sampleStatus,
    fullStatus: options.status ?? sampleStatus,
    score: sampleScore,
    limits: LIMITS,
    logger: createLineLogger({ level: () => "info", journal: false, write: (line) => log.push(line) }),
    clock: options.clock ?? systemClock,
    ...(observer ? { observer } : {}),
    ...(options.timeouts ? { timeouts: options.timeouts } : {}),
    ...(options.pace ? { pace: options.pace } : {}),
  });
  const { url, networkUrl, acceptTunnel } = server;
  return {
    url,
    port: Number(new URL(url).port),
    networkUrl,
    acceptTunnel,
    log,
    sql,
    close: () => scope.close(),
  };
}

export async function post(
  url: string,
  body: string | Uint8Array,
): Promise<{ status: number; text: string; headers: Headers }> {
  const response = await fetch(url, { method: "POST", body });
  return { status: response.status, text: await response.text(), headers: response.headers };
}

/** Sends raw bytes, and reads until the server closes or `isEnough` returns true. */
export async function talk(
  port: number,
  bytes: string,
  isEnough: (text: string) => boolean = () => false,
): Promise<string> {
  const socket = connect(port, "127.0.0.1");
  await once(socket, "connect");
  socket.write(bytes);
  return readUntil(socket, isEnough);
}

export async function readUntil(socket: Socket, isEnough: (text: string) => boolean): Promise<string> {
  let received = "";
  socket.setEncoding("latin1");
  for await (const chunk of socket) {
    received += chunk;
    if (isEnough(received)) break;
  }
  socket.destroy();
  return received;
}

export const statusOf = (response: string): number => Number(/^HTTP\/1.1 (\d+)/.exec(response)?.[1]);
export const bodyOf = (response: string): object =>
  JSON.parse(response.slice(response.indexOf("\r\n\r\n") + 4));
