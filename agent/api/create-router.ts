import { isSecretKind } from "../membership/own-kinds.ts";
import type { AgentScore, AgentStatus } from "../membership/view/agent-status.ts";
import type { Services } from "../membership/view/service.ts";
import type { Rank } from "../security/access-tokens.ts";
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

/** True for the request targets that take the `PlainDoor`: SQL, and one object unless it is watched. */
export function isHotRoute(url: string): boolean {
  return HOT.test(url);
}

/** The paths of the API, who may use them, and what answers them. `Observer` adds `/metrics`, `/overview` and the dashboard. */
export function createRouter(parts: {
  readonly sql: SqlHandler;
  readonly objects: ObjectHandler;
  readonly cluster: ClusterHandler;
  readonly keys: KeyHandler;
  readonly access: AccessHandler | null;
  readonly backups: BackupHandler;
  readonly loads: LoadHandler;
  /** Who may back up and restore etcd's key space, which holds Kubernetes' Secrets. */
  readonly keySpaceRank: Rank;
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
    admit: () => admit(parts.keySpaceRank),
    isInUse: () => status().etcd.bytes > 0,
  });
  // All that it shows to a reader can be queried, too.
  const backup = orLeader((request, admit) => backups.make(request, keySpace(admit)));
  router.route("/db/backup", read, backup);

  const write = { POST: "writer" } as const;
  const execute = orLeader(async (request) => json(await sql.execute(request)));
  router.route("/db/execute", write, execute);
  const unified = orLeader(async (request) => json(await sql.execute(request, true)));
  router.route("/db/request", write, unified);
  router.route("/db/session", write, async (request) => json(await sql.openSession(request)));

  // What replaces all data at once, or nodes, is not for programs that write now and then.
  const control = { POST: "local" } as const;
  const load = (kind: LoadKind): Handler => {
    return async (request, admit) => json(await loads.load(request, kind, keySpace(admit)));
  };
  router.route("/db/load", control, orLeader(load("any")));
  router.route("/boot", control, load("database"));
  // It only adds tables, as SQL can: `trivet sql` sends a large dump this way.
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
    // The store has secrets only sealed, so no other route can show them.
    admit("local");
    return { ...answer, body: unsealed };
  });
  router.route("/objects/:kind/:namespace/:name", change, one);

  // What lets others in.
  const list = { GET: "admin", POST: "admin" } as const;
  const revoke = { DELETE: "admin" } as const;
  router.route("/cluster/key/rotate", { POST: "admin" }, async () => json(await keys.rotate()));
  router.route("/cluster/tokens", list, async (request) => json(await keys.tokens(request)));
  router.route("/cluster/tokens/:id", revoke, async (request) => json(await keys.revoke(request)));
  if (access !== null) {
    router.route("/cluster/access", list, async (request) => json(await access.tokens(request)));
    router.route("/cluster/access/:name", revoke, async (request) => json(await access.revoke(request)));
  }

  for (const { path, ranks, bodyBytesMax, handle } of services.routes)
    router.route(path, ranks, async ({ incoming }) => {
      const body = bodyBytesMax ? await readBody(incoming, bodyBytesMax, () => undefined) : new Uint8Array();
      return json(`${JSON.stringify(await handle(body))}\n`);
    });

  const monitor = { GET: "monitor" } as const;
  router.route("/status", monitor, (request) => {
    new QueryString(request.target.query).refuse("key", "request the full status and read the field from it");
    const now = status();
    return told(request, { ...now, ...rqliteStatusOf(now), ...services.status() });
  });
  router.route("/nodes", monitor, (request) => told(request, nodesOf(status(), request)));
  router.route("/leader", monitor, (request) => told(request, leaderOf(status(), request)));
  // Not a part of the status, which is asked for every second: what explains a score is longer than all of that.
  router.route("/score", monitor, (request) => told(request, score()));

  router.route("/settings", { GET: "local" }, (request) => told(request, settings()));

  // Who looks whether the node is well, such as a load balancer, often has no way to show a token.
  const look = { GET: "anyone" } as const;
  router.route("/readyz", look, async ({ target }) => {
    const parameters = new QueryString(target.query);
    if (parameters.flag("noleader")) return text(200, "[+]node ok\n");
    const behind = parameters.flag("sync") ? await sql.catchUp(parameters) : undefined;
    const { isReady, lines } = readinessOf(status(), behind);
    return text(isReady ? 200 : 503, `${lines.join("\n")}\n`);
  });
  router.route("/livez", look, ({ target }) => {
    const answer = text(200, "[+]node ok\n");
    // A page of another origin can read the answer only if it names this node's cluster, whose id cannot be guessed.
    const isOwn = new QueryString(target.query).text("cluster") === status().cluster.id;
    return isOwn ? { ...answer, headers: { ...answer.headers, "access-control-allow-origin": "*" } } : answer;
  });
  return router;
}

function told({ target }: ApiRequest, value: object): Answer {
  const indent = new QueryString(target.query).flag("pretty") ? 4 : 0;
  return json(`${JSON.stringify(value, null, indent)}\n`);
}

function json(body: Answer["body"]): Answer {
  return { status: 200, headers: JSON_HEADERS, body };
}

function text(status: number, body: string): Answer {
  return { status, headers: TEXT_HEADERS, body };
}
