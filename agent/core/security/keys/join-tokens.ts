import { createPrivateKey, generateKeyPairSync, type KeyObject } from "node:crypto";
import type { Clock } from "../../../platform/clock.ts";
import { nodeIdOfKey, publicKeyOf } from "../../../platform/crypto/identity-key.ts";
import {
  bytes,
  float,
  json,
  list,
  nullable,
  object,
  optional,
  strict,
  struct,
  text,
  uint,
} from "../../../platform/encoding/codec.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import { type ObjectFound, type ObjectsService, retryConflict } from "../../datastore/objects-service.ts";
import { MAKER, type Maker, requireMaker } from "../access-tokens.ts";
import { putKeyRecord, readKeyRecord, withoutNode } from "./key-record.ts";

/** A bearer token that admits a new node to the cluster. It is encoded as a single string. */
export interface JoinToken {
  readonly cluster: string;
  /** An Ed25519 private key. A signature with it proves possession of the token. The cluster stores only the public key's id. */
  readonly key: KeyObject;
  /** The ids of the nodes that the new node accepts keys from. This prevents an attacker from luring the new node into another cluster. */
  readonly members: readonly string[];
  /** The URLs of the brokers through which the nodes in `members` can be reached. */
  readonly brokers: readonly string[];
}

const PREFIX = "trivet-";
const VERSION = 1;
const SEED_BYTES = 32;
const PKCS8_HEAD = Buffer.from("302e020100300506032b657004220420", "hex");
const LIST_MAX = 16;

const TOKEN = strict(
  struct({ version: uint, cluster: text, seed: bytes, ids: list(bytes), brokers: list(text) }),
);

export function newTokenKey(): KeyObject {
  return generateKeyPairSync("ed25519").privateKey;
}

/** Encodes the token as a prefix followed by the base64url of `TOKEN`. */
export function formatJoinToken({ cluster, key, members, brokers }: JoinToken): string {
  const ids = members.slice(0, LIST_MAX).map((id) => Buffer.from(id, "hex"));
  const seed = key.export({ type: "pkcs8", format: "der" }).subarray(PKCS8_HEAD.length);
  const token = { version: VERSION, cluster, seed, ids, brokers: brokers.slice(0, LIST_MAX) };
  return PREFIX + TOKEN.encode(token).toString("base64url");
}

export function parseJoinToken(text: string): JoinToken | undefined {
  const trimmed = text.trim();
  if (!trimmed.startsWith(PREFIX)) return undefined;
  const token = TOKEN.tryDecode(Buffer.from(trimmed.slice(PREFIX.length), "base64url"));
  if (token?.version !== VERSION || token.seed.length !== SEED_BYTES) return undefined;
  const { cluster, seed, ids, brokers } = token;
  if (Math.max(ids.length, brokers.length) > LIST_MAX) return undefined;
  const key = createPrivateKey({ key: Buffer.concat([PKCS8_HEAD, seed]), type: "pkcs8", format: "der" });
  return { cluster, key, members: ids.map((id) => Buffer.from(id).toString("hex")), brokers };
}

/** Each valid join token is stored as an object of this kind, under the token's id, with an empty namespace and a JSON body. */
const TOKEN_KIND = "token";
const NAMESPACE = "";
const TIMEOUT_MS = 5_000;
const TOKENS_MAX = 100;
/** A token's stored expiry date is corrected only if it is off by more than this, because each correction costs a write. */
const DATE_OFF_MS_MAX = 60_000;
/** For this long after the agent starts, the wall clock may still be wrong: many boards have no battery-backed clock. */
const JUST_STARTED_MS = 600_000;

/** The stored form of a token. It does not contain the secret. */
export interface RecordedToken {
  /** Derived from the token's public key in the same way as a node id. */
  readonly id: string;
  readonly uses: number;
  /** The ids of the nodes that have joined with this token. */
  readonly usedBy: readonly string[];
  readonly ttlMs: number;
  /** The expiry time on the leader's wall clock, adjusted when that clock is set. Null until a leader has seen the token. */
  readonly expiresMs: number | null;
  readonly maker?: Maker | undefined;
  readonly revision: number;
}

type TokenBody = Omit<RecordedToken, "id" | "revision">;

const TOKEN_BODY = json(
  object<TokenBody>({
    uses: uint,
    usedBy: list(text),
    ttlMs: float,
    expiresMs: nullable(float),
    maker: optional(MAKER),
  }),
);
/** An unreadable record counts as used up and expired, so the leader deletes it. */
const UNREADABLE: TokenBody = { uses: 0, usedBy: [], ttlMs: 0, expiresMs: null };

type ObjectWrite = Parameters<ObjectsService["write"]>[0][number];

/** The cluster's valid join tokens. */
export class JoinTokens {
  readonly #objects: Pick<ObjectsService, "get" | "list" | "write">;
  /** The expiry time of each token on this node's monotonic clock, by id. */
  #endsMs: ReadonlyMap<string, number> = new Map();

  constructor(objects: Pick<ObjectsService, "get" | "list" | "write">) {
    this.#objects = objects;
  }

  /** Rejects with `too-many-tokens`, and as `ObjectsService` does. */
  async add(
    key: KeyObject,
    { uses, ttlMs, maker }: Pick<RecordedToken, "uses" | "ttlMs" | "maker">,
  ): Promise<string> {
    if ((await this.list()).length >= TOKENS_MAX) throw tooManyTokens();
    const id = nodeIdOfKey(publicKeyOf(key));
    const put = putToken({ id, uses, usedBy: [], ttlMs, expiresMs: null, maker, revision: 0 });
    await this.#write([put, ...requireMaker(maker)]);
    return id;
  }

  /** Rejects as `ObjectsService` does. */
  async list(level: "applied" | "weak" = "weak"): Promise<readonly RecordedToken[]> {
    const where = { kind: TOKEN_KIND, namespace: NAMESPACE, limit: TOKENS_MAX, level, timeoutMs: TIMEOUT_MS };
    return (await this.#objects.list(where)).objects.map(readToken);
  }

  /** Revokes the token whose id starts with `wanted`. Rejects with `unknown-token` unless exactly one matches, or like `ObjectsService`. */
  async revoke(wanted: string): Promise<string> {
    // Retry on a conflict, because the leader writes a new token's expiry date, and a joining node records its use.
    return retryConflict(async () => {
      const found = (await this.list()).filter(({ id }) => wanted !== "" && id.startsWith(wanted));
      const [token] = found;
      if (token === undefined || found.length > 1) throw unknownToken(wanted, found.length);
      await this.#write([deleteToken(token)]);
      return token.id;
    });
  }

  /**
   * Returns true if the node may join with the token that has this public key, and records the use. Each node counts only once. Rejects as
   * `ObjectsService` does.
   */
  async redeem(publicKey: Uint8Array, nodeId: string): Promise<boolean> {
    const name = nodeIdOfKey(publicKey);
    const key = { kind: TOKEN_KIND, namespace: NAMESPACE, name };
    return retryConflict(async () => {
      const { object } = await this.#objects.get(key, { level: "weak", timeoutMs: TIMEOUT_MS });
      const token = object && readToken(object);
      if (token === null) return false;
      if (token.usedBy.includes(nodeId)) return true;
      if (token.usedBy.length >= token.uses) return false;
      await this.#write([putToken({ ...token, usedBy: [...token.usedBy, nodeId] })]);
      return true;
    });
  }

  /**
   * Deletes expired tokens, and resolves with the number of tokens found. The leader calls this periodically. Rejects like
   * `ObjectsService`.
   *
   * Each token's deadline is tracked on the monotonic clock, so setting the wall clock does not affect it. The stored expiry date exists so
   * that a new leader can compute that deadline. For `JUST_STARTED_MS` after startup the wall clock may be wrong, so during that time the
   * deadline is recomputed from the date on every call.
   */
  async expire(clock: Pick<Clock, "nowMs" | "wallMs">): Promise<number> {
    const tokens = await this.list("applied");
    const nowMs = clock.nowMs();
    const wallMs = clock.wallMs();
    const expiryMs = ({ id, ttlMs, expiresMs }: RecordedToken): number =>
      this.#endsMs.get(id) ?? nowMs + Math.min(ttlMs, (expiresMs ?? Number.POSITIVE_INFINITY) - wallMs);
    const isJustStarted = nowMs < JUST_STARTED_MS;
    const settled = tokens.filter(
      ({ id, expiresMs }) => !isJustStarted || expiresMs === null || this.#endsMs.has(id),
    );
    this.#endsMs = new Map(settled.map((token) => [token.id, expiryMs(token)]));
    const writes = tokens.flatMap((token) => {
      const leftMs = expiryMs(token) - nowMs;
      if (leftMs <= 0) return [deleteToken(token)];
      if (!this.#endsMs.has(token.id)) return [];
      const expiresMs = Math.round(wallMs + leftMs);
      const isDated = token.expiresMs !== null && Math.abs(token.expiresMs - expiresMs) <= DATE_OFF_MS_MAX;
      return isDated ? [] : [putToken({ ...token, expiresMs })];
    });
    if (writes.length > 0) await this.#write(writes);
    return tokens.length;
  }

  async #write(writes: readonly ObjectWrite[]): Promise<void> {
    await this.#objects.write(writes, { timeoutMs: TIMEOUT_MS });
  }
}

function deleteToken({ id, revision }: Pick<RecordedToken, "id" | "revision">): ObjectWrite {
  return { kind: "delete", key: { kind: TOKEN_KIND, namespace: NAMESPACE, name: id }, revision };
}

function putToken({ id, revision, ...body }: RecordedToken): ObjectWrite {
  const key = { kind: TOKEN_KIND, namespace: NAMESPACE, name: id };
  return { kind: "put", key, body: TOKEN_BODY.encode(body), revision };
}

function readToken({ name: id, revision, body }: NonNullable<ObjectFound["object"]>): RecordedToken {
  return { id, revision, ...(TOKEN_BODY.tryDecode(body) ?? UNREADABLE) };
}

function unknownToken(wanted: string, count: number): TrivetError {
  const which = count > 1 ? `${count} join tokens match` : "No join token matches";
  return new TrivetError("unknown-token", `${which} ${JSON.stringify(wanted)}. See \`trivet token list\`.`);
}

function tooManyTokens(): TrivetError {
  return new TrivetError(
    "too-many-tokens",
    `Too many active join tokens (limit ${TOKENS_MAX}). Revoke some first (see \`trivet token list\`).`,
  );
}

/** Returns the writes that delete all join tokens. Rejects as `ObjectsService.list` does. */
export async function tokenDeletions(
  objects: Pick<ObjectsService, "get" | "list" | "write">,
): Promise<readonly ObjectWrite[]> {
  return (await new JoinTokens(objects).list()).map(deleteToken);
}

/**
 * Returns the writes that make all nodes ignore `nodeId`, or none if the cluster has no key record. If the node `isStolen`, they also make
 * the leader rotate the cluster key, and delete all join tokens, because the node may still have a token that it joined with or created.
 * Rejects as `ObjectsService.get` does.
 */
export async function revokeNode(
  nodeId: string,
  objects: Pick<ObjectsService, "get" | "list" | "write">,
  isStolen: boolean,
): Promise<readonly ObjectWrite[]> {
  const { record, revision } = await readKeyRecord(objects, "weak");
  if (record === null) return [];
  const revocation = putKeyRecord(withoutNode(record, nodeId, isStolen), revision);
  return [revocation, ...(isStolen ? await tokenDeletions(objects) : [])];
}
