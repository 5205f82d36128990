import type { Bus } from "../../bus/bus.ts";
import type { Scope, Timeout } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import { FORMAT } from "../../platform/format.ts";
import type { Logger } from "../../platform/logger.ts";
import { Deadline } from "../../replica/deadline.ts";
import type { Replica, ReplicaOptions } from "../../replica/member/replica.ts";
import { nodeIdOf } from "../../replica/member-id.ts";
import { allMembers } from "../member-sets.ts";
import { formatOf } from "../view/presence.ts";

const TICKS_PER_DELAY = 60;
const TICK_MS_MIN = 1_000;
const TIMEOUT_MS = 10_000;

interface ClusterFormatOptions extends Pick<ReplicaOptions, "store" | "clusterId" | "memberId"> {
  readonly replica: Pick<Replica, "raft" | "leadership" | "proposer">;
  readonly bus: Pick<Bus, "peers">;
  /** How long all nodes must announce `FORMAT` first. The delay lets the last box of a rollout be downgraded, too. */
  readonly upgradeDelayMs: number;
  readonly scope: Scope;
  readonly clock: Clock;
  readonly logger: Logger;
}

/** Raises the cluster's format to `FORMAT` once all nodes know it, as etcd raises its cluster version. */
export class ClusterFormat {
  readonly #options: ClusterFormatOptions;
  /** Stays unset once the cluster has reached `FORMAT`. */
  readonly #nextTick: Timeout;
  /** Null while a node is unreachable or announces a lower format. */
  #agreedSinceMs: number | null = null;

  constructor(options: ClusterFormatOptions) {
    this.#options = options;
    this.#nextTick = options.scope.timeout();
    this.#tick();
  }

  /** True if the node has announced a format below the cluster's. */
  isTooOld(nodeId: string): boolean {
    const { bus, store } = this.#options;
    const presence = bus.peers().get(nodeId)?.presence;
    return presence ? formatOf(presence) < store.format : false;
  }

  /** An unreachable member blocks the upgrade, because it may be mid-downgrade. Spares must agree too, because they may become members. */
  get #doAllAgree(): boolean {
    const { bus, replica, clusterId, memberId } = this.#options;
    const present = [...bus.peers().values()].filter(
      ({ up, presence }) => up && presence?.clusterId === clusterId,
    );
    const reachable = new Set([nodeIdOf(memberId), ...present.map(({ nodeId }) => nodeId)]);
    return (
      present.every(({ presence }) => formatOf(presence) >= FORMAT) &&
      allMembers(replica.raft.configuration).every((member) => reachable.has(nodeIdOf(member)))
    );
  }

  #tick(): void {
    const { store, replica, upgradeDelayMs, clock } = this.#options;
    if (store.format >= FORMAT) return;
    this.#nextTick.set(Math.max(TICK_MS_MIN, upgradeDelayMs / TICKS_PER_DELAY), () => this.#tick());
    this.#agreedSinceMs = this.#doAllAgree ? (this.#agreedSinceMs ?? clock.nowMs()) : null;
    const isDue = this.#agreedSinceMs !== null && clock.nowMs() - this.#agreedSinceMs >= upgradeDelayMs;
    if (isDue && replica.leadership.isLeader) void this.#upgrade();
  }

  async #upgrade(): Promise<void> {
    const { replica, clock, logger } = this.#options;
    try {
      await replica.proposer.propose({ kind: "upgrade", format: FORMAT }, new Deadline(clock, TIMEOUT_MS));
      const message =
        "All nodes run this release. Upgraded the data format, so downgrading is no longer possible.";
      logger.log("info", message, { format: FORMAT });
    } catch (reason) {
      logger.log("debug", "Failed to upgrade the data format. Will retry.", { reason });
    }
  }
}
