import type { KeyObject } from "node:crypto";
import type { Clock } from "../../platform/clock.ts";
import { float, json, list, nullable, object, text, uint } from "../../platform/codec.ts";
import { nodeIdOfKey, publicKeyOf } from "../../platform/identity-key.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { type ObjectFound, type ObjectsService, retryConflict } from "../../replica/objects-service.ts";
import { KEY_RECORD, KEY_RECORD_BODY, withoutNode } from "./key-record.ts";

/** Objects of this kind say which join tokens are good: `token//ID`, with a body of JSON. */
const TOKEN_KIND = "token";
const NAMESPACE = "";
const TIMEOUT_MS = 5_000;
const TOKENS_MAX = 100;
/** Dates that are off by less are left as they are: each change is written. */
const DATE_OFF_MS_MAX = 60_000;
/** For so long after the start of an agent its clock may be set yet: many boards have no battery for it. */
const JUST_STARTED_MS = 600_000;

/** What the cluster knows of a token: nothing that would let anybody in. */
export interface RecordedToken {
  /** Of its public key, as node ids are made. */
  readonly id: string;
  readonly uses: number;
  /** Ids of the nodes that have come with it. */
  readonly usedBy: readonly string[];
  readonly ttlMs: number;
  /** By the leader's clock, and moved along when that is set; null until a leader has seen it. */
  readonly expiresMs: number | null;
  /** Of the object. */
  readonly revision: number;
}

type TokenBody = Omit<RecordedToken, "id" | "revision">;

const TOKEN_BODY = json(
  object<TokenBody>({ uses: uint, usedBy: list(text), ttlMs: float, expiresMs: nullable(float) }),
);
/** An unreadable record counts as used up and expired, so the leader deletes it. */
const UNREADABLE: TokenBody = { uses: 0, usedBy: [], ttlMs: 0, expiresMs: null };

type ObjectWrite = Parameters<ObjectsService["write"]>[0][number];

/** The join tokens that are good, as the cluster has recorded them. */
export class JoinTokens {
  readonly #objects: Pick<ObjectsService, "get" | "list" | "write">;
  /** When they end, by id, on the monotonic clock of this node. */
  #endsMs: ReadonlyMap<string, number> = new Map();

  constructor(objects: Pick<ObjectsService, "get" | "list" | "write">) {
    this.#objects = objects;
  }

  /** Rejects with `too-many-tokens`, and as `ObjectsService` does. */
  async add(key: KeyObject, { uses, ttlMs }: Pick<RecordedToken, "uses" | "ttlMs">): Promise<string> {
    if ((await this.list()).length >= TOKENS_MAX) throw tooManyTokens();
    const id = nodeIdOfKey(publicKeyOf(key));
    await this.#write([putOf({ id, uses, usedBy: [], ttlMs, expiresMs: null, revision: 0 })]);
    return id;
  }

  /** Rejects as `ObjectsService` does. */
  async list(level: "applied" | "weak" = "weak"): Promise<readonly RecordedToken[]> {
    const where = { kind: TOKEN_KIND, namespace: NAMESPACE, limit: TOKENS_MAX, level, timeoutMs: TIMEOUT_MS };
    return (await this.#objects.list(where)).objects.map(tokenOf);
  }

  /** `wanted`: an id, or the beginning of one. Rejects with `unknown-token`, and as `ObjectsService` does. */
  async revoke(wanted: string): Promise<string> {
    const found = (await this.list()).filter(({ id }) => wanted !== "" && id.startsWith(wanted));
    const [token] = found;
    if (token === undefined || found.length > 1) throw unknownToken(wanted, found.length);
    await this.#write([deletionOf(token)]);
    return token.id;
  }

  /**
   * True if the node may come in with the token whose public key this is; its use is counted then, but once for each node. Rejects as
   * `ObjectsService` does.
   */
  async redeem(publicKey: Uint8Array, nodeId: string): Promise<boolean> {
    const name = nodeIdOfKey(publicKey);
    const key = { kind: TOKEN_KIND, namespace: NAMESPACE, name };
    return retryConflict(async () => {
      const { object } = await this.#objects.get(key, { level: "weak", timeoutMs: TIMEOUT_MS });
      const token = object && tokenOf(object);
      if (token === null) return false;
      if (token.usedBy.includes(nodeId)) return true;
      if (token.usedBy.length >= token.uses) return false;
      await this.#write([putOf({ ...token, usedBy: [...token.usedBy, nodeId] })]);
      return true;
    });
  }

  /**
   * For the leader, now and then. A token ends when its time has passed, whatever happens to the wall clock: a leader looks at the date only
   * of those that it has from another one, when it sees them for the first time, or as long as it has just started. Resolves with how many
   * there were. Rejects as `ObjectsService` does.
   */
  async expire(clock: Pick<Clock, "nowMs" | "wallMs">): Promise<number> {
    const tokens = await this.list("applied");
    const [nowMs, wallMs] = [clock.nowMs(), clock.wallMs()];
    const endOf = ({ id, ttlMs, expiresMs }: RecordedToken): number =>
      this.#endsMs.get(id) ?? nowMs + Math.min(ttlMs, (expiresMs ?? Number.POSITIVE_INFINITY) - wallMs);
    const isJustStarted = nowMs < JUST_STARTED_MS;
    const settled = tokens.filter(
      ({ id, expiresMs }) => !isJustStarted || expiresMs === null || this.#endsMs.has(id),
    );
    this.#endsMs = new Map(settled.map((token) => [token.id, endOf(token)]));
    const writes = tokens.flatMap((token) => {
      const leftMs = endOf(token) - nowMs;
      if (leftMs <= 0) return [deletionOf(token)];
      if (!this.#endsMs.has(token.id)) return [];
      const expiresMs = Math.round(wallMs + leftMs);
      const isDated = token.expiresMs !== null && Math.abs(token.expiresMs - expiresMs) <= DATE_OFF_MS_MAX;
      return isDated ? [] : [putOf({ ...token, expiresMs })];
    });
    if (writes.length > 0) await this.#write(writes);
    return tokens.length;
  }

  async #write(writes: readonly ObjectWrite[]): Promise<void> {
    await this.#objects.write(writes, { timeoutMs: TIMEOUT_MS });
  }
}

function deletionOf({ id, revision }: Pick<RecordedToken, "id" | "revision">): ObjectWrite {
  return { kind: "delete", key: { kind: TOKEN_KIND, namespace: NAMESPACE, name: id }, revision };
}

function putOf({ id, revision, ...body }: RecordedToken): ObjectWrite {
  const key = { kind: TOKEN_KIND, namespace: NAMESPACE, name: id };
  return { kind: "put", key, body: TOKEN_BODY.encode(body), revision };
}

function tokenOf({ name: id, revision, body }: NonNullable<ObjectFound["object"]>): RecordedToken {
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

/**
 * What is to be written so that nobody hears a node any more, and the leader replaces the cluster key that it knows. Null where nothing is
 * sealed. Rejects as `ObjectsService.get` does.
 */
export async function silencingOf(
  nodeId: string,
  objects: Pick<ObjectsService, "get">,
): Promise<ObjectWrite | null> {
  const { object } = await objects.get(KEY_RECORD, { level: "weak", timeoutMs: TIMEOUT_MS });
  const record = object && KEY_RECORD_BODY.tryDecode(object.body);
  if (record === null || object === null) return null;
  const body = KEY_RECORD_BODY.encode(withoutNode(record, nodeId));
  return { kind: "put", key: KEY_RECORD, body, revision: object.revision };
}

/**
 * What is to be written together with the removal of a node, for good: see `silencingOf`; and no join token of before lets anybody in: it
 * may lie on that node's disk, which came with it, or has made it. Nothing without a cluster key. Rejects as `ObjectsService.get` does.
 */
export async function revokeNode(
  nodeId: string,
  objects: Pick<ObjectsService, "get" | "list" | "write">,
): Promise<readonly ObjectWrite[]> {
  const silencing = await silencingOf(nodeId, objects);
  if (silencing === null) return [];
  const tokens = await new JoinTokens(objects).list();
  return [silencing, ...tokens.map((token) => deletionOf(token))];
}
