import type { Scope } from "../../platform/async/scope.ts";
import type { Waiters } from "../../platform/async/waiters.ts";
import { type Clock, pauseAtMost } from "../../platform/clock.ts";
import type { Logger } from "../../platform/logger.ts";
import type { Random } from "../../platform/random.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import type { PeerStatus } from "../../raft/peers.ts";
import { hasQuorum, votersOf } from "../../raft/quorum.ts";
import type { MemberId } from "../../raft/types.ts";
import type { Consensus } from "../consensus/consensus.ts";
import { Deadline } from "../deadline.ts";
import { nodeIdOf } from "../member-id.ts";
import type { ReplicaState } from "../snapshot/replica-state.ts";
import { noLeader, writeTimeout } from "../sql-errors.ts";

/** After leadership was handed over: longer than a message takes, and than the others take to hear of it. */
const LINGER_MS = 300;

/**
 * Voters that lost the leader campaign one after the other, each after this part of an election timeout: so the next one hears of a vote first,
 * also where that takes long, and does not split it.
 */
const LEADER_LOST_RANK = 1 / 20;
const LEADER_LOST_JITTER_MS = 10;

interface LeadershipOptions {
  readonly consensus: {
    readonly raft: Pick<
      Consensus["raft"],
      "id" | "role" | "term" | "leader" | "isTransferring" | "configuration" | "peers" | "timing"
    >;
    transferLeadership(to: MemberId | null): boolean;
    leaderLost(leader: MemberId, delayMs: number): void;
    wake(member: MemberId): void;
  };
  readonly copy: Pick<ReplicaState, "fault">;
  /** True while commands that were proposed here wait for their answer. */
  readonly isAnswering: () => boolean;
  readonly waiters: Waiters;
  /** A hand-over that is under way ends when it closes. */
  readonly scope: Scope;
  readonly clock: Clock;
  readonly random: Random;
  readonly logger: Logger;
}

/** A member in one term of its leadership: what was asked of it then is not to be done by it in another. */
export interface Leader {
  readonly member: MemberId;
  readonly term: number;
}

/** Who leads the cluster, as far as this member knows; and how it gives leadership away. */
export class Leadership {
  readonly #options: LeadershipOptions;
  readonly #listeners = new Set<(leader: MemberId) => void>();
  #isUnfit: (member: MemberId) => boolean = () => false;
  #reported: Pick<Consensus["raft"], "role" | "term" | "leader"> | null = null;

  constructor(options: LeadershipOptions) {
    this.#options = options;
  }

  /** Null while nobody leads that can serve, or while leadership is being handed over. */
  get leader(): MemberId | null {
    const { consensus, copy } = this.#options;
    const { id, leader, isTransferring } = consensus.raft;
    return isTransferring || (leader === id && copy.fault !== null) ? null : leader;
  }

  /** `leader`, and the term in which it leads. */
  get present(): Leader | null {
    const { leader: member } = this;
    return member === null ? null : { member, term: this.#options.consensus.raft.term };
  }

  get isLeader(): boolean {
    return this.leader === this.#options.consensus.raft.id;
  }

  /** True also while `isLeader` is false for a moment. `onChange` does not tell when such a moment ends. */
  get isElected(): boolean {
    return this.#options.consensus.raft.role === "leader";
  }

  leadsIn(term: number): boolean {
    return this.isLeader && this.#options.consensus.raft.term === term;
  }

  /** True if those members could choose a leader. */
  couldElect(members: (member: MemberId) => boolean): boolean {
    return hasQuorum(this.#options.consensus.raft.configuration, members);
  }

  /** Those of whom `isUnfit` says that they have no copy to serve from, or a wrong clock, get leadership only where nobody else answers. */
  avoid(isUnfit: (member: MemberId) => boolean): void {
    this.#isUnfit = isUnfit;
  }

  /** See `avoid`. */
  isAvoided(member: MemberId): boolean {
    return this.#isUnfit(member);
  }

  /** Resolves once `isMet` holds for the present leader. Rejects with `no-leader` after `timeoutMs`, or `stopping`. */
  wait(isMet: (leader: MemberId | null) => boolean, timeoutMs: number): Promise<void> {
    return this.#options.waiters.until(() => isMet(this.leader), timeoutMs, noLeader);
  }

  /** Calls `listener` when another member leads, or one leads again. Returns what ends that. */
  onChange(listener: (leader: MemberId) => void): () => void {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }

  /** The connection to a node died. If it leads, this is the fastest sign of its death, though only a sign; see `Raft.leaderLost`. */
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

  /** A node came, went or announced something new. If this member leads, it checks on that node without waiting for the end of a pause. */
  nodeChanged(nodeId: string): void {
    const { consensus } = this.#options;
    for (const { member } of consensus.raft.peers ?? [])
      if (nodeIdOf(member) === nodeId) consensus.wake(member);
  }

  /**
   * Hands leadership over if this member has it, to `to` or the best successor, so that nobody waits for an election timeout. Resolves
   * when another leads, what was proposed here is answered, and what the others had sent here meanwhile has been turned away
   * (`LINGER_MS`). The first two end after `timeoutMs`: then the others must find out by themselves.
   */
  async handOver(timeoutMs: number, to: MemberId | null = null): Promise<void> {
    const { consensus, waiters, isAnswering, clock, logger } = this.#options;
    const [best] = this.#successors().toSorted((a, b) => b.match - a.match);
    if (!consensus.transferLeadership(to ?? best?.member ?? null)) return;
    const deadline = new Deadline(clock, timeoutMs);
    try {
      await this.wait((leader) => leader !== null && !this.isLeader, deadline.remainingMs);
      // What was proposed here is answered here, by what the new leader commits.
      await waiters.until(() => !isAnswering(), deadline.remainingMs, writeTimeout);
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
    await this.#linger();
  }

  /** Begins to hand over to `to`, which is known to be fit to lead. Nothing happens if this member does not lead. */
  yieldTo(to: MemberId): void {
    this.#options.consensus.transferLeadership(to);
  }

  /** To be called when the role has changed (see `StepChanges`), and after each step while the copy is out of use. */
  progressed(): void {
    this.#report();
    const { consensus, copy } = this.#options;
    const { role, isTransferring } = consensus.raft;
    // Without a copy of the data, a leader can serve nobody.
    if (copy.fault === null || role !== "leader" || isTransferring) return;
    const successor = this.#drawSuccessor();
    // With nobody to hand over to, there is nothing to ask for: this is called again after whatever is asked.
    if (successor === null) return;
    // mark: replica: a leader without a copy of the data hands over
    consensus.transferLeadership(successor);
  }

  /**
   * Requests may be on their way from nodes that have not heard of the new leader. Gone, this node would leave them in doubt; here, it
   * tells them that nothing was done.
   */
  #linger(): Promise<void> {
    const { scope, clock } = this.#options;
    return pauseAtMost(clock, LINGER_MS, scope.signal);
  }

  /**
   * Null if there is none. By chance, because early in its term nobody has told this member who has a copy: two without one that each
   * chose the best suited voter could choose one another for ever (simulator seed 2502).
   */
  #drawSuccessor(): MemberId | null {
    const successors = this.#successors();
    return successors[Math.floor(this.#options.random.float() * successors.length)]?.member ?? null;
  }

  /** The voters that answer, without those that are known to be unfit unless all are: what they told may be old. */
  #successors(): readonly PeerStatus[] {
    const { peers, configuration } = this.#options.consensus.raft;
    const answering = (peers ?? []).filter(
      ({ member, isActive }) => isActive && configuration.voters.includes(member),
    );
    const fit = answering.filter(({ member }) => !this.#isUnfit(member));
    return fit.length > 0 ? fit : answering;
  }

  #report(): void {
    const { consensus, logger } = this.#options;
    const { role, term, leader } = consensus.raft;
    const last = this.#reported;
    if (role === last?.role && term === last.term && leader === last.leader) return;
    this.#reported = { role, term, leader };
    logger.log("info", "Raft state changed.", { role, term, leader });
    if (leader !== null) for (const listener of this.#listeners) listener(leader);
  }
}
