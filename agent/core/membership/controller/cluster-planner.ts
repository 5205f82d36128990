import type { Context } from "../../../platform/async/context.ts";
import type { Logger } from "../../../platform/logger.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import type { Bus } from "../../bus/bus.ts";
import { plan } from "../../placement/plan/plan.ts";
import type { PlacementPolicy, PlannerMemory, PlanStep } from "../../placement/plan/plan-types.ts";
import { PresenceHistory } from "../../placement/plan/roster.ts";
import { describeObstacle, parseScoreNote, type ScoreNote } from "../../placement/score-note.ts";
import type { Replica } from "../../replica/member/replica.ts";
import { nodeIdOf } from "../../replica/member-id.ts";
import { allMembers, findIncarnations } from "../member-sets.ts";
import { type ClusterNode, type ClusterNodes, dayOf, nextRecordChange } from "./cluster-nodes.ts";
import { isAlive, isForked, type LeaderView, type PlannerViewInput, plannedNodes } from "./planner-view.ts";

export interface ClusterPlannerOptions extends Context {
  readonly replica: Pick<Replica, "raft" | "status" | "leadership" | "members" | "hasIntactReplica">;
  /** Returns the status reports that the other members sent to this leader; see `MemberReports`. */
  readonly reports: () => LeaderView["reports"];
  readonly nodes: ClusterNodes;
  /** Returns a counter that increases whenever the replica's objects may have changed. SQL and etcd writes do not affect it. */
  readonly objectsVersion: () => number;
  /** Returns this node's own name, score and uptime. */
  readonly self: () => PlannerViewInput["self"];
  readonly store: { readonly format: number };
  readonly clusterId: string;
  readonly bus: Pick<Bus, "peers">;
  readonly policy: PlacementPolicy;
}

/** A new leader waits this long before it removes long-absent standbys, because boxes may be slow to return after a site-wide outage. */
const SETTLED_MS = 3_600_000;

/** Collects the leader's view of the cluster's nodes, and decides which of them should be voters, standbys and the leader. */
export class ClusterPlanner {
  readonly #options: ClusterPlannerOptions;
  /** For each lost node, the time at which this leader first found it to be down or forked (see `isForked`). */
  #lostSinceMs = new Map<string, number>();
  /** Tracks which nodes are online. Followers do this too, because any node may become the leader. */
  readonly #history = new PresenceHistory();
  #memory: PlannerMemory | null = null;
  #decision: readonly string[] = [];
  /** The time at which this node began planning as the leader. Null while it is not the leader. */
  #leadsSinceMs: number | null = null;
  #listed: { readonly version: number; readonly nodes: readonly ClusterNode[] } | null = null;

  constructor(options: ClusterPlannerOptions) {
    this.#options = options;
  }

  /** Explains the current placement and any pending change. Empty unless this node is the leader. */
  get decision(): readonly string[] {
    return this.#decision;
  }

  get hasLostNodes(): boolean {
    return this.#lostSinceMs.size > 0;
  }

  /** The number of nodes in the cluster, according to the last list that this node read. */
  get size(): number {
    const holders = allMembers(this.#options.replica.raft.configuration).length;
    return Math.max(this.#listed?.nodes.length ?? 0, holders);
  }

  /** Records which nodes are online. Call this on each tick, whether or not this node is the leader. */
  trackPresence(): void {
    const { bus, clusterId, clock } = this.#options;
    const peers = bus.peers();
    this.#history.forget((nodeId) => peers.has(nodeId));
    for (const { nodeId, up, presence } of peers.values())
      this.#history.note(nodeId, up && presence?.clusterId === clusterId, clock.nowMs());
  }

  /** Drops the planning state, which would be stale by the time this node leads again. Call this whenever this node is not the leader. */
  forget(): void {
    this.#lostSinceMs.clear();
    this.#leadsSinceMs = null;
    this.#memory = null;
    this.#decision = [];
  }

  /** Resolves with the next step, or null if there is nothing to do. Rejects like `ObjectsService`. */
  async next(): Promise<PlanStep | null> {
    // The node list is stale until this leader has applied all entries that were committed before its term.
    if (!this.#options.replica.hasIntactReplica) return null;
    const nodes = await this.#list();
    // Skip planning if a record was written, because `nodes` is then stale. If the write fails, such as on a full disk, plan anyway.
    const onError = logFailure(this.#options.logger, "Failed to write a node record.");
    return (await this.#updateRecords(nodes).catch(onError)) ? null : this.#plan(nodes);
  }

  /** Resolves with the IDs of the cluster's nodes. Rejects like `ObjectsService`. */
  async members(): Promise<readonly string[]> {
    const nodes = await this.#list();
    const holders = allMembers(this.#options.replica.raft.configuration).map(nodeIdOf);
    return nodes.length > 0 ? nodes.map(({ nodeId }) => nodeId) : holders;
  }

  /** Records that the node belongs to the cluster. Idempotent. Rejects like `ObjectsService`. */
  async admit(nodeId: string): Promise<void> {
    const { nodes, clock, logger } = this.#options;
    const all = await this.#list();
    // Founders belong to the cluster without a record only while no node has one. So record them before adding this node.
    if (all.length === 0) await this.#updateRecords(all);
    const known = await nodes.get(nodeId);
    if (known?.isLeaving === true) await nodes.change(known, { isLeaving: false });
    if (known !== null) return;
    const { name } = this.#announced(nodeId);
    await nodes.add([{ nodeId, name, seenDay: dayOf(clock.wallMs()) }]);
    logger.log("audit", "Audit: node joined.", { id: nodeId.slice(0, 8), name });
  }

  /**
   * Marks the node as leaving. Resolves with true once the cluster no longer relies on the node, and with false during the handover.
   * Rejects with `last-node` if no other node can take over its data or its vote, and can also reject like `ObjectsService`.
   */
  async release(nodeId: string): Promise<boolean> {
    const { nodes, clusterId, bus, replica, logger } = this.#options;
    const known = await nodes.get(nodeId);
    const status = replica.status();
    const isReleased = findIncarnations(status, nodeId).length === 0;
    if (known === null) return isReleased;
    const seen = { replica: status, clusterId, peers: bus.peers() };
    const others = (await this.#list()).filter(
      (node) => node.nodeId !== nodeId && !node.isLeaving && isAlive(node.nodeId, seen),
    );
    const isVoter = status.voters.some((member) => nodeIdOf(member) === nodeId);
    const barred = others.flatMap(({ nodeId, name }) => {
      const [obstacle] = this.#announced(nodeId).note.ineligible;
      return isVoter && obstacle !== undefined
        ? `${name || nodeId.slice(0, 8)} ${describeObstacle(obstacle)}`
        : [];
    });
    if (barred.length === others.length) {
      // If the node is already leaving, cancel its departure, because the other nodes have since gone down or become ineligible.
      if (known.isLeaving) await nodes.change(known, { isLeaving: false });
      throw others.length === 0 ? lastNode() : lastVoter(barred);
    }
    if (known.isLeaving) return isReleased;
    await nodes.change(known, { isLeaving: true });
    logger.log("info", "A node is leaving the cluster.", { node: nodeId, name: known.name });
    return false;
  }

  /** Lists the cluster's nodes. The result is cached until an object changes, so that the leader does not run a query on each tick. */
  async #list(): Promise<readonly ClusterNode[]> {
    const version = this.#options.objectsVersion();
    if (this.#listed?.version !== version)
      this.#listed = { version, nodes: await this.#options.nodes.list() };
    return this.#listed.nodes;
  }

  /** Makes the next due change to the node records. Resolves with true if there was one. */
  async #updateRecords(nodes: readonly ClusterNode[]): Promise<boolean> {
    const { replica, clusterId, bus, clock, logger, nodes: records } = this.#options;
    const status = replica.status();
    const seen = { replica: status, clusterId, peers: bus.peers() };
    this.#leadsSinceMs ??= clock.nowMs();
    const change = nextRecordChange({
      nodes,
      voters: new Set([...status.voters, ...status.outgoing].map(nodeIdOf)),
      isSettled: clock.nowMs() - this.#leadsSinceMs >= SETTLED_MS,
      holders: new Set(allMembers(status).map(nodeIdOf)),
      isHere: (nodeId) => isAlive(nodeId, seen),
      isPresent: (nodeId) => nodeId === nodeIdOf(status.memberId) || bus.peers().get(nodeId)?.up === true,
      nameOf: (nodeId) => this.#announced(nodeId).name,
      wallMs: clock.wallMs(),
    });
    if (change?.kind === "add") await records.add(change.nodes);
    if (change?.kind === "change") await records.change(change.node, change.change);
    if (change?.kind === "remove" || change?.kind === "expel") {
      const { kind, node, why } = change;
      logger.log("info", "Removed a node from the cluster.", { node: node.nodeId, name: node.name, why });
      await records[kind](node);
    }
    return change !== null;
  }

  #announced(nodeId: string): { readonly name: string; readonly note: ScoreNote } {
    const { bus, replica, self } = this.#options;
    if (nodeId === nodeIdOf(replica.raft.id)) return self();
    const presence = bus.peers().get(nodeId)?.presence;
    return { name: presence?.name ?? "", note: parseScoreNote(presence?.extra?.["placement"]) };
  }

  #plan(nodes: readonly ClusterNode[]): PlanStep | null {
    const { replica, reports, self, clusterId, bus, policy, clock } = this.#options;
    const status = replica.status();
    const nowMs = clock.nowMs();
    const seen = { nodes, clusterId, replica: status, reports: reports(), peers: bus.peers(), nowMs };
    const lost = nodes.filter(({ nodeId }) => !isAlive(nodeId, seen) || isForked(nodeId, status));
    // If a node was already down at the election, start its grace period only now, because it may not have found the new leader yet.
    this.#lostSinceMs = new Map(lost.map(({ nodeId }) => [nodeId, this.#lostSinceMs.get(nodeId) ?? nowMs]));
    const { step, memory, decision } = plan({
      nowMs,
      nodes: plannedNodes({
        ...seen,
        isRetired: (memberId) => replica.members.isRetired(memberId),
        isAvoided: (memberId) => replica.leadership.isAvoided(memberId),
        self: self(),
        format: this.#options.store.format,
        history: this.#history,
        lostSinceMs: this.#lostSinceMs,
      }),
      configuration: { ...status, isChanging: status.outgoing.length > 0 },
      leader: status.memberId,
      seesQuorum: replica.leadership.isLeader,
      policy,
      memory: this.#memory,
    });
    this.#memory = memory;
    this.#decision = decision;
    if (step?.kind === "change-members") {
      // mark: membership: the planner changes the members
    } else if (step?.kind === "transfer-leadership") {
      // mark: membership: the planner moves leadership
    }
    return step;
  }
}

/** Returns an error handler for a step that the next tick retries. The handler logs a `TrivetError` and rethrows other errors (bugs). */
export function logFailure(logger: Logger, message: string): (error: unknown) => void {
  return (error) => {
    if (!isTrivetError(error)) throw error;
    logger.log("debug", message, { reason: error.message });
  };
}

function lastNode(): TrivetError {
  return new TrivetError(
    "last-node",
    "No other node is online to take over the data, so it would be lost. Start another node first, or stop this agent and keep its data directory.",
  );
}

/** Builds the error for a voter that cannot leave because no other node may vote. `barred` has one reason per other online node. */
function lastVoter(barred: readonly string[]): TrivetError {
  const [first = "", ...more] = barred;
  const others = more.length === 0 ? first : `${first}, and ${more.length} more cannot vote either`;
  return new TrivetError(
    "last-node",
    `No online node can replace this one as a voter: ${others}. Fix that, or start another node first.`,
  );
}
