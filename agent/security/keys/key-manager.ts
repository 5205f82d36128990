import type { Bus } from "../../bus/bus.ts";
import type { Scope } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import { nodeIdOfKey } from "../../platform/identity-key.ts";
import type { Logger } from "../../platform/logger.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import { type ObjectsService, retryConflict } from "../../replica/objects-service.ts";
import { type ClusterKeys, KEY_REPORT } from "./cluster-keys.ts";
import {
  formatJoinToken,
  type JoinToken,
  JoinTokens,
  newTokenKey,
  type RecordedToken,
} from "./join-tokens.ts";
import { KeyFetcher, KeyFollower, type KeyFollowerOptions } from "./key-fetcher.ts";
import { KEY_RECORD, KEY_RECORD_BODY } from "./key-record.ts";
import { encodeGrant, type ReceivedKeyRequest, readKeyRequest } from "./key-request.ts";

const TIMEOUT_MS = 5_000;

interface KeyManagerOptions extends Omit<KeyFollowerOptions, "objects" | "onRing"> {
  /** The cluster's name. */
  readonly cluster: string;
  readonly objects: ObjectsService;
  readonly bus: Bus;
  /** See `KeyFetcherOptions`. */
  readonly token: JoinToken | null;
  /** Returns the URLs at which other nodes can reach this node's broker. */
  readonly brokers: () => readonly string[];
  /** Called when this node's `KeyReport` has changed. */
  readonly onChange: () => void;
  readonly clock: Clock;
}

/** The state of the cluster keys, as shown in `/status`. */
export interface KeyStatus {
  /** The number of the key that this node encrypts with. */
  readonly inUse: number;
  /** True during a key rotation, when more than one key is valid. */
  readonly isChanging: boolean;
  /** The ids of the members that are unreachable or do not use that key. */
  readonly lacking: readonly string[];
}

/** Manages the cluster keys at run time: follows the key record, fetches missed keys, grants keys to other nodes and requests rotations. */
export class KeyManager {
  readonly #tokens: JoinTokens;
  readonly #options: KeyManagerOptions;
  readonly #fetcher: KeyFetcher;

  constructor(options: KeyManagerOptions) {
    const { bus, keys, objects, onChange } = options;
    const onRing = (): void => {
      bus.setRing(keys.ring, keys.trusted);
      onChange();
    };
    this.#options = options;
    this.#tokens = new JoinTokens(objects);
    new KeyFollower({ ...options, onRing });
    this.#fetcher = new KeyFetcher({ ...options, onRing });
    new KeyGranter({ ...options, tokens: this.#tokens });
  }

  get status(): KeyStatus {
    const { keys, bus } = this.#options;
    const { inUse, keys: all } = keys.ring;
    const isLacking = (nodeId: string): boolean => {
      const peer = bus.peers().get(nodeId);
      return peer?.up !== true || KEY_REPORT.read(peer.presence?.extra?.["keys"]).inUse !== inUse;
    };
    const others = keys.trusted.filter((nodeId) => nodeId !== keys.nodeId);
    return { inUse, isChanging: all.length > 1, lacking: others.filter(isLacking) };
  }

  /** Call this periodically. `isLed` is true if this node is in contact with a leader. */
  look(isLed: boolean): void {
    this.#fetcher.look(isLed);
  }

  /**
   * Asks the leader to rotate the cluster key. Resolves with the number of the key still in use. Rejects with `busy` until the cluster has
   * recorded its first key, and as `ObjectsService` does.
   */
  rotate(): Promise<number> {
    return retryConflict(() => this.#order());
  }

  async #order(): Promise<number> {
    const { objects } = this.#options;
    const { object } = await objects.get(KEY_RECORD, { level: "weak", timeoutMs: TIMEOUT_MS });
    const record = object && KEY_RECORD_BODY.tryDecode(object.body);
    if (record === null || object === null) throw notRecorded();
    const body = KEY_RECORD_BODY.encode({ ...record, isDue: true });
    const write = { kind: "put", key: KEY_RECORD, body, revision: object.revision } as const;
    await objects.write([write], { timeoutMs: TIMEOUT_MS });
    return record.inUse;
  }

  /** Creates a join token, with which a new node can fetch the cluster key from a current member. Rejects as `JoinTokens.add` does. */
  async createToken(
    limits: Pick<RecordedToken, "uses" | "ttlMs">,
  ): Promise<{ readonly id: string; readonly token: string }> {
    const { cluster, keys, bus, brokers: own } = this.#options;
    const key = newTokenKey();
    const id = await this.#tokens.add(key, limits);
    const members = [keys.nodeId, ...keys.trusted.filter((nodeId) => nodeId !== keys.nodeId)];
    const links = bus.links().filter(({ up }) => up);
    const brokers = [...new Set([...own(), ...links.map(({ url }) => url)])];
    return { id, token: formatJoinToken({ cluster, key, members, brokers }) };
  }

  listTokens(): Promise<readonly RecordedToken[]> {
    return this.#tokens.list();
  }

  revokeToken(id: string): Promise<string> {
    return this.#tokens.revoke(id);
  }
}

function notRecorded(): TrivetError {
  return new TrivetError(
    "busy",
    "The cluster has not stored its key yet. Nothing was changed. Try again in a few seconds.",
  );
}

/**
 * The rate limit for each member, and for all non-members combined. Anyone can send a request, and each costs up to two signature checks.
 */
const REQUESTS_PER_SECOND_MAX = 20;

interface KeyGranterOptions {
  /** The cluster's name. */
  readonly cluster: string;
  readonly bus: Pick<Bus, "onUnauthenticatedRequest" | "respondUnauthenticated">;
  readonly keys: ClusterKeys;
  readonly tokens: Pick<JoinTokens, "redeem">;
  readonly scope: Scope;
  readonly clock: Clock;
  readonly logger: Logger;
}

/** Grants the cluster keys to members that missed a key rotation and to nodes with a join token. */
export class KeyGranter {
  readonly #options: KeyGranterOptions;
  #second = 0;
  readonly #counts = new Map<string, number>();

  constructor(options: KeyGranterOptions) {
    this.#options = options;
    const { bus, scope, logger } = options;
    const refuse = (error: unknown): void => {
      // This is expected when there is no leader to record the use of a token.
      if (!isTrivetError(error)) throw error;
      logger.log("debug", "Did not send the cluster key to a node that requested it.", {
        reason: error.message,
      });
    };
    scope.defer(
      bus.onUnauthenticatedRequest((question) =>
        scope.spawn(this.#answer(Buffer.from(question)).catch(refuse)),
      ),
    );
  }

  async #answer(question: Buffer): Promise<void> {
    const { bus, keys, cluster, logger } = this.#options;
    const to = { cluster, nodeId: keys.nodeId };
    const request = readKeyRequest(question, to, (nodeId) => this.#hasTimeFor(nodeId));
    if (request === null || !(await this.#isEntitled(request))) return;
    const { ring, record: place, origin } = keys;
    // Pass on only keys from the record. Granted keys may be newer than this node's list of removed nodes.
    if (place === null || origin !== "record") return;
    const nodeId = nodeIdOfKey(request.publicKey);
    logger.log("info", "Sent the cluster key to a node.", { node: nodeId, byToken: request.token !== null });
    bus.respondUnauthenticated(nodeId, encodeGrant(request, { ring, place }, keys.identity));
  }

  async #isEntitled({ publicKey, token }: ReceivedKeyRequest): Promise<boolean> {
    const { keys, tokens } = this.#options;
    const nodeId = nodeIdOfKey(publicKey);
    // A member does not use up a token that it may still present.
    if (keys.trusted.includes(nodeId) && !keys.ring.revoked.includes(nodeId)) return true;
    return token !== null && tokens.redeem(token, nodeId);
  }

  #hasTimeFor(nodeId: string): boolean {
    const { clock, keys } = this.#options;
    const second = Math.floor(clock.nowMs() / 1_000);
    if (second !== this.#second) this.#counts.clear();
    this.#second = second;
    const requester = keys.trusted.includes(nodeId) ? nodeId : "others";
    const count = (this.#counts.get(requester) ?? 0) + 1;
    this.#counts.set(requester, count);
    return count <= REQUESTS_PER_SECOND_MAX;
  }
}
