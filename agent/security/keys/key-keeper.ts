import type { Bus } from "../../bus/bus.ts";
import type { Scope } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import { nodeIdOfKey } from "../../platform/identity-key.ts";
import type { Logger } from "../../platform/logger.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import { type ObjectsService, retryConflict } from "../../replica/objects-service.ts";
import { type ClusterKeys, KEY_REPORT } from "./cluster-keys.ts";
import { encodeJoinToken, type JoinToken, newTokenKey } from "./join-token.ts";
import { JoinTokens, type RecordedToken } from "./join-tokens.ts";
import { KEY_RECORD, KEY_RECORD_BODY } from "./key-record.ts";
import { encodeGrant, type ReceivedKeyRequest, readKeyRequest } from "./key-request.ts";
import { KeyFollower, type KeyFollowerOptions, KeySeeker } from "./key-seeker.ts";

const TIMEOUT_MS = 5_000;

interface KeyKeeperOptions extends Omit<KeyFollowerOptions, "objects" | "onRing"> {
  /** Name of the cluster. */
  readonly cluster: string;
  readonly objects: ObjectsService;
  readonly bus: Bus;
  /** See `KeySeekerOptions`. */
  readonly token: JoinToken | null;
  /** URLs at which others reach the broker of this node. */
  readonly brokers: () => readonly string[];
  /** What this node tells of its keys is something else now. */
  readonly onChange: () => void;
  readonly clock: Clock;
}

/** What `/status` tells of the cluster keys. */
export interface KeyStatus {
  /** Number of the one that this node seals with. */
  readonly inUse: number;
  /** More than one are good: the key is being replaced. */
  readonly isChanging: boolean;
  /** Ids of the nodes that belong to the cluster and do not speak with it, as far as this node hears. */
  readonly lacking: readonly string[];
}

/** The cluster keys as long as this node runs: follows the cluster's, finds them again, hands them on, and has them replaced. */
export class KeyKeeper {
  readonly #tokens: JoinTokens;
  readonly #options: KeyKeeperOptions;
  readonly #seeker: KeySeeker;

  constructor(options: KeyKeeperOptions) {
    const { bus, keys, objects, onChange } = options;
    const onRing = (): void => {
      bus.setRing(keys.ring, keys.trusted);
      onChange();
    };
    this.#options = options;
    this.#tokens = new JoinTokens(objects);
    new KeyFollower({ ...options, onRing });
    this.#seeker = new KeySeeker({ ...options, onRing });
    new KeyAnswers({ ...options, tokens: this.#tokens });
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

  /** To be called now and then. `isLed`: this node hears a leader. */
  look(isLed: boolean): void {
    this.#seeker.look(isLed);
  }

  /**
   * Has the leader replace the cluster key. Resolves with the number of the one that is in use still. Rejects with `busy` while the cluster
   * has not recorded its first one, and as `ObjectsService` does.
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

  /** A join token, with which a new node gets the cluster key from one of those that this one can meet. Rejects as `JoinTokens.add` does. */
  async createToken(
    limits: Pick<RecordedToken, "uses" | "ttlMs">,
  ): Promise<{ readonly id: string; readonly token: string }> {
    const { cluster, keys, bus, brokers: own } = this.#options;
    const key = newTokenKey();
    const id = await this.#tokens.add(key, limits);
    const members = [keys.nodeId, ...keys.trusted.filter((nodeId) => nodeId !== keys.nodeId)];
    const links = bus.links().filter(({ up }) => up);
    const brokers = [...new Set([...own(), ...links.map(({ url }) => url)])];
    return { id, token: encodeJoinToken({ cluster, key, members, brokers }) };
  }

  /** See `JoinTokens`. */
  listTokens(): Promise<readonly RecordedToken[]> {
    return this.#tokens.list();
  }

  /** See `JoinTokens`. */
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

/** Of each node that belongs to the cluster, and of all others together: anybody can ask, and to see who does takes a signature or two. */
const REQUESTS_PER_SECOND_MAX = 20;

interface KeyAnswersOptions {
  /** Name of the cluster. */
  readonly cluster: string;
  readonly bus: Pick<Bus, "onOpenQuestion" | "answerOpenly">;
  readonly keys: ClusterKeys;
  readonly tokens: Pick<JoinTokens, "redeem">;
  readonly scope: Scope;
  readonly clock: Clock;
  readonly logger: Logger;
}

/** Gives the cluster keys to nodes that belong to the cluster and have slept through a change of them, and to those with a join token. */
export class KeyAnswers {
  readonly #options: KeyAnswersOptions;
  #second = 0;
  readonly #counts = new Map<string, number>();

  constructor(options: KeyAnswersOptions) {
    this.#options = options;
    const { bus, scope, logger } = options;
    const refuse = (error: unknown): void => {
      // There may be no leader that could count the use of a token.
      if (!isTrivetError(error)) throw error;
      logger.log("debug", "Did not send the cluster key to a node that requested it.", {
        reason: error.message,
      });
    };
    scope.defer(
      bus.onOpenQuestion((question) => scope.spawn(this.#answer(Buffer.from(question)).catch(refuse))),
    );
  }

  async #answer(question: Buffer): Promise<void> {
    const { bus, keys, cluster, logger } = this.#options;
    const to = { cluster, nodeId: keys.nodeId };
    const request = readKeyRequest(question, to, (nodeId) => this.#hasTimeFor(nodeId));
    if (request === null || !(await this.#isEntitled(request))) return;
    const { ring, record: place, origin } = keys;
    // What another node has told may go beyond what this one has read, and so beyond who has been put out.
    if (place === null || origin !== "record") return;
    const nodeId = nodeIdOfKey(request.publicKey);
    logger.log("info", "Sent the cluster key to a node.", { node: nodeId, byToken: request.token !== null });
    bus.answerOpenly(nodeId, encodeGrant(request, { ring, place }, keys.identity));
  }

  async #isEntitled({ publicKey, token }: ReceivedKeyRequest): Promise<boolean> {
    const { keys, tokens } = this.#options;
    const nodeId = nodeIdOfKey(publicKey);
    // Who belongs to the cluster uses nothing of a token that it may still have.
    if (keys.trusted.includes(nodeId) && !keys.ring.shutOut.includes(nodeId)) return true;
    return token !== null && tokens.redeem(token, nodeId);
  }

  #hasTimeFor(nodeId: string): boolean {
    const { clock, keys } = this.#options;
    const second = Math.floor(clock.nowMs() / 1_000);
    if (second !== this.#second) this.#counts.clear();
    this.#second = second;
    const asker = keys.trusted.includes(nodeId) ? nodeId : "others";
    const count = (this.#counts.get(asker) ?? 0) + 1;
    this.#counts.set(asker, count);
    return count <= REQUESTS_PER_SECOND_MAX;
  }
}
