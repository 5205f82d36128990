import { HISTORIES, type History, type Recovered } from "../../membership/lifecycle/recovery.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { type AccessTokens, ROLES } from "../../security/access-tokens.ts";
import type { ApiRequest } from "../http/api-request.ts";
import { type ApiResponse, json } from "../http/api-response.ts";
import { QueryString } from "../http/query-string.ts";
import { type ApiLimits, parseTimeoutMs } from "./route-context.ts";

/** The administrative operations on the cluster. */
export interface ClusterControl {
  /** Removes this node from the cluster and stops the agent. Rejects with `leaving` on timeout. */
  leave(timeoutMs: number): Promise<void>;
  /** Makes this node the leader. Rejects with `not-elected`. */
  lead(): Promise<void>;
  /** Removes a permanently lost node by name or id. With `isForced`, the node may still be reachable. */
  remove(
    node: string,
    how: { readonly isForced: boolean },
  ): Promise<{ readonly nodeId: string; readonly name: string }>;
  /** Abandons permanently lost voters and continues with this node's data. If the history has forked, `kept` selects the side to keep. */
  recover(kept: History | null): Promise<Recovered>;
  /** Null without a cluster key. */
  readonly keys: KeyControl | null;
}

/** The administrative operations on the cluster key and on join tokens. */
interface KeyControl {
  /** Resolves with the number of the key that is about to be replaced. */
  rotate(): Promise<number>;
  createToken(limits: {
    readonly uses: number;
    readonly ttlMs: number;
  }): Promise<{ readonly id: string; readonly token: string }>;
  listTokens(): Promise<
    readonly {
      readonly id: string;
      readonly uses: number;
      readonly usedBy: readonly string[];
      readonly expiresMs: number | null;
    }[]
  >;
  /** Takes an id or a prefix of one, and resolves with the full id. */
  revokeToken(id: string): Promise<string>;
}

/** `POST /cluster/leave` */
export async function leave(
  control: ClusterControl,
  limits: ApiLimits,
  { target }: ApiRequest,
): Promise<ApiResponse> {
  await control.leave(parseTimeoutMs(new QueryString(target.query), limits, "requestTimeoutMsMax"));
  return json({ left: true });
}

/** `POST /cluster/recover`. If the history has forked, `?keep=own` or `?keep=others` selects the side to keep. */
export async function recover(control: ClusterControl, { target }: ApiRequest): Promise<ApiResponse> {
  const parameters = new QueryString(target.query);
  const kept = parameters.text("keep") === undefined ? null : parameters.choice("keep", HISTORIES, "own");
  const { clusterId, backup } = await control.recover(kept);
  return json({ recovered: { cluster: clusterId, backup } });
}

/** `POST /cluster/lead` */
export async function lead(control: ClusterControl): Promise<ApiResponse> {
  await control.lead();
  return json({ leads: true });
}

/** `POST /cluster/remove?node=`. Add `&force` to remove a node that is still reachable. */
export async function remove(control: ClusterControl, { target }: ApiRequest): Promise<ApiResponse> {
  const parameters = new QueryString(target.query);
  const wanted = parameters.text("node");
  if (!wanted)
    throw new TrivetError(
      "bad-parameter",
      "Specify the node by name or id, for example /cluster/remove?node=shop-3",
    );
  const { nodeId: id, name } = await control.remove(wanted, { isForced: parameters.flag("force") });
  return json({ removed: { id, name } });
}

/** `GET /cluster/access`, `POST /cluster/access?name=&role=` */
export async function accessTokens(
  access: AccessTokens,
  { incoming, target }: ApiRequest,
): Promise<ApiResponse> {
  if (incoming.method !== "POST")
    return json({ tokens: (await access.list()).map(({ name, role }) => ({ name, role })) });
  const parameters = new QueryString(target.query);
  const name = parameters.text("name") ?? "";
  const role = parameters.choice("role", ROLES, "reader");
  return json({ name, role, token: await access.create(name, role) });
}

/** `DELETE /cluster/access/NAME` */
export async function revokeAccessToken(access: AccessTokens, { target }: ApiRequest): Promise<ApiResponse> {
  const name = target.segments.at(-1) ?? "";
  await access.revoke(name);
  return json({ revoked: name });
}

const HOUR_MS = 3_600_000;
const TTL_MS_MAX = 30 * 24 * HOUR_MS;
const USES_MAX = 1_000;

/** `POST /cluster/key/rotate` */
export async function rotateKey(control: ClusterControl): Promise<ApiResponse> {
  return json({ replacing: await requireKeys(control).rotate() });
}

/** `GET /cluster/tokens`, `POST /cluster/tokens?uses=&ttl=` */
export async function joinTokens(
  control: ClusterControl,
  { incoming, target }: ApiRequest,
): Promise<ApiResponse> {
  const keys = requireKeys(control);
  if (incoming.method !== "POST") {
    const tokens = await keys.listTokens();
    return json({
      tokens: tokens.map(({ id, uses, usedBy, expiresMs }) => ({ id, uses, usedBy, expiresMs })),
    });
  }
  const parameters = new QueryString(target.query);
  const uses = parameters.integer("uses", 1) ?? 1;
  if (uses > USES_MAX) throw new TrivetError("bad-parameter", `uses must be at most ${USES_MAX}.`);
  return json(await keys.createToken({ uses, ttlMs: parameters.durationMs("ttl", HOUR_MS, TTL_MS_MAX) }));
}

/** `DELETE /cluster/tokens/ID` */
export async function revokeJoinToken(control: ClusterControl, { target }: ApiRequest): Promise<ApiResponse> {
  return json({ revoked: await requireKeys(control).revokeToken(target.segments.at(-1) ?? "") });
}

function requireKeys({ keys }: ClusterControl): KeyControl {
  if (keys !== null) return keys;
  throw new TrivetError(
    "no-cluster-key",
    "This cluster has no cluster key, so key rotation and join tokens are unavailable. Start its nodes with --key FILE.",
  );
}
