import { HISTORIES, type History, type Recovered } from "../../membership/lifecycle/recovery.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { type AccessTokens, ROLES } from "../../security/access-tokens.ts";
import type { ApiRequest } from "../http/api-request.ts";
import type { KeyControl } from "../http/authorizer.ts";
import { QueryString } from "../http/query-string.ts";
import type { ApiLimits } from "../http/request-limits.ts";
import { writeJson } from "../http/write-json.ts";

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

/** Handles the routes that change the cluster's membership or leader. */
export class ClusterHandler {
  readonly #control: ClusterControl;
  readonly #limits: ApiLimits;

  constructor(control: ClusterControl, limits: ApiLimits) {
    this.#control = control;
    this.#limits = limits;
  }

  /** `POST /cluster/leave` */
  async leave({ target }: ApiRequest): Promise<string> {
    const { requestTimeoutMsMax } = this.#limits;
    const timeoutMs = new QueryString(target.query).durationMs(
      "timeout",
      requestTimeoutMsMax,
      requestTimeoutMsMax,
    );
    await this.#control.leave(timeoutMs);
    return `${writeJson({ left: true })}\n`;
  }

  /** `POST /cluster/recover`. If the history has forked, `?keep=own` or `?keep=others` selects the side to keep. */
  async recover({ target }: ApiRequest): Promise<string> {
    const parameters = new QueryString(target.query);
    const kept = parameters.text("keep") === undefined ? null : parameters.choice("keep", HISTORIES, "own");
    const { clusterId, backup } = await this.#control.recover(kept);
    return `${writeJson({ recovered: { cluster: clusterId, backup } })}\n`;
  }

  /** `POST /cluster/lead` */
  async lead(): Promise<string> {
    await this.#control.lead();
    return `${writeJson({ leads: true })}\n`;
  }

  /** `POST /cluster/remove?node=`. Add `&force` to remove a node that is still reachable. */
  async remove({ target }: ApiRequest): Promise<string> {
    const parameters = new QueryString(target.query);
    const wanted = parameters.text("node");
    if (!wanted)
      throw new TrivetError(
        "bad-parameter",
        "Specify the node by name or id, for example /cluster/remove?node=shop-3",
      );
    const { nodeId: id, name } = await this.#control.remove(wanted, { isForced: parameters.flag("force") });
    return `${writeJson({ removed: { id, name } })}\n`;
  }
}

/** Handles the admin routes for access tokens. */
export class AccessHandler {
  readonly #tokens: AccessTokens;

  constructor(tokens: AccessTokens) {
    this.#tokens = tokens;
  }

  /** `GET /cluster/access`, `POST /cluster/access?name=&role=` */
  async tokens({ incoming, target }: ApiRequest): Promise<string> {
    if (incoming.method !== "POST") {
      const tokens = (await this.#tokens.list()).map(({ name, role }) => ({ name, role }));
      return `${writeJson({ tokens })}\n`;
    }
    const parameters = new QueryString(target.query);
    const name = parameters.text("name") ?? "";
    const role = parameters.choice("role", ROLES, "reader");
    return `${writeJson({ name, role, token: await this.#tokens.create(name, role) })}\n`;
  }

  /** `DELETE /cluster/access/NAME` */
  async revoke({ target }: ApiRequest): Promise<string> {
    const name = target.segments.at(-1) ?? "";
    await this.#tokens.revoke(name);
    return `${writeJson({ revoked: name })}\n`;
  }
}

const HOUR_MS = 3_600_000;
const TTL_MS_MAX = 30 * 24 * HOUR_MS;
const USES_MAX = 1_000;

/** Handles the routes for cluster keys and join tokens. Either one grants membership, so the routes require the admin role. */
export class KeyHandler {
  readonly #control: KeyControl | null;

  /** `control` is null if the cluster has no key. */
  constructor(control: KeyControl | null) {
    this.#control = control;
  }

  /** `POST /cluster/key/rotate` */
  async rotate(): Promise<string> {
    return `${writeJson({ replacing: await this.#present.rotate() })}\n`;
  }

  /** `GET /cluster/tokens`, `POST /cluster/tokens?uses=&ttl=` */
  async tokens(request: ApiRequest): Promise<string> {
    const control = this.#present;
    if (request.incoming.method !== "POST") {
      const tokens = await control.listTokens();
      const listed = tokens.map(({ id, uses, usedBy, expiresMs }) => ({ id, uses, usedBy, expiresMs }));
      return `${writeJson({ tokens: listed })}\n`;
    }
    const parameters = new QueryString(request.target.query);
    const uses = parameters.integer("uses", 1) ?? 1;
    if (uses > USES_MAX) throw new TrivetError("bad-parameter", `uses must be at most ${USES_MAX}.`);
    const ttlMs = parameters.durationMs("ttl", HOUR_MS, TTL_MS_MAX);
    return `${writeJson(await control.createToken({ uses, ttlMs }))}\n`;
  }

  /** `DELETE /cluster/tokens/ID` */
  async revoke({ target }: ApiRequest): Promise<string> {
    return `${writeJson({ revoked: await this.#present.revokeToken(target.segments.at(-1) ?? "") })}\n`;
  }

  get #present(): KeyControl {
    if (this.#control !== null) return this.#control;
    throw new TrivetError(
      "no-cluster-key",
      "This cluster has no cluster key, so key rotation and join tokens are unavailable. Start its nodes with --key FILE.",
    );
  }
}
