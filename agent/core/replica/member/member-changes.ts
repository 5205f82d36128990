import type { Waiters } from "../../../platform/async/waiters.ts";
import type { Clock } from "../../../platform/clock.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import { type ConfigurationTarget, isSameSet } from "../../raft/configuration-change.ts";
import type { MemberId } from "../../raft/types.ts";
import type { LogPosition } from "../../store/data/types.ts";
import type { AppliedMembership, Applier } from "../consensus/applier.ts";
import type { Consensus } from "../consensus/consensus.ts";
import { Deadline } from "../deadline.ts";
import { changePending, notLeader, overloaded } from "../sql-errors.ts";
import type { IndexReads } from "./index-reads.ts";
import type { Leadership } from "./leadership.ts";

interface MemberChangesOptions {
  readonly clock: Clock;
  readonly waiters: Waiters;
  readonly consensus: Pick<Consensus, "changeConfiguration"> & {
    readonly raft: Pick<Consensus["raft"], "configurationIndex" | "termAt">;
  };
  readonly applier: Pick<Applier, "membership">;
  readonly leadership: Pick<Leadership, "isLeader">;
  readonly reads: Pick<IndexReads, "confirmLeadership">;
}

/** Resolves within `timeoutMs`, with true if a majority of `voters` has a trusted replica. */
type ReplicaCheck = (voters: readonly MemberId[], timeoutMs: number) => Promise<boolean>;

export class MemberChanges {
  readonly #options: MemberChangesOptions;
  #haveReplicas: ReplicaCheck = async () => true;

  constructor(options: MemberChangesOptions) {
    this.#options = options;
  }

  /** Sets the check that runs before every change to the voters. */
  requireReplicas(haveReplicas: ReplicaCheck): void {
    this.#haveReplicas = haveReplicas;
  }

  /** True if the member has left the cluster. Its ID can never rejoin, because the member may have lost the record of its vote. */
  isRetired(memberId: MemberId): boolean {
    return this.#options.applier.membership?.retired.includes(memberId) === true;
  }

  /**
   * Changes the membership to `target` on the leader, and resolves once the change is applied locally. New voters should first catch up as
   * learners. After `timeout` or `outcome-unknown`, the change may still take effect. These errors mean that nothing changed: `not-leader`,
   * `no-quorum`, `change-pending`, `member-retired`, `no-replica`, `failed`, `overloaded`, `stopping`.
   */
  async change(target: ConfigurationTarget, timeoutMs: number): Promise<void> {
    const { waiters, applier, consensus, reads, clock } = this.#options;
    const deadline = new Deadline(clock, timeoutMs);
    waiters.throwIfFailed();
    this.#assertPossible(target);
    const { configurationIndex } = consensus.raft;
    await this.#assertReplicas(target, deadline);
    // Confirm leadership first, because followers adopt a configuration even before it is committed. A leader that can send but not receive
    // could otherwise switch them to a set of voters that has no reachable majority.
    await deadline.race(reads.confirmLeadership(), noQuorum);
    waiters.throwIfFailed();
    // The caller derived `target` from the earlier configuration. It would now undo the other change, and could remove a new member.
    if (consensus.raft.configurationIndex !== configurationIndex) throw changePending();
    const position = this.#propose(target);
    if (position === null) return;
    await this.#untilSettled(position.index, deadline);
    if (isTarget(applier.membership, target)) return;
    // The membership is not `target`. Either a newer leader replaced the entry, or this change completed and another one followed.
    const term = consensus.raft.termAt(position.index);
    if (term === undefined) throw changeUnknown();
    if (term !== position.term) throw notLeader();
    // mark: replica: a change of members was done, and another one followed
  }

  /** Resolves once the change at `index`, or a change that replaced it, is complete and applied. */
  async #untilSettled(index: number, deadline: Deadline): Promise<void> {
    const { waiters, applier } = this.#options;
    const isSettled = (): boolean => {
      const applied = applier.membership;
      return applied !== null && applied.index >= index && applied.configuration.outgoing.length === 0;
    };
    try {
      await waiters.until(isSettled, deadline.remainingMs, changeTimeout);
    } catch (error) {
      // Other members may still complete a change that this member proposed before it stopped.
      throw isTrivetError(error, "stopping") ? changeUnknown(error) : error;
    }
  }

  #assertPossible(target: ConfigurationTarget): void {
    const { leadership, consensus, applier } = this.#options;
    if (!leadership.isLeader) throw notLeader();
    const applied = applier.membership;
    // Refuse while an earlier change has not been applied, because the list of retired members may be out of date until then.
    if ((applied?.index ?? 0) < consensus.raft.configurationIndex) throw changePending();
    const retired = [...target.voters, ...target.learners].find((id) => applied?.retired.includes(id));
    if (retired !== undefined) {
      // mark: replica: a member that left was refused
      throw new TrivetError(
        "member-retired",
        `Member ${retired} has left the cluster and cannot rejoin. Start the node with an empty data directory to join as a new member.`,
      );
    }
  }

  async #assertReplicas({ voters }: ConfigurationTarget, deadline: Deadline): Promise<void> {
    const applied = this.#options.applier.membership;
    const movesVotes = applied === null || !isSameSet(applied.configuration.voters, voters);
    if (!movesVotes || voters.length === 0) return;
    if (await this.#haveReplicas(voters, deadline.remainingMs)) return;
    // mark: replica: voters without a replica were refused
    throw noReplica();
  }

  /** Returns the position of the change's first entry, or null if there is nothing to change. */
  #propose(target: ConfigurationTarget): LogPosition | null {
    // Check again, because the state may have changed during the waits.
    this.#assertPossible(target);
    const proposed = this.#options.consensus.changeConfiguration(target);
    if (proposed.kind === "proposed") return { index: proposed.index, term: proposed.term };
    switch (proposed.reason) {
      case "unchanged":
        return null;
      case "change-pending":
        throw changePending();
      case "invalid-configuration":
        throw new TrivetError(
          "failed",
          "A cluster needs at least one voter, and no member may be listed twice.",
        );
      case "overloaded":
        throw overloaded();
      case "not-leader":
      case "transferring":
        throw notLeader();
    }
  }
}

function isTarget(applied: AppliedMembership | null, target: ConfigurationTarget): boolean {
  if (applied === null) return false;
  const { voters, learners } = applied.configuration;
  return isSameSet(voters, target.voters) && isSameSet(learners, target.learners);
}

/** The error for too few new voters with a replica. Such a change could leave no node that is able to send a snapshot. */
function noReplica(): TrivetError {
  return new TrivetError(
    "no-replica",
    "Too few of the proposed voters report having a replica. Nothing was changed. Add them as learners, and retry once they have caught up.",
  );
}

function noQuorum(): TrivetError {
  return new TrivetError(
    "no-quorum",
    "No quorum: too few voters are reachable. Nothing was changed. Try again when more are online.",
  );
}

function changeTimeout(): TrivetError {
  return new TrivetError(
    "timeout",
    "The membership change timed out and may still take effect. Check the member list before you retry.",
  );
}

function changeUnknown(cause?: unknown): TrivetError {
  return new TrivetError(
    "outcome-unknown",
    "The membership change may or may not have taken effect. Check the member list before you retry.",
    { cause },
  );
}
