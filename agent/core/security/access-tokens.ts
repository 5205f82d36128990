import { createHash, randomBytes, timingSafeEqual } from "node:crypto";
import type { Context } from "../../platform/async/context.ts";
import type { Timeout } from "../../platform/async/scope.ts";
import { Waiters } from "../../platform/async/waiters.ts";
import { type Codec, json, list, object, optional, text, uint } from "../../platform/encoding/codec.ts";
import { Budget } from "../../platform/limits/budget.ts";
import { isTopicFilter } from "../../platform/text/topic-filter.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import { ObjectMirror } from "../datastore/object-mirror.ts";
import type { ObjectsService } from "../datastore/objects-service.ts";

/** Each valid access token is stored as an object of this kind, under the token's name, with an empty namespace and a JSON body. */
const KIND = "access";
const NAMESPACE = "";
const TIMEOUT_MS = 5_000;
/** The number of tokens is limited because every node keeps them all in memory. */
const TOKENS_MAX = 200;
/** The limit for listing tokens. It exceeds `TOKENS_MAX`, because concurrent requests can create a few tokens too many. */
const LISTED_MAX = 2 * TOKENS_MAX;
/** While a token is due to expire, the time is checked at least this often, because the clock may be set. */
const EXPIRY_CHECK_MS = 60_000;
/** The limits on asking the leader about names that this node does not know. They are low, because any stranger can send such a name. */
const LOOKUPS_MAX = 16;
const LOOKUP_MS = 2_000;

/** Who has made a token. */
export interface Maker {
  /** The name in the audit trail, such as `grant:ana` or `token:deploy`. */
  readonly who: string;
  /** The id of the grant with which the token was made, directly or through other tokens. The token ends if that grant is revoked. */
  readonly grant?: string | undefined;
}

export const MAKER = object<Maker>({ who: text, grant: optional(text) });

/** Returns the name of the maker's token, if the maker has used one. */
export function tokenNameOf(maker: Maker | undefined): string | undefined {
  return /^token:(.+)/.exec(maker?.who ?? "")?.[1];
}

/** Returns the writes that fail if the maker's token has been revoked. The node that has admitted the request may not know that yet. */
export function requireMaker(maker: Maker | undefined): readonly ObjectWrite[] {
  const name = tokenNameOf(maker);
  return name === undefined ? [] : [{ kind: "require", key: objectKey(name), revision: "any" }];
}

/** The stored form of a token. It does not contain the secret. */
export interface RecordedAccess {
  readonly name: string;
  readonly role: TokenRole;
  /** See `hashAccessToken`, or `hashPassword` for an MQTT login with a password of the operator's choice. */
  readonly hash: string;
  /** If present, the token works only for MQTT, and only on the topics that match one of these filters. */
  readonly topics?: readonly string[] | undefined;
  /** If present, the token works only until this Unix time in milliseconds, by the clock of the node that checks it. */
  readonly expiresMs?: number | undefined;
  /** The percentage of each MQTT limit that the token's clients may use together. The default is `DEFAULT_SHARE`. */
  readonly share?: number | undefined;
  /** Absent if the site has made the token itself, or a document defines it. */
  readonly maker?: Maker | undefined;
}

export interface StoredAccess extends RecordedAccess {
  readonly revision: number;
}

export const DEFAULT_SHARE = 25;

export interface NewAccess extends Pick<RecordedAccess, "name" | "role" | "topics" | "share" | "maker"> {
  readonly ttlMs?: number | undefined;
  /** If present, this is stored instead of the hash of a new token. It needs `topics`. */
  readonly passwordHash?: string | undefined;
}

/** The role is not validated, since a later release may add roles. See `includesRole`. */
const ACCESS_BODY = json(
  object<Omit<RecordedAccess, "name">>({
    role: text as Codec<TokenRole>,
    hash: text,
    topics: optional(list(text)),
    expiresMs: optional(uint),
    share: optional(uint),
    maker: optional(MAKER),
  }),
);

type ObjectWrite = Parameters<ObjectsService["write"]>[0][number];
type StoredObject = Awaited<ReturnType<ObjectsService["list"]>>["objects"][number];

interface AccessTokensOptions extends Pick<Context, "scope" | "logger"> {
  readonly objects: Pick<ObjectsService, "get" | "list" | "write" | "changes">;
  /** Returns the id of this node's current cluster. */
  readonly clusterId: () => string | null;
}

/** The cluster's access tokens. They are mirrored in memory, so authorizing a request needs no other node. */
export class AccessTokens {
  readonly #options: AccessTokensOptions;
  readonly #mirror: ObjectMirror<StoredAccess>;
  #revokedGrants: ReadonlySet<string> = new Set();
  /** The tokens that the fleet's documents define, by name. Null until this node knows the documents, or that it has none. */
  #defined: ReadonlyMap<string, RecordedAccess> | null = null;
  readonly #listeners: (() => void)[] = [];
  readonly #nextExpiry: Timeout;
  readonly #waiters: Waiters;
  readonly #lookups = new Budget({ requestsMax: LOOKUPS_MAX, bytesMax: 0 });

  constructor(options: AccessTokensOptions) {
    this.#options = options;
    this.#nextExpiry = options.scope.timeout();
    this.#waiters = new Waiters(options.scope.clock);
    this.#mirror = new ObjectMirror({ ...options, kind: KIND, limit: LISTED_MAX, read: readAccess });
    this.#mirror.onChanged(() => this.#notify());
  }

  /** The names of the stored tokens that this node has loaded. */
  get known(): readonly string[] {
    return [...(this.#mirror.all?.keys() ?? [])];
  }

  /** The highest revision of a stored token, or 0. Null until this node has loaded the tokens. */
  get revision(): number | null {
    const { all } = this.#mirror;
    return all && Math.max(0, ...Array.from(all.values(), ({ revision }) => revision));
  }

  get expired(): readonly StoredAccess[] {
    return [...(this.#mirror.all?.values() ?? [])].filter(
      ({ expiresMs = Infinity }) => expiresMs <= this.#wallMs,
    );
  }

  /** The ids of the grants with which the valid tokens were made. */
  get grants(): readonly string[] {
    const valid = [...(this.#mirror.all?.values() ?? [])].filter((token) => this.#isValid(token));
    return [...new Set(valid.flatMap(({ maker }) => maker?.grant ?? []))].sort();
  }

  /** The tokens that the fleet's documents define. */
  get defined(): readonly RecordedAccess[] {
    return [...(this.#defined?.values() ?? [])];
  }

  /** Replaces the tokens that the fleet's documents define. They are kept only in memory, and work only for MQTT. */
  define(tokens: readonly (RecordedAccess & { readonly topics: readonly string[] })[]): void {
    this.#defined = new Map(tokens.map((token) => [token.name, token]));
    this.#notify();
  }

  /** From now on, treats the tokens that were made with these grants as invalid. */
  revokeGrants(ids: ReadonlySet<string>): void {
    this.#revokedGrants = ids;
    this.#notify();
  }

  /** Returns the token's record if it is valid for the HTTP API, and otherwise null. Throws like `find`. */
  findForApi(token: string): RecordedAccess | null {
    const record = findIn(this.#mirror.all, token);
    return record && !record.topics && this.#isValid(record) ? record : null;
  }

  /** Returns the token's record, or null if the token is invalid. Throws `busy` until this node has loaded the tokens. */
  find(token: string): RecordedAccess | null {
    const record = findIn(this.#mirror.all, token) ?? findIn(this.#defined, token);
    return record && this.#isValid(record) ? record : null;
  }

  /** Returns the valid tokens of that name: a stored one, one from the fleet's documents, both or none. Throws like `find`. */
  named(name: string): readonly RecordedAccess[] {
    const sources = [this.#mirror.all, this.#defined];
    const found = sources.flatMap((known) => known?.get(name) ?? []);
    if (found.length === 0 && sources.includes(null)) throw notLoaded();
    return found.filter((record) => this.#isValid(record));
  }

  /**
   * Waits until `find` and `named` can answer for the token of that name. This node may still be loading the tokens, or may not have
   * applied the write that has just created this one. Does not wait if it knows the name. Rejects with `busy` if the wait takes too long.
   */
  async waitFor(name: string): Promise<void> {
    const isStored = (): boolean => this.#mirror.all?.has(name) === true;
    const isLoaded = (): boolean => this.#mirror.all !== null && this.#defined !== null;
    await this.#waiters.until(() => isStored() || isLoaded(), TIMEOUT_MS, notLoaded);
    if (isStored() || this.#defined?.has(name)) return;
    // Without an answer from the leader, the tokens in memory decide.
    const found = await this.#lookups
      .run(() => this.#options.objects.get(objectKey(name), { level: "weak", timeoutMs: LOOKUP_MS }))
      .catch(() => null);
    if (found?.object) await this.#waiters.until(isStored, TIMEOUT_MS, notLoaded);
  }

  /** True if this node has loaded the tokens, and none has that name. An expired token still exists. */
  isRevoked(name: string): boolean {
    return [this.#mirror.all, this.#defined].every((known) => known?.has(name) === false);
  }

  /** Calls `listener` whenever the result of `find` or `findForApi` may have changed. Spurious calls are possible. */
  onChanged(listener: () => void): void {
    this.#listeners.push(listener);
  }

  /**
   * Resolves with true if `token` is the stored token of that name and role, and is not going to expire. Unlike `find`, it sees a token that
   * was just written.
   */
  async isCurrent({ name, role }: Pick<RecordedAccess, "name" | "role">, token: string): Promise<boolean> {
    const options = { level: "linearizable", timeoutMs: TIMEOUT_MS } as const;
    const { object } = await this.#options.objects.get(objectKey(name), options);
    const record = object && readAccess(object);
    if (record?.role !== role || record.topics || record.expiresMs !== undefined) return false;
    return isSameSecret(record.hash, hashAccessToken(token));
  }

  async list(): Promise<readonly StoredAccess[]> {
    const where = { kind: KIND, namespace: NAMESPACE, limit: LISTED_MAX };
    const found = await this.#options.objects.list({ ...where, level: "weak", timeoutMs: TIMEOUT_MS });
    return found.objects.map(readAccess);
  }

  /**
   * Resolves with the token, of which only the hash is stored. With a `passwordHash`, the result is of no use. Rejects with
   * `bad-parameter`, `name-taken`, `too-many-tokens` or a write error.
   */
  create(access: NewAccess): Promise<string> {
    return this.#put(access, 0);
  }

  /** Like `create`, but invalidates any stored token of that name. */
  replace(token: Pick<RecordedAccess, "name" | "role">): Promise<string> {
    return this.#put(token, null);
  }

  async #put(
    { name, role, topics, share, ttlMs, passwordHash, maker }: NewAccess,
    revision: 0 | null,
  ): Promise<string> {
    const expiresMs = ttlMs === undefined ? undefined : Math.ceil(this.#wallMs + ttlMs);
    const token = newAccessToken(name);
    if (parseTokenName(token) !== name) {
      const allowed = "1 to 63 letters, digits, dots, dashes or underscores";
      throw new TrivetError("bad-parameter", `The token name must be ${allowed}.`);
    }
    if (topics?.every(isTopicFilter) === false)
      throw new TrivetError("bad-parameter", "The topics must be MQTT filters, such as fridge/#.");
    if (passwordHash !== undefined && !(topics && isPasswordHash(passwordHash)))
      throw new TrivetError("bad-parameter", "A password needs topics, and a hash from trivet token create.");
    if ((await this.list()).filter((other) => other.name !== name).length >= TOKENS_MAX)
      throw new TrivetError(
        "too-many-tokens",
        `Too many access tokens (limit ${TOKENS_MAX}). Revoke some first.`,
      );
    const body = ACCESS_BODY.encode({
      role,
      hash: passwordHash ?? hashAccessToken(token),
      topics,
      expiresMs,
      share,
      maker,
    });
    const taken = new TrivetError(
      "name-taken",
      `An access token named ${name} already exists. Revoke it first.`,
    );
    // A token that has just been revoked must not leave a descendant behind.
    await this.#write([{ kind: "put", key: objectKey(name), body, revision }, ...requireMaker(maker)], taken);
    return token;
  }

  /** Changes a token from `list`, and keeps its secret. Rejects with `busy` if it has changed meanwhile, or with a write error. */
  async amend(token: StoredAccess, changes: Pick<RecordedAccess, "maker" | "expiresMs">): Promise<void> {
    const { name, revision } = token;
    const body = ACCESS_BODY.encode({ ...token, ...changes });
    const changed = new TrivetError("busy", `The token ${name} has just changed. Try again.`);
    await this.#write([{ kind: "put", key: objectKey(name), body, revision }], changed);
  }

  /** Rejects with `unknown-token` or a write error. */
  async revoke(name: string): Promise<void> {
    const unknown = new TrivetError(
      "unknown-token",
      this.#defined?.has(name)
        ? `The fleet's documents define the token ${name}. To revoke it, publish them without it.`
        : `There is no access token named ${JSON.stringify(name)}.`,
    );
    await this.#write([{ kind: "delete", key: objectKey(name), revision: "any" }], unknown);
  }

  #isValid({ expiresMs = Infinity, maker }: RecordedAccess): boolean {
    return expiresMs > this.#wallMs && !this.#revokedGrants.has(maker?.grant ?? "");
  }

  get #wallMs(): number {
    return this.#options.scope.clock.wallMs();
  }

  /** Calls the listeners, now and when the next token expires. */
  #notify(): void {
    const wallMs = this.#wallMs;
    const leftMs = Array.from(
      this.#mirror.all?.values() ?? [],
      ({ expiresMs = 0 }) => expiresMs - wallMs,
    ).filter((ms) => ms > 0);
    if (leftMs.length > 0) this.#nextExpiry.set(Math.min(EXPIRY_CHECK_MS, ...leftMs), () => this.#notify());
    this.#waiters.changed();
    for (const listener of this.#listeners) listener();
  }

  async #write(writes: readonly ObjectWrite[], conflict: TrivetError): Promise<void> {
    try {
      await this.#options.objects.write(writes, { timeoutMs: TIMEOUT_MS });
    } catch (error) {
      throw isTrivetError(error, "conflict") ? conflict : error;
    }
  }
}

/** `known` is null while the tokens are not loaded. */
function findIn(known: ReadonlyMap<string, RecordedAccess> | null, token: string): RecordedAccess | null {
  const name = parseTokenName(token);
  if (name === undefined) return null;
  if (known === null) throw notLoaded();
  const record = known.get(name);
  return record && isSameSecret(record.hash, hashAccessToken(token)) ? record : null;
}

function notLoaded(): TrivetError {
  return new TrivetError(
    "busy",
    "This node has not loaded the access tokens yet. Try again, or use another node.",
  );
}

function objectKey(name: string): Parameters<ObjectsService["get"]>[0] {
  return { kind: KIND, namespace: NAMESPACE, name };
}

/** Decodes a stored token. An unreadable record gets an empty hash, so it matches no token but can still be listed and revoked. */
function readAccess({ name, revision, body }: StoredObject): StoredAccess {
  return { name, revision, ...(ACCESS_BODY.tryDecode(body) ?? { role: "reader", hash: "" }) };
}

/**
 * An access token, `access.NAME.SECRET`, grants access to the API. It is unrelated to a join token, which admits a node to the cluster.
 *
 * The secret has 256 random bits, so it cannot be guessed or recovered from its hash. A single SHA-256 is therefore as safe as a slow
 * password hash, and cheap enough for a small CPU to compute on every request.
 */
const SHAPE = /^access\.([A-Za-z0-9][A-Za-z0-9._-]{0,62})\.[A-Za-z0-9_-]{43}$/;
const SECRET_BYTES = 32;

export function newAccessToken(name: string): string {
  return `access.${name}.${randomBytes(SECRET_BYTES).toString("base64url")}`;
}

/** Returns undefined if the text is not an access token. */
export function parseTokenName(text: string): string | undefined {
  return SHAPE.exec(text)?.[1];
}

/** Returns the token's SHA-256 in hex. The cluster stores only this hash. */
export function hashAccessToken(text: string): string {
  return createHash("sha256").update(text).digest("hex");
}

/** True for a result of `hashPassword`. */
export function isPasswordHash(text: string): boolean {
  return /^scrypt:[\w-]{22}:[\w-]{43}$/.test(text);
}

/** Compares two secrets in constant time. */
export function isSameSecret(one: string, other: string): boolean {
  const first = Buffer.from(one);
  const second = Buffer.from(other);
  return first.length === second.length && timingSafeEqual(first, second);
}

/** The roles of access tokens. Each includes the rights of those before it. A `monitor` can read status and metrics, but no data. */
export const ROLES = ["monitor", "reader", "writer", "admin"] as const;
export type TokenRole = (typeof ROLES)[number];

/**
 * The role that a route requires or that a caller has. `local` allows everything except managing keys and tokens. No token has that role:
 * callers on the loopback port get it if the setting `http-admin` is `on`.
 */
export type Role = "anyone" | TokenRole | "local";

const LEVELS: Readonly<Record<Role, number>> = {
  anyone: 0,
  monitor: 1,
  reader: 2,
  writer: 3,
  local: 4,
  admin: 5,
};

/** True if the role `has` includes the rights of `needed`. False for an unknown role, which a later version may have created. */
export function includesRole(has: Role, needed: Role): boolean {
  return LEVELS[has] >= LEVELS[needed];
}

const BEARER = /^Bearer +([\w.~+/-]+=*) *$/i;
const BASIC = /^Basic +([A-Za-z0-9+/]+=*) *$/i;

/** libSQL's drivers send an empty token if they have none. `Og==` is a login with an empty name and password. */
const BLANK = /^(?:Bearer|Basic(?: +Og==)?)? *$/i;

/** True if an Authorization header has anything in it, even something that `parseAuthorization` cannot read. */
export function hasCredentials(authorization = ""): boolean {
  return !BLANK.test(authorization);
}

/**
 * Extracts the token from an Authorization header, or returns null. The token is either a Bearer token (RFC 6750 2.1) or the password of
 * Basic authentication (RFC 7617 2) with any user name. Browsers and rqlite's clients use Basic authentication.
 */
export function parseAuthorization(authorization: string | undefined): string | null {
  if (authorization === undefined) return null;
  const bearer = BEARER.exec(authorization)?.[1];
  if (bearer !== undefined) return bearer;
  const basic = BASIC.exec(authorization)?.[1];
  const login = basic === undefined ? "" : Buffer.from(basic, "base64").toString("utf8");
  const colon = login.indexOf(":");
  return colon < 0 ? null : login.slice(colon + 1);
}
