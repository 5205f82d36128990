import type { Context } from "../../../platform/async/context.ts";
import { FORMAT } from "../../../platform/encoding/format.ts";
import type { Bus } from "../../bus/bus.ts";
import { Deadline } from "../../replica/deadline.ts";
import type { Replica, ReplicaOptions } from "../../replica/member/replica.ts";
import { nodeIdOf } from "../../replica/member-id.ts";
import { allMembers } from "../member-sets.ts";
import { announcedFormat, peersIn } from "../presence.ts";

const TICKS_PER_DELAY = 60;
const TICK_MS_MIN = 1_000;
const TICK_MS_MAX = 60_000;
const TIMEOUT_MS = 10_000;

interface ClusterFormatOptions extends Pick<ReplicaOptions, "store" | "clusterId" | "memberId">, Context {
  readonly replica: Pick<Replica, "raft" | "leadership" | "proposer">;
  readonly bus: Pick<Bus, "peers">;
  /** How long all nodes must announce `FORMAT` before the format is raised. Until then, even the last updated box can be downgraded. */
  readonly upgradeDelayMs: () => number;
}

/** Raises the cluster's format to `FORMAT` once all nodes support it, in the same way as etcd raises its cluster version. */
export function upgradeFormatWhenAgreed(options: ClusterFormatOptions): void {
  const { store, replica, upgradeDelayMs, scope, clock } = options;
  const nextTick = scope.timeout();
  const tick = (agreedSinceMs: number | null): void => {
    if (store.format >= FORMAT) return;
    const sinceMs = doAllAgree(options) ? (agreedSinceMs ?? clock.nowMs()) : null;
    const tickMs = Math.min(Math.max(TICK_MS_MIN, upgradeDelayMs() / TICKS_PER_DELAY), TICK_MS_MAX);
    nextTick.set(tickMs, () => tick(sinceMs));
    const isDue = sinceMs !== null && clock.nowMs() - sinceMs >= upgradeDelayMs();
    if (isDue && replica.leadership.isLeader) void upgrade(options);
  };
  tick(null);
}

/**
 * True if all reachable nodes announce `FORMAT`, including spares, because they may become members. An unreachable member makes the result
 * false, because it may be in the middle of a downgrade.
 */
function doAllAgree({ bus, replica, clusterId, memberId }: ClusterFormatOptions): boolean {
  const present = peersIn(bus.peers(), clusterId);
  const reachable = new Set([nodeIdOf(memberId), ...present.map(({ nodeId }) => nodeId)]);
  return (
    present.every(({ presence }) => announcedFormat(presence) >= FORMAT) &&
    allMembers(replica.raft.configuration).every((member) => reachable.has(nodeIdOf(member)))
  );
}

async function upgrade({ replica, clock, logger }: ClusterFormatOptions): Promise<void> {
  try {
    await replica.proposer.propose({ kind: "upgrade", format: FORMAT }, new Deadline(clock, TIMEOUT_MS));
    const message =
      "All nodes run this release. Upgraded the data format, so downgrading is no longer possible.";
    logger.log("info", message, { format: FORMAT });
  } catch (reason) {
    logger.log("debug", "Failed to upgrade the data format. Will retry.", { reason });
  }
}
