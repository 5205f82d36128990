import { isSecretKind } from "../membership/own-kinds.ts";
import type { AgentScore, AgentStatus } from "../membership/view/agent-status.ts";
import type { Services } from "../membership/view/service.ts";
import type { Role } from "../security/access-tokens.ts";
import { type ApiRequest, readBody } from "./http/api-request.ts";
import { type Answer, JSON_HEADERS } from "./http/error-response.ts";
import { QueryString } from "./http/query-string.ts";
import { type Admit, type Handler, Router } from "./http/router.ts";
import { readinessOf } from "./routes/agent-metrics.ts";
import type { BackupHandler, KeySpaceAccess } from "./routes/backup-handler.ts";
import type { AccessHandler, ClusterHandler, KeyHandler } from "./routes/cluster-handler.ts";
import type { LoadHandler, LoadKind } from "./routes/load-handler.ts";
import type { ObjectHandler } from "./routes/object-handler.ts";
import { redirectToLeader } from "./routes/redirect-to-leader.ts";
import { leaderOf, nodesOf, rqliteStatusOf } from "./routes/rqlite-status.ts";
import type { SqlHandler } from "./routes/sql-handler.ts";

const TEXT_HEADERS = { ...JSON_HEADERS, "content-type": "text/plain; charset=utf-8" } as const;

const HOT = /^\/(?:db\/(?:execute|query|request)(?:\?|$)|objects(?:\/[^/?]+){3}(?:\?(?!.*(?:watch|%))|$))/;

/** True for the URLs that use the HTTP fast path: SQL requests, and requests for a single object that are not watches. */
export function isHotRoute(url: string): boolean {
  return HOT.test(url);
}

/** Builds the API's routes, each with its required role and its handler. `Observer` adds `/metrics`, `/overview` and the dashboard. */
export function createRouter(parts: {
  readonly sql: SqlHandler;
  readonly objects: ObjectHandler;
  readonly cluster: ClusterHandler;
  readonly keys: KeyHandler;
  readonly access: AccessHandler | null;
  readonly backups: BackupHandler;
  readonly loads: LoadHandler;
  /** The role required to back up and restore etcd's key space, which holds Kubernetes' Secrets. */
  readonly keySpaceRole: Role;
  readonly status: () => AgentStatus;
  readonly services: Services;
  readonly score: () => AgentScore;
  readonly settings: () => readonly object[];
}): Router {
  const { sql, objects, cluster, keys, access, services, backups, loads, status, score, settings } = parts;
  const router = new Router();
  const orLeader = (handle: Handler): Handler => {
    return (request, admit) => redirectToLeader(request, status) ?? handle(request, admit);
  };

  const read = { GET: "reader" } as const;
  const query = orLeader(async (request) => json(await sql.query(request)));
  router.route("/db/query", { GET: "reader", POST: "reader" }, query);
  const keySpace = (admit: Admit): KeySpaceAccess => ({
    admit: () => admit(parts.keySpaceRole),
    isInUse: () => status().etcd.bytes > 0,
  });
  // The reader role is enough: a reader can already query all the data in its backup.
  const backup = orLeader((request, admit) => backups.make(request, keySpace(admit)));
  router.route("/db/backup", read, backup);

  const write = { POST: "writer" } as const;
  const execute = orLeader(async (request) => json(await sql.execute(request)));
  router.route("/db/execute", write, execute);
  const unified = orLeader(async (request) => json(await sql.execute(request, true)));
  router.route("/db/request", write, unified);
  router.route("/db/session", write, async (request) => json(await sql.openSession(request)));

  // Replacing the whole database or changing the membership requires more than the writer role.
  const control = { POST: "local" } as const;
  const load = (kind: LoadKind): Handler => {
    return async (request, admit) => json(await loads.load(request, kind, keySpace(admit)));
  };
  router.route("/db/load", control, orLeader(load("any")));
  router.route("/boot", control, load("database"));
  // The writer role is enough, since this only adds tables, as SQL could. `trivet sql` uses it for large dumps.
  router.route("/db/add", write, load("addition"));
  router.route("/cluster/leave", control, async (request) => json(await cluster.leave(request)));
  router.route("/cluster/lead", control, async () => json(await cluster.lead()));
  router.route("/cluster/remove", control, async (request) => json(await cluster.remove(request)));
  router.route("/cluster/recover", control, async (request) => json(await cluster.recover(request)));

  const ofKind = (handle: Handler): Handler => {
    return (request, admit) => {
      if (isSecretKind(request.target.segments[1] ?? "")) admit("admin");
      return handle(request, admit);
    };
  };
  const many = ofKind((request) => objects.many(request));
  router.route("/objects", read, (request) => objects.all(request));
  router.route("/objects/:kind", read, many);
  router.route("/objects/:kind/:namespace", read, many);
  const change = { GET: "reader", PUT: "writer", DELETE: "writer" } as const;
  const one = ofKind(async (request, admit) => {
    const answer = await objects.one(request);
    const kind = request.target.segments[1] ?? "";
    const unsealed = answer.body instanceof Uint8Array ? services.unseal(kind, answer.body) : null;
    if (unsealed === null) return answer;
    // Secrets are stored encrypted, so this is the only route that can reveal them.
    admit("local");
    return { ...answer, body: unsealed };
  });
  router.route("/objects/:kind/:namespace/:name", change, one);

  // Keys and tokens grant access to the cluster, so they require the admin role.
  const list = { GET: "admin", POST: "admin" } as const;
  const revoke = { DELETE: "admin" } as const;
  router.route("/cluster/key/rotate", { POST: "admin" }, async () => json(await keys.rotate()));
  router.route("/cluster/tokens", list, async (request) => json(await keys.tokens(request)));
  router.route("/cluster/tokens/:id", revoke, async (request) => json(await keys.revoke(request)));
  if (access !== null) {
    router.route("/cluster/access", list, async (request) => json(await access.tokens(request)));
    router.route("/cluster/access/:name", revoke, async (request) => json(await access.revoke(request)));
  }

  for (const { path, roles, bodyBytesMax, handle } of services.routes)
    router.route(path, roles, async ({ incoming }) => {
      const body = bodyBytesMax ? await readBody(incoming, bodyBytesMax, () => undefined) : new Uint8Array();
      return json(`${JSON.stringify(await handle(body))}\n`);
    });

  const monitor = { GET: "monitor" } as const;
  router.route("/status", monitor, (request) => {
    new QueryString(request.target.query).refuse("key", "request the full status and read the field from it");
    const now = status();
    return jsonFor(request, { ...now, ...rqliteStatusOf(now), ...services.status() });
  });
  router.route("/nodes", monitor, (request) => jsonFor(request, nodesOf(status(), request)));
  router.route("/leader", monitor, (request) => jsonFor(request, leaderOf(status(), request)));
  // The score has its own route: `/status` is polled every second, and the score's explanation would more than double its size.
  router.route("/score", monitor, (request) => jsonFor(request, score()));

  router.route("/settings", { GET: "local" }, (request) => jsonFor(request, settings()));

  // Health checks need no token, since a load balancer often cannot send one.
  const health = { GET: "anyone" } as const;
  router.route("/readyz", health, async ({ target }) => {
    const parameters = new QueryString(target.query);
    if (parameters.flag("noleader")) return text(200, "[+]node ok\n");
    const behind = parameters.flag("sync") ? await sql.catchUp(parameters) : undefined;
    const { isReady, lines } = readinessOf(status(), behind);
    return text(isReady ? 200 : 503, `${lines.join("\n")}\n`);
  });
  router.route("/livez", health, ({ target }) => {
    const answer = text(200, "[+]node ok\n");
    // A page of another origin can read the answer only if it names this node's cluster, whose id cannot be guessed.
    const isOwn = new QueryString(target.query).text("cluster") === status().cluster.id;
    return isOwn ? { ...answer, headers: { ...answer.headers, "access-control-allow-origin": "*" } } : answer;
  });
  return router;
}

function jsonFor({ target }: ApiRequest, value: object): Answer {
  const indent = new QueryString(target.query).flag("pretty") ? 4 : 0;
  return json(`${JSON.stringify(value, null, indent)}\n`);
}

function json(body: Answer["body"]): Answer {
  return { status: 200, headers: JSON_HEADERS, body };
}

function text(status: number, body: string): Answer {
  return { status, headers: TEXT_HEADERS, body };
}
