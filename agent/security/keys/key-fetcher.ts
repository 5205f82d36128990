import type { KeyObject } from "node:crypto";
import type { Bus } from "../../bus/bus.ts";
import type { BrokerLogin } from "../../bus/open-broker-client.ts";
import { type Requester, requestUnauthenticated } from "../../bus/unauthenticated-request.ts";
import type { Scope } from "../../platform/async/scope.ts";
import { type Clock, pause } from "../../platform/clock.ts";
import type { Directory } from "../../platform/files/directory.ts";
import { nodeIdOfKey, publicKeyOf } from "../../platform/identity-key.ts";
import type { Logger } from "../../platform/logger.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import type { ObjectsService } from "../../replica/objects-service.ts";
import { ClusterKeys, type RecordVersion } from "./cluster-keys.ts";
import type { JoinToken } from "./join-tokens.ts";
import { KEY_RECORD, KEY_RECORD_BODY } from "./key-record.ts";
import { KeyRequest } from "./key-request.ts";

/** How long to go without a leader before requesting keys. It is longer than an election, during which having no leader is normal. */
const LEADERLESS_MS = 2_000;
const BROKER_TIMEOUT_MS = 2_000;
const PAUSE_MS = 3_000;

interface KeyFetcherOptions {
  /** The cluster's name. */
  readonly cluster: string;
  readonly keys: ClusterKeys;
  /** The join token that this node was started with, if any. */
  readonly token: JoinToken | null;
  readonly bus: Pick<Bus, "nodesWithOtherKey" | "requestUnauthenticated">;
  /** Called when the key ring has changed. */
  readonly onRing: () => void;
  readonly scope: Scope;
  readonly clock: Clock;
  readonly logger: Logger;
}

/**
 * Fetches the current key for a node that was offline during a rotation. Such a node has no leader and sees members whose messages it
 * cannot decrypt, so it requests the key from them. A node that was removed in the meantime gets a response only if it has a join token.
 */
export class KeyFetcher {
  readonly #options: KeyFetcherOptions;
  #lostSinceMs: number | null = null;
  #nextMs = Number.NEGATIVE_INFINITY;
  #isFetching = false;

  constructor(options: KeyFetcherOptions) {
    this.#options = options;
  }

  /** Call this periodically. */
  look(isLed: boolean): void {
    const { scope, clock } = this.#options;
    const nowMs = clock.nowMs();
    if (isLed || !this.#areOthersThere()) {
      this.#lostSinceMs = null;
      return;
    }
    this.#lostSinceMs ??= nowMs;
    if (this.#isFetching || nowMs - this.#lostSinceMs < LEADERLESS_MS || nowMs < this.#nextMs) return;
    this.#isFetching = true;
    scope.spawn(
      this.#fetch().finally(() => {
        this.#isFetching = false;
        this.#nextMs = clock.nowMs() + PAUSE_MS;
      }),
    );
  }

  /** The nodes from which this node accepts a cluster key. */
  get #trusted(): readonly string[] {
    const { keys, token } = this.#options;
    return [...keys.trusted, ...(token?.members ?? [])];
  }

  #areOthersThere(): boolean {
    const trusted = this.#trusted;
    return this.#options.bus.nodesWithOtherKey().some((nodeId) => trusted.includes(nodeId));
  }

  async #fetch(): Promise<void> {
    const { cluster, keys, token, bus, logger, onRing } = this.#options;
    const { signal } = this.#options.scope;
    const trusted = this.#trusted;
    const request = new KeyRequest({ cluster, identity: keys.identity, token: token?.key ?? null });
    const grant = await bus.requestUnauthenticated({
      ...{ timeoutMs: BROKER_TIMEOUT_MS, signal },
      ask: (to) => (trusted.includes(to) ? request.encode(to) : null),
      read: (answer) => {
        const found = request.read(answer, trusted);
        // Ignore a grant from a node that is just as out of date as this one.
        return found !== null && isNewer(found.place, keys.record) ? found : null;
      },
    });
    if (signal.aborted) return;
    if (grant === null) {
      logger.log("debug", "Other nodes use a different cluster key, and none has sent it to this node.");
      return;
    }
    await keys.accept(grant.ring, grant.place);
    logger.log("info", "Fetched the new cluster key, which was rotated while this node was offline.", {
      inUse: grant.ring.inUse,
    });
    onRing();
  }
}

function isNewer(one: RecordVersion, other: RecordVersion | null): boolean {
  return other === null || one.clusterId !== other.clusterId || one.revision > other.revision;
}

const READ_TIMEOUT_MS = 10_000;
/** The long-poll timeout. A node without a replica polls a different node each time. */
const WAIT_MS = 30_000;
const RETRY_MS = 500;

export interface KeyFollowerOptions {
  readonly objects: Pick<ObjectsService, "get" | "changes">;
  /** Returns null while this node belongs to no cluster. */
  readonly clusterId: () => string | null;
  readonly keys: ClusterKeys;
  /** Called when the key ring has changed. */
  readonly onRing: () => void;
  readonly scope: Scope;
  readonly logger: Logger;
}

/** Keeps this node's keys in sync with the key record, which it reads from the local replica or from another node. */
export class KeyFollower {
  readonly #options: KeyFollowerOptions;

  constructor(options: KeyFollowerOptions) {
    this.#options = options;
    options.scope.every(RETRY_MS, () => this.#follow(), "now");
  }

  /** Follows the record until a read fails. */
  async #follow(): Promise<void> {
    const { objects, scope } = this.#options;
    const { signal } = scope;
    try {
      let after = await this.#read();
      while (!signal.aborted) {
        const page = await objects.changes({ after, filter: KEY_RECORD, waitMs: WAIT_MS, signal });
        after = page.changes.length === 0 || signal.aborted ? page.revision : await this.#read();
      }
    } catch (error) {
      // This node has no cluster, or its replica is out of service.
      if (!isTrivetError(error)) throw error;
    }
  }

  /** Reads and applies the record. Resolves with the revision of the read. */
  async #read(): Promise<number> {
    const { objects, clusterId, keys, onRing, logger } = this.#options;
    const before = clusterId();
    const options = { level: "applied", timeoutMs: READ_TIMEOUT_MS } as const;
    const { object, revision } = await objects.get(KEY_RECORD, options);
    // The read may have waited for the node to join a cluster. Trust the record only if the cluster id was the same before and after.
    if (before === null || before !== clusterId())
      throw new TrivetError("no-cluster", "This node has just joined a cluster. Reloading the cluster keys.");
    const record = object && KEY_RECORD_BODY.tryDecode(object.body);
    if (record === null || object === null) return revision;
    if (!(await keys.follow(record, { clusterId: before, revision: object.revision }))) return revision;
    const { inUse, keys: all } = keys.ring;
    if (!keys.isWritten) logger.log("warn", "Failed to save the new cluster keys. Free some disk space.");
    logger.log("info", "The cluster keys have changed.", { inUse, keys: all.map(({ number }) => number) });
    onRing();
    return revision;
  }
}

/** Allows time for an election, since the cluster must commit the use of the token. */
const TOKEN_TIMEOUT_MS = 5_000;
const TOKEN_RETRY_MS = 2_000;
const LOG_EVERY = 30;
/** How long a node that already has keys tries its token. At boot, the network may come up later than the agent. */
const KNOWN_MS = 15_000;

interface TokenFetchOptions {
  readonly token: JoinToken;
  /** The brokers through which the cluster may be reachable. */
  readonly brokers: readonly { readonly url: string; readonly login: BrokerLogin | null }[];
  readonly tls: Requester["tls"];
  readonly identity: KeyObject;
  /** The directory in which to store the keys. */
  readonly directory: Directory;
  /** The keys that the node already has from its current cluster, or null. */
  readonly known: ClusterKeys | null;
  /** Returns true if `clusterId` is not the node's current cluster. */
  readonly isOther: (clusterId: string) => boolean;
  readonly clock: Clock;
  readonly logger: Logger;
  readonly signal: AbortSignal;
}

/**
 * Fetches the cluster keys with a join token. A new node retries indefinitely. A node that already has keys tries only briefly and then
 * keeps them, since its token may be a leftover. Rejects with `stopping` when aborted, or with a disk error.
 */
export async function fetchKeysWithToken(options: TokenFetchOptions): Promise<ClusterKeys> {
  const { token, brokers, tls, identity, directory, known, isOther, clock, logger, signal } = options;
  const { cluster, members } = token;
  const nodeId = nodeIdOfKey(publicKeyOf(identity));
  const knownEndMs = clock.nowMs() + KNOWN_MS;
  for (let tries = 0; !signal.aborted; tries++) {
    // Use a new nonce for each attempt, since a late response to an earlier one may contain a retired key.
    const request = new KeyRequest({ cluster, identity, token: token.key });
    const answered = new AbortController();
    const ask = async ({ url, login }: (typeof brokers)[number]) => {
      const requester = { cluster, nodeId, tls, login, clock };
      const grant = await requestUnauthenticated(url, requester, {
        ...{ timeoutMs: TOKEN_TIMEOUT_MS, signal: AbortSignal.any([signal, answered.signal]) },
        ask: (to) => (members.includes(to) ? request.encode(to) : null),
        read: (answer) => request.read(answer, members),
      });
      if (grant !== null) answered.abort();
      return grant;
    };
    const grant = (await Promise.all(brokers.map(ask))).find((each) => each !== null);
    if (grant !== undefined) {
      if (known !== null && !isOther(grant.place.clusterId)) return known;
      const keys = await ClusterKeys.begin(directory, identity, grant, members, known);
      logger.log("info", "Received the cluster key. The join token is no longer needed.");
      return keys;
    }
    if (known !== null && clock.nowMs() >= knownEndMs) {
      logger.log(
        "warn",
        "No node accepted the join token, so it is ignored. To join, check that the cluster is reachable and restart with a new token (trivet token create).",
        { cluster },
      );
      return known;
    }
    if (known === null && tries % LOG_EVERY === 0)
      logger.log(
        "warn",
        "No node has accepted the join token yet. If it is used up or expired, create a new one (trivet token create).",
        { brokers: brokers.map(({ url }) => url) },
      );
    await pause(clock, TOKEN_RETRY_MS, signal).catch(() => undefined);
  }
  throw new TrivetError("stopping", "This node was stopped before it received the cluster key.");
}
