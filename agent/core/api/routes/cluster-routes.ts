import { Budget } from "../../../platform/limits/budget.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import type { Departure, Removal } from "../../membership/controller/leave.ts";
import {
  HISTORIES,
  type History,
  type Recovered,
  type RecoveryPlan,
} from "../../membership/lifecycle/recovery.ts";
import { type AccessTokens, type Maker, ROLES, tokenNameOf } from "../../security/access-tokens.ts";
import { JSON_HEADERS, json } from "../http/api-response.ts";
import type { QueryString } from "../http/query-string.ts";
import type { Router } from "../http/router.ts";
import { parseTimeoutMs, type RouteContext } from "./route-context.ts";

const HOUR_MS = 3_600_000;
const TTL_MS_MAX = 30 * 24 * HOUR_MS;
const ACCESS_TTL_MS_MAX = 3_650 * 24 * HOUR_MS;
const USES_MAX = 1_000;

/** The administrative operations on the cluster. */
export interface ClusterControl {
  /** Removes this node from the cluster and stops the agent. Rejects with `leaving` on timeout. */
  leave(timeoutMs: number): Promise<Departure>;
  /** Makes this node the leader. Rejects with `not-elected`. */
  lead(): Promise<void>;
  /** Removes a permanently lost node by name or id. */
  remove(node: string, how: Removal): Promise<Departure>;
  /** Abandons permanently lost voters and continues with this node's data. If the history has forked, `kept` selects the side to keep. */
  recover(kept: History | null): Promise<Recovered>;
  /** Resolves with what `recover` would give up, and changes nothing. */
  planRecovery(kept: History | null): Promise<RecoveryPlan>;
  /** Ends the report that a node may have writes that the site lacks. */
  dismiss(node: string): Promise<void>;
  /** Writes the tables of the replica that this node has set aside to a SQLite file. */
  salvage(path: string): Promise<void>;
  readonly keys: KeyControl;
}

/** The administrative operations on the cluster key and on join tokens. */
interface KeyControl {
  /** Resolves with the key that a new box needs. Rejects with `busy` during a rotation. The level `applied` needs no quorum. */
  current(level: "weak" | "applied"): Promise<Uint8Array>;
  /** Requests a rotation of the cluster key. Resolves with the number of the key that will be replaced. */
  rotate(): Promise<number>;
  createToken(limits: {
    readonly uses: number;
    readonly ttlMs: number;
    readonly maker: Maker;
  }): Promise<{ readonly id: string; readonly token: string }>;
  readonly tokens: {
    list(): Promise<
      readonly (Readonly<Record<"uses" | "usedBy" | "expiresMs", unknown>> & {
        readonly id: string;
        readonly maker?: Maker | undefined;
      })[]
    >;
    /** Revokes the token with this id or id prefix. Resolves with the full id. */
    revoke(id: string): Promise<string>;
  };
}

export interface ClusterRoutesOptions {
  readonly control: ClusterControl;
  /** If omitted, access tokens are disabled. */
  readonly access?: AccessTokens;
}

export function addClusterRoutes(router: Router, api: RouteContext & ClusterRoutesOptions): void {
  addMembershipRoutes(router, api);
  addSalvageRoutes(router, api);
  addKeyRoutes(router, api.control.keys);
  if (api.access !== undefined) addAccessRoutes(router, api.access, api);
}

/** Changing the membership requires more than the writer role. */
function addMembershipRoutes(router: Router, api: RouteContext & ClusterRoutesOptions): void {
  const { control, limits, access, logger, clock } = api;
  const local = { POST: "local" } as const;
  router.route("/cluster/leave", local, async ({ parameters }) => {
    const { warning } = await control.leave(parseTimeoutMs(parameters, limits, "requestTimeoutMsMax"));
    return json({ left: true, warning });
  });
  router.route("/cluster/lead", local, async () => {
    await control.lead();
    return json({ leads: true });
  });
  router.route("/cluster/remove", local, async ({ parameters, admit }) => {
    const node = parseNode(parameters, "/cluster/remove");
    const how = { isStolen: parameters.flag("stolen"), isForced: parameters.flag("force") };
    if (!how.isStolen || access === undefined) return json(describeRemoval(await control.remove(node, how)));
    const { retireAppTokens, revokeAdminTokens } = await import("../../security/stolen-tokens.ts");
    const caller = admit("local");
    let revoked: readonly string[] = [];
    const prepare = async (): Promise<void> => {
      // The caller may have no other way into the site.
      revoked = await revokeAdminTokens(access, logger, { who: caller.who, spared: tokenNameOf(caller) });
    };
    const departure = await control.remove(node, { ...how, prepare });
    const kept = await retireAppTokens(access, clock.wallMs());
    return json({ ...describeRemoval(departure), tokens: { revoked, kept } });
  });
  router.route("/cluster/recover", { ...local, GET: "local" }, async ({ incoming, parameters }) => {
    const kept = parameters.text("keep") === undefined ? null : parameters.choice("keep", HISTORIES, "own");
    if (incoming.method !== "POST") return json(await control.planRecovery(kept));
    // A site's uplink can move to another box between the plan and the recovery.
    const planned = parameters.text("node");
    if (planned !== undefined && planned !== (await control.planRecovery(kept)).nodeId)
      throw new TrivetError("conflict", "The plan was for another node. Nothing was changed. Try again.");
    const { clusterId, backup } = await control.recover(kept);
    return json({ recovered: { cluster: clusterId, backup } });
  });
}

function describeRemoval({ nodeId: id, name, warning }: Departure): object {
  return { removed: { id, name }, warning };
}

function addSalvageRoutes(router: Router, { control, scratch }: RouteContext & ClusterRoutesOptions): void {
  // Each run opens a second store, and a small box has room for only one.
  const runs = new Budget({ requestsMax: 1, bytesMax: 0 });
  router.route("/cluster/salvage", { GET: "local" }, async ({ incoming, outgoing }) => {
    // A replay of the log can take longer than the socket's idle timeout.
    incoming.socket.setTimeout(0);
    const path = await scratch.nextPath();
    await runs.run(() => control.salvage(path));
    const file = await scratch.take(path);
    const { size } = await file.stat();
    const body = file.createReadStream();
    // Close the file when the response ends, even if nothing was read.
    if (outgoing.destroyed) body.destroy();
    outgoing.on("close", () => body.destroy());
    const headers = {
      ...JSON_HEADERS,
      "content-type": "application/vnd.sqlite3",
      "content-length": `${size}`,
    };
    return { status: 200, headers, body, generatedBytes: size };
  });
  router.route("/cluster/dismiss", { POST: "local" }, async ({ parameters }) => {
    await control.dismiss(parseNode(parameters, "/cluster/dismiss"));
    return json({ dismissed: true });
  });
}

function parseNode(parameters: QueryString, path: string): string {
  const node = parameters.text("node");
  if (node) return node;
  throw new TrivetError("bad-parameter", `Specify the node by name or id, for example ${path}?node=shop-3`);
}

/** Keys and tokens grant access to the cluster, so they require the admin role. */
function addKeyRoutes(router: Router, keys: KeyControl): void {
  router.route("/cluster/key", { GET: "admin" }, async ({ parameters }) => {
    const key = await keys.current(parameters.flag("noleader") ? "applied" : "weak");
    return json({ key: Buffer.from(key).toString("hex") });
  });
  router.route("/cluster/key/rotate", { POST: "admin" }, async () =>
    json({ replacing: await keys.rotate() }),
  );
  // Root issues certificates without the agent. This request only puts one into the audit trail.
  router.route("/cluster/certificates", { POST: "admin" }, () => json({ recorded: true }));
  router.route(
    "/cluster/tokens",
    { GET: "admin", POST: "admin" },
    async ({ incoming, parameters, admit }) => {
      if (incoming.method !== "POST") {
        const tokens = await keys.tokens.list();
        return json({
          tokens: tokens.map(({ id, uses, usedBy, expiresMs, maker }) => ({
            id,
            uses,
            usedBy,
            expiresMs,
            maker: maker?.who,
          })),
        });
      }
      const uses = parameters.integer("uses", 1) ?? 1;
      if (uses > USES_MAX) throw new TrivetError("bad-parameter", `uses must be at most ${USES_MAX}.`);
      const ttlMs = parameters.durationMs("ttl", HOUR_MS, TTL_MS_MAX);
      return json(await keys.createToken({ uses, ttlMs, maker: admit("admin") }));
    },
  );
  router.route("/cluster/tokens/:id", { DELETE: "admin" }, async ({ target }) =>
    json({ revoked: await keys.tokens.revoke(target.segments.at(-1) ?? "") }),
  );
}

function addAccessRoutes(
  router: Router,
  access: AccessTokens,
  api: RouteContext & ClusterRoutesOptions,
): void {
  router.route(
    "/cluster/access",
    { GET: "admin", POST: "admin" },
    async ({ incoming, parameters, admit }) => {
      if (incoming.method !== "POST")
        return json({
          tokens: [...(await access.list()), ...access.defined].map(
            ({ name, role, topics, expiresMs, share, maker }) => ({
              name,
              role,
              topics,
              expiresMs,
              share,
              maker: maker?.who,
            }),
          ),
        });
      const name = parameters.text("name") ?? "";
      const role = parameters.choice("role", ROLES, "reader");
      const ttlMs =
        parameters.text("ttl") === undefined ? undefined : parameters.durationMs("ttl", 0, ACCESS_TTL_MS_MAX);
      const topics = parameters.text("topics")?.split(",");
      const passwordHash = parameters.text("password-hash");
      const share = parameters.integer("share", 1);
      if (Number(share) > 100) throw new TrivetError("bad-parameter", "share must be at most 100.");
      const token = await access.create({
        name,
        role,
        topics,
        share,
        ttlMs,
        passwordHash,
        maker: admit("admin"),
      });
      return json({ name, role, ...(passwordHash === undefined && { token }) });
    },
  );
  router.route("/cluster/access/:name", { DELETE: "admin" }, async ({ target, parameters, admit }) => {
    const name = target.segments.at(-1) ?? "";
    const how = { who: admit("admin").who, isCascading: parameters.flag("cascade") };
    const { revokeLineage } = await import("../../security/token-lineage.ts");
    const lineage = { access, joinTokens: api.control.keys.tokens, logger: api.logger };
    return json({ revoked: name, descendants: await revokeLineage(lineage, name, how) });
  });
  router.route("/cluster/adopt", { POST: "admin" }, async ({ parameters, admit }) => {
    const name = parameters.text("name") ?? "";
    const { adoptToken } = await import("../../security/token-lineage.ts");
    await adoptToken(access, name, admit("admin"));
    return json({ adopted: name });
  });
}
