import { createHash, randomBytes, timingSafeEqual } from "node:crypto";
import type { Scope } from "../platform/async/scope.ts";
import { type Codec, json, object, text } from "../platform/codec.ts";
import type { Logger } from "../platform/logger.ts";
import { isTrivetError, TrivetError } from "../platform/trivet-error.ts";
import { ObjectMirror } from "../replica/object-mirror.ts";
import type { ObjectsService } from "../replica/objects-service.ts";

/** Objects of this kind say which access tokens are good: `access//NAME`, with a body of JSON. */
const KIND = "access";
const NAMESPACE = "";
const TIMEOUT_MS = 5_000;
/** Every node has them all in memory. */
const TOKENS_MAX = 200;
/** Some more, where several are made at the same moment. */
const LISTED_MAX = 2 * TOKENS_MAX;

/** What the cluster knows of a token: nothing that would let anybody in. */
interface RecordedAccess {
  readonly name: string;
  readonly role: Role;
  /** See `hashOfAccessToken`. */
  readonly hash: string;
}

/** The role may be one that only a later release knows: see `isEnough`. */
const ACCESS_BODY = json(object({ role: text as Codec<Role>, hash: text }));

type ObjectWrite = Parameters<ObjectsService["write"]>[0][number];
type StoredObject = Awaited<ReturnType<ObjectsService["list"]>>["objects"][number];

interface AccessTokensOptions {
  readonly objects: Pick<ObjectsService, "list" | "write" | "changes">;
  /** Of the cluster that this node belongs to now. */
  readonly clusterId: () => string | null;
  readonly scope: Scope;
  readonly logger: Logger;
}

/** The access tokens of the cluster. A request is let in or not without a question to anybody. */
export class AccessTokens {
  readonly #options: AccessTokensOptions;
  readonly #mirror: ObjectMirror<RecordedAccess>;

  constructor(options: AccessTokensOptions) {
    this.#options = options;
    this.#mirror = new ObjectMirror({ ...options, kind: KIND, limit: LISTED_MAX, read: accessOf });
  }

  /** What its bearer may do; null if it is not good. Throws `busy` while this node does not know which are. */
  roleOf(token: string): Role | null {
    const name = nameOfAccessToken(token);
    if (name === undefined) return null;
    const known = this.#mirror.all;
    if (known === null) {
      throw new TrivetError(
        "busy",
        "This node has not loaded the access tokens yet. Try again, or use another node.",
      );
    }
    const record = known.get(name);
    return record !== undefined && isSameSecret(record.hash, hashOfAccessToken(token)) ? record.role : null;
  }

  /** Calls `listener` when `roleOf` may say something else than before: now and then without need. */
  onChanged(listener: () => void): void {
    this.#mirror.onChanged(listener);
  }

  async list(): Promise<readonly RecordedAccess[]> {
    const where = { kind: KIND, namespace: NAMESPACE, limit: LISTED_MAX };
    const found = await this.#options.objects.list({ ...where, level: "weak", timeoutMs: TIMEOUT_MS });
    return found.objects.map(accessOf);
  }

  /** Resolves with the token, which is kept nowhere. Rejects with `bad-parameter`, `name-taken` or `too-many-tokens`, too. */
  async create(name: string, role: Role): Promise<string> {
    const token = newAccessToken(name);
    if (nameOfAccessToken(token) !== name) {
      const allowed = "1 to 63 letters, digits, dots, dashes or underscores";
      throw new TrivetError("bad-parameter", `The token name must be ${allowed}.`);
    }
    if ((await this.list()).length >= TOKENS_MAX)
      throw new TrivetError(
        "too-many-tokens",
        `Too many access tokens (limit ${TOKENS_MAX}). Revoke some first.`,
      );
    const body = ACCESS_BODY.encode({ role, hash: hashOfAccessToken(token) });
    const taken = new TrivetError(
      "name-taken",
      `An access token named ${name} already exists. Revoke it first.`,
    );
    await this.#write({ kind: "put", key: keyOf(name), body, revision: 0 }, taken);
    return token;
  }

  /** Rejects with `unknown-token`, too. */
  async revoke(name: string): Promise<void> {
    const unknown = new TrivetError(
      "unknown-token",
      `There is no access token named ${JSON.stringify(name)}.`,
    );
    await this.#write({ kind: "delete", key: keyOf(name), revision: "any" }, unknown);
  }

  async #write(write: ObjectWrite, conflict: TrivetError): Promise<void> {
    try {
      await this.#options.objects.write([write], { timeoutMs: TIMEOUT_MS });
    } catch (error) {
      throw isTrivetError(error, "conflict") ? conflict : error;
    }
  }
}

function keyOf(name: string): Parameters<ObjectsService["get"]>[0] {
  return { kind: KIND, namespace: NAMESPACE, name };
}

/** A record that cannot be read matches no token. It is still listed, so that it can be revoked. */
function accessOf({ name, body }: StoredObject): RecordedAccess {
  return { name, ...(ACCESS_BODY.tryDecode(body) ?? { role: "reader", hash: "" }) };
}

/**
 * `access.NAME.SECRET`: lets programs and people use the API. (A join token lets a box into the cluster: that is another thing.)
 *
 * The secret has 256 bits of chance, so that nobody finds it by trying, nor from its hash: one SHA-256 is as good as the slow hashes that
 * passwords need, and costs a small CPU nothing at each request.
 */
const SHAPE = /^access\.([A-Za-z0-9][A-Za-z0-9._-]{0,62})\.[A-Za-z0-9_-]{43}$/;
const SECRET_BYTES = 32;

export function newAccessToken(name: string): string {
  return `access.${name}.${randomBytes(SECRET_BYTES).toString("base64url")}`;
}

/** Undefined if the text is no access token. */
export function nameOfAccessToken(text: string): string | undefined {
  return SHAPE.exec(text)?.[1];
}

/** In hex: all that the cluster keeps of a token. */
export function hashOfAccessToken(text: string): string {
  return createHash("sha256").update(text).digest("hex");
}

/** Takes as long however much of the two is the same. */
export function isSameSecret(one: string, other: string): boolean {
  const [first, second] = [Buffer.from(one), Buffer.from(other)];
  return first.length === second.length && timingSafeEqual(first, second);
}

/** What a token lets its bearer do; each may do all that those before it may. A `monitor` sees status and metrics, and no data. */
export const ROLES = ["monitor", "reader", "writer", "admin"] as const;
type Role = (typeof ROLES)[number];

/**
 * What a request needs, and what its sender has. No token has `local`: it is the loopback port with `http-admin: on`, where everything is
 * allowed except keys and tokens.
 */
export type Rank = "anyone" | Role | "local";

const HEIGHTS: Readonly<Record<Rank, number>> = {
  anyone: 0,
  monitor: 1,
  reader: 2,
  writer: 3,
  local: 4,
  admin: 5,
};

/** False for a role that a later version has made and this one does not know, too. */
export function isEnough(has: Rank, needed: Rank): boolean {
  return HEIGHTS[has] >= HEIGHTS[needed];
}
