import type { Bus } from "../../bus/bus.ts";
import type { Scope } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import type { Logger } from "../../platform/logger.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import type { ObjectsService } from "../../replica/objects-service.ts";
import type { ClusterKeys } from "./cluster-keys.ts";
import type { JoinToken } from "./join-token.ts";
import type { RecordPlace } from "./kept-keys.ts";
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
  readonly bus: Pick<Bus, "unopened" | "requestUnauthenticated">;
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
    return this.#options.bus.unopened().some((nodeId) => trusted.includes(nodeId));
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

function isNewer(one: RecordPlace, other: RecordPlace | null): boolean {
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
