import { HISTORIES, type History, type Recovered } from "../../membership/lifecycle/recovery.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { type AccessTokens, ROLES } from "../../security/access-tokens.ts";
import type { ApiRequest } from "../http/api-request.ts";
import type { KeyControl } from "../http/gate.ts";
import { QueryString } from "../http/query-string.ts";
import type { ApiLimits } from "../http/request-limits.ts";
import { writeJson } from "../http/write-json.ts";

/** What an operator may do to the cluster through one of its nodes. */
export interface ClusterControl {
  /** Takes this node out of the cluster, and ends the agent. Rejects with `leaving` if that is not done by then. */
  leave(timeoutMs: number): Promise<void>;
  /** Has this node lead. Rejects with `not-elected`. */
  lead(): Promise<void>;
  /** Takes out one that is gone for good, by its name or id; `isForced`: also one that is there. */
  remove(
    node: string,
    how: { readonly isForced: boolean },
  ): Promise<{ readonly nodeId: string; readonly name: string }>;
  /** Gives up voters that are lost for good, and goes on with what this node has; or with what is `kept` of two histories. */
  recover(kept: History | null): Promise<Recovered>;
  /** Null without a cluster key. */
  readonly keys: KeyControl | null;
}

/** What changes who belongs to the cluster, over HTTP. */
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

  /** `POST /cluster/recover`, with `?keep=own` or `others` where there are two histories */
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

  /** `POST /cluster/remove?node=`, with `&force` for one that is there */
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

/** Access tokens over HTTP, for admins. */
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

/** Cluster keys and join tokens over HTTP: who has one of them is a member, so they are for admins. */
export class KeyHandler {
  readonly #control: KeyControl | null;

  /** `control`: null without a cluster key. */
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
