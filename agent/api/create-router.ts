import { isSecretKind } from "../membership/own-kinds.ts";
import type { AgentScore, AgentStatus } from "../membership/view/agent-status.ts";
import { Services } from "../membership/view/service.ts";
import type { AccessTokens } from "../security/access-tokens.ts";
import { type ApiRequest, readBody } from "./http/api-request.ts";
import { type ApiResponse, JSON_HEADERS, json } from "./http/api-response.ts";
import { QueryString } from "./http/query-string.ts";
import { type Admit, type Handler, Router } from "./http/router.ts";
import { checkReadiness } from "./routes/agent-metrics.ts";
import { BackupHandler, type KeySpaceAccess } from "./routes/backup-handler.ts";
import type { ClusterControl } from "./routes/cluster-handler.ts";
import * as cluster from "./routes/cluster-handler.ts";
import { LoadHandler, type LoadKind } from "./routes/load-handler.ts";
import { getObject, listObjects, writeObject } from "./routes/object-handler.ts";
import type { RouteContext } from "./routes/route-context.ts";
import { findLeader, listNodes, redirectToLeader, rqliteStatus } from "./routes/rqlite-discovery.ts";
import * as sql from "./routes/sql-handler.ts";
import type { WatchHandler } from "./routes/watch-handler.ts";

const TEXT_HEADERS = { ...JSON_HEADERS, "content-type": "text/plain; charset=utf-8" } as const;

const HOT = /^\/(?:db\/(?:execute|query|request)(?:\?|$)|objects(?:\/[^/?]+){3}(?:\?(?!.*(?:watch|%))|$))/;

/** True for the URLs that use the HTTP fast path: SQL requests, and requests for a single object that are not watches. */
export function isHotRoute(url: string): boolean {
  return HOT.test(url);
}

export interface RouterOptions {
  readonly control: ClusterControl;
  /** If omitted, access tokens are disabled. */
  readonly access?: AccessTokens;
  readonly services?: Services;
  /** True if any local user can use the etcd API. The `local` role is then enough to back up etcd's keys. */
  readonly isEtcdOpen?: boolean;
  readonly status: () => AgentStatus;
  readonly score: () => AgentScore;
  /** Returns all settings of the agent, each with its source. */
  readonly settings?: () => readonly object[];
}

/** Builds the API's routes, each with its required role and its handler. `Observer` adds `/metrics`, `/overview` and the dashboard. */
export function createRouter(api: RouteContext & RouterOptions, watches: WatchHandler): Router {
  const { control, access, services = new Services(), status, score, settings = () => [] } = api;
  const [backups, loads] = [new BackupHandler(api), new LoadHandler(api)];
  const router = new Router();
  const orLeader = (handle: Handler): Handler => {
    return (request, admit) => redirectToLeader(request, status) ?? handle(request, admit);
  };

  const read = { GET: "reader" } as const;
  const query = orLeader((request) => sql.query(api, request));
  router.route("/db/query", { GET: "reader", POST: "reader" }, query);
  const keySpace = (admit: Admit): KeySpaceAccess => ({
    // The key space holds Kubernetes' Secrets.
    admit: () => admit(api.isEtcdOpen ? "local" : "admin"),
    isInUse: () => status().etcd.bytes > 0,
  });
  // The reader role is enough: a reader can already query all the data in its backup.
  const backup = orLeader((request, admit) => backups.download(request, keySpace(admit)));
  router.route("/db/backup", read, backup);

  const write = { POST: "writer" } as const;
  const execute = orLeader((request) => sql.execute(api, request));
  router.route("/db/execute", write, execute);
  const unified = orLeader((request) => sql.execute(api, request, true));
  router.route("/db/request", write, unified);
  router.route("/db/session", write, (request) => sql.openSession(api, request));

  // Replacing the whole database or changing the membership requires more than the writer role.
  const local = { POST: "local" } as const;
  const load = (kind: LoadKind): Handler => {
    return (request, admit) => loads.load(request, kind, keySpace(admit));
  };
  router.route("/db/load", local, orLeader(load("any")));
  router.route("/boot", local, load("database"));
  // The writer role is enough, since this only adds tables, as SQL could. `trivet sql` uses it for large dumps.
  router.route("/db/add", write, load("addition"));
  router.route("/cluster/leave", local, (request) => cluster.leave(control, api.limits, request));
  router.route("/cluster/lead", local, () => cluster.lead(control));
  router.route("/cluster/remove", local, (request) => cluster.remove(control, request));
  router.route("/cluster/recover", local, (request) => cluster.recover(control, request));

  const guardSecrets = (handle: Handler): Handler => {
    return (request, admit) => {
      if (isSecretKind(request.target.segments[1] ?? "")) admit("admin");
      return handle(request, admit);
    };
  };
  const orWatch = (read: typeof getObject): Handler => {
    return (request) => {
      const parameters = new QueryString(request.target.query);
      return parameters.flag("watch") ? watches.watch(request, parameters) : read(api, request, parameters);
    };
  };
  for (const path of ["/objects", "/objects/:kind", "/objects/:kind/:namespace"])
    router.route(path, read, guardSecrets(orWatch(listObjects)));
  const change = { GET: "reader", PUT: "writer", DELETE: "writer" } as const;
  const get = orWatch(getObject);
  const one = guardSecrets(async (request, admit) => {
    const { method } = request.incoming;
    if (method === "PUT" || method === "DELETE") return writeObject(api, request);
    const response = await get(request, admit);
    const kind = request.target.segments[1] ?? "";
    const decrypted = response.body instanceof Uint8Array ? services.decrypt(kind, response.body) : null;
    if (decrypted === null) return response;
    // Secrets are stored encrypted, so this is the only route that can reveal them.
    admit("local");
    return { ...response, body: decrypted };
  });
  router.route("/objects/:kind/:namespace/:name", change, one);

  // Keys and tokens grant access to the cluster, so they require the admin role.
  const list = { GET: "admin", POST: "admin" } as const;
  const revoke = { DELETE: "admin" } as const;
  router.route("/cluster/key/rotate", { POST: "admin" }, () => cluster.rotateKey(control));
  router.route("/cluster/tokens", list, (request) => cluster.joinTokens(control, request));
  router.route("/cluster/tokens/:id", revoke, (request) => cluster.revokeJoinToken(control, request));
  if (access !== undefined) {
    router.route("/cluster/access", list, (request) => cluster.accessTokens(access, request));
    router.route("/cluster/access/:name", revoke, (request) => cluster.revokeAccessToken(access, request));
  }

  for (const { path, roles, bodyBytesMax, handle } of services.routes)
    router.route(path, roles, async ({ incoming }) => {
      const body = bodyBytesMax ? await readBody(incoming, bodyBytesMax, () => undefined) : new Uint8Array();
      return json(await handle(body));
    });

  const monitor = { GET: "monitor" } as const;
  router.route("/status", monitor, (request) => {
    new QueryString(request.target.query).refuse("key", "request the full status and read the field from it");
    const now = status();
    return jsonFor(request, { ...now, ...rqliteStatus(now), ...services.status() });
  });
  router.route("/nodes", monitor, (request) => jsonFor(request, listNodes(status(), request)));
  router.route("/leader", monitor, (request) => jsonFor(request, findLeader(status(), request)));
  // The score has its own route: `/status` is polled every second, and the score's explanation would more than double its size.
  router.route("/score", monitor, (request) => jsonFor(request, score()));

  router.route("/settings", { GET: "local" }, (request) => jsonFor(request, settings()));

  // Health checks need no token, since a load balancer often cannot send one.
  const health = { GET: "anyone" } as const;
  router.route("/readyz", health, async ({ target }) => {
    const parameters = new QueryString(target.query);
    if (parameters.flag("noleader")) return text(200, "[+]node ok\n");
    const behind = parameters.flag("sync") ? await sql.catchUp(api, parameters) : undefined;
    const { isReady, lines } = checkReadiness(status(), behind);
    return text(isReady ? 200 : 503, `${lines.join("\n")}\n`);
  });
  router.route("/livez", health, ({ target }) => {
    const response = text(200, "[+]node ok\n");
    // A page of another origin can read the response only if it names this node's cluster, whose id cannot be guessed.
    const isOwn = new QueryString(target.query).text("cluster") === status().cluster.id;
    return isOwn
      ? { ...response, headers: { ...response.headers, "access-control-allow-origin": "*" } }
      : response;
  });
  return router;
}

function jsonFor({ target }: ApiRequest, value: object): ApiResponse {
  return json(value, new QueryString(target.query).flag("pretty") ? 4 : 0);
}

function text(status: number, body: string): ApiResponse {
  return { status, headers: TEXT_HEADERS, body };
}
