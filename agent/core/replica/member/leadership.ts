import type { Context } from "../../../platform/async/context.ts";
import type { Waiters } from "../../../platform/async/waiters.ts";
import { pauseAtMost } from "../../../platform/clock.ts";
import { isTrivetError } from "../../../platform/trivet-error.ts";
import { type PeerStatus, successorsAmong } from "../../raft/peers.ts";
import { hasQuorum, votersOf } from "../../raft/quorum.ts";
import type { MemberId } from "../../raft/types.ts";
import type { Consensus } from "../consensus/consensus.ts";
import { Deadline } from "../deadline.ts";
import { nodeIdOf } from "../member-id.ts";
import type { ReplicaState } from "../snapshot/replica-state.ts";
import { noLeader, writeTimeout } from "../sql-errors.ts";

/** How long a former leader stays up after a transfer, so that other nodes can learn of the new leader and pending requests can arrive. */
const LINGER_MS = 300;

/**
 * After losing the leader, voters campaign one after another, this fraction of an election timeout apart. Even on a slow network, each
 * voter then receives the previous voter's request before its own turn, which avoids a split vote.
 */
const LEADER_LOST_RANK = 1 / 20;
const LEADER_LOST_JITTER_MS = 10;

interface LeadershipOptions extends Context {
  readonly consensus: Pick<Consensus, "raft" | "transferLeadership" | "resign" | "leaderLost" | "wake">;
  readonly state: Pick<ReplicaState, "fault">;
  /** Returns true while local proposals are waiting for their results. */
  readonly hasPendingProposals: () => boolean;
  readonly waiters: Waiters;
}

/** A leader and its term. A request addressed to this leader must not be executed in any other term. */
export interface Leader {
  readonly member: MemberId;
  readonly term: number;
}

/** Tracks the current leader as this member sees it, and transfers leadership to other members. Closing the scope ends a transfer. */
export class Leadership {
  readonly #options: LeadershipOptions;
  readonly #listeners = new Set<(leader: MemberId) => void>();
  #isUnfit: (member: MemberId) => boolean = () => false;

  constructor(options: LeadershipOptions) {
    this.#options = options;
  }

  /** Null while there is no leader that can serve requests, or during a leadership transfer. */
  get leader(): MemberId | null {
    const { consensus, state } = this.#options;
    const { id, leader, isTransferring } = consensus.raft;
    return isTransferring || (leader === id && state.fault !== null) ? null : leader;
  }

  get current(): Leader | null {
    const { leader: member } = this;
    return member === null ? null : { member, term: this.#options.consensus.raft.term };
  }

  get isLeader(): boolean {
    return this.leader === this.#options.consensus.raft.id;
  }

  /**
   * True if Raft's role is leader. Unlike `isLeader`, it stays true during a leadership transfer or a fault of the replica.
   * The end of a transfer or fault may not fire `onChange`, so a listener that read `isLeader` could miss that this member leads again.
   */
  get isElected(): boolean {
    return this.#options.consensus.raft.role === "leader";
  }

  leadsIn(term: number): boolean {
    return this.isLeader && this.#options.consensus.raft.term === term;
  }

  /** Returns true if the selected members form a quorum. */
  couldElect(members: (member: MemberId) => boolean): boolean {
    return hasQuorum(this.#options.consensus.raft.configuration, members);
  }

  /** Sets the test for unfit members, such as those with no replica or a full disk. They become successors only as a last resort. */
  avoid(isUnfit: (member: MemberId) => boolean): void {
    this.#isUnfit = isUnfit;
  }

  /** True if the member is slow, or unfit to lead according to the test that was passed to `avoid`. */
  isAvoided(member: MemberId): boolean {
    const { peers } = this.#options.consensus.raft;
    return this.#isUnfit(member) || peers?.some((peer) => peer.member === member && peer.slowness) === true;
  }

  /** Resolves once `isMet` returns true for the current leader. Rejects with `no-leader` after `timeoutMs`, or with `stopping`. */
  wait(isMet: (leader: MemberId | null) => boolean, timeoutMs: number): Promise<void> {
    return this.#options.waiters.until(() => isMet(this.leader), timeoutMs, noLeader);
  }

  /** Calls `listener` whenever a leader is elected or re-elected. Returns a function that unsubscribes. */
  onChange(listener: (leader: MemberId) => void): () => void {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }

  /** Handles a lost connection to a node. If that node is the leader, it may have failed, so campaign early. See `Raft.leaderLost`. */
  nodeLost(nodeId: string): void {
    const { consensus, random } = this.#options;
    const { leader, configuration, id, timing } = consensus.raft;
    if (leader === null || nodeIdOf(leader) !== nodeId) return;
    const rank = [...votersOf(configuration)]
      .filter((voter) => voter !== leader)
      .sort()
      .indexOf(id);
    const delayMs =
      Math.max(0, rank) * LEADER_LOST_RANK * timing.electionMs + random.float() * LEADER_LOST_JITTER_MS;
    consensus.leaderLost(leader, delayMs);
  }

  /** Handles a change in a node's presence. The leader contacts that node immediately, even if heartbeats to it are paused. */
  nodeChanged(nodeId: string): void {
    const { consensus } = this.#options;
    for (const { member } of consensus.raft.peers ?? [])
      if (nodeIdOf(member) === nodeId) consensus.wake(member);
  }

  /**
   * If this member is the leader, transfers leadership to `to` or to the best successor, which avoids an election timeout. Waits up to
   * `timeoutMs` for a new leader and for the results of local proposals. Then waits `LINGER_MS` to reject requests that are still in
   * transit. If the transfer times out, the other members must detect the leader's absence themselves.
   */
  async handOver(timeoutMs: number, to: MemberId | null = null): Promise<void> {
    const { consensus, waiters, hasPendingProposals, scope, clock, logger } = this.#options;
    const [best] = this.#successors();
    if (!consensus.transferLeadership(to ?? best?.member ?? null)) return;
    const deadline = new Deadline(clock, timeoutMs);
    try {
      await this.wait((leader) => leader !== null && !this.isLeader, deadline.remainingMs);
      // Local proposals get their results when the new leader commits or replaces them.
      await waiters.until(() => !hasPendingProposals(), deadline.remainingMs, writeTimeout);
      logger.log("info", "Leadership transferred.");
    } catch (error) {
      // No node took over, the proposals were not answered in time, or this member is stopping.
      if (!isTrivetError(error, "no-leader", "timeout", "stopping")) throw error;
      if (this.#successors().length > 0) {
        logger.log("warn", "Leadership transfer timed out.", { reason: error.message });
      } else {
        logger.log("info", "Leadership was not transferred: no other voter is reachable.");
      }
    }
    // Stay up briefly, so that nodes that still send to this member get a definite rejection instead of an unknown outcome.
    await pauseAtMost(clock, LINGER_MS, scope.signal);
  }

  /** Starts a leadership transfer to `to`, which the caller knows to be fit. Does nothing if this member is not the leader. */
  yieldTo(to: MemberId): void {
    this.#options.consensus.transferLeadership(to);
  }

  /** Call this when this member's role, its term or its leader has changed. */
  roleChanged(): void {
    const { role, term, leader } = this.#options.consensus.raft;
    this.#options.logger.log("info", "Raft state changed.", { role, term, leader });
    if (leader !== null) for (const listener of this.#listeners) listener(leader);
  }

  /** Starts a leadership transfer if this member leads without a usable replica, because it then cannot serve requests. */
  yieldIfFaulty(): void {
    const { consensus, state } = this.#options;
    const { role, isTransferring } = consensus.raft;
    if (state.fault === null || role !== "leader" || isTransferring) return;
    const successor = this.#drawSuccessor();
    // Do not request a transfer without a successor. Each request runs another Raft step, which would call this method again, endlessly.
    if (successor === null) return;
    // mark: replica: a leader without a usable replica hands over
    consensus.transferLeadership(successor);
  }

  /** Gives up leadership if the other voters would be much faster without this member, and one of them is fit to lead. */
  resignIfSlow(): void {
    const { consensus, logger } = this.#options;
    if (!consensus.raft.isSlowLeader || consensus.raft.isTransferring) return;
    const [best] = this.#successors();
    // An unfit successor would only hand leadership back.
    if (best === undefined || this.isAvoided(best.member)) return;
    // mark: replica: a slow leader resigns
    logger.log("warn", "This node is much slower than the other voters, so it gives up leadership.");
    consensus.resign(best.member);
  }

  /**
   * Returns a random successor, or null. Early in a term, the leader does not know which members have a replica. With a fixed choice, two
   * members without a replica could pass leadership back and forth forever (simulator seed 2502).
   */
  #drawSuccessor(): MemberId | null {
    const successors = this.#successors();
    return successors[Math.floor(this.#options.random.float() * successors.length)]?.member ?? null;
  }

  /** Returns the responsive voters that are not avoided, the best first. If all are avoided, returns all, since reports can be stale. */
  #successors(): readonly PeerStatus[] {
    const { peers, configuration } = this.#options.consensus.raft;
    const responsive = successorsAmong(peers, configuration.voters).filter(({ isActive }) => isActive);
    const fit = responsive.filter(({ member }) => !this.isAvoided(member));
    return fit.length > 0 ? fit : responsive;
  }
}
