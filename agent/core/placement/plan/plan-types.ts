/**
 * The planner's input and output, as plain data. Times are on the leader's monotonic clock.
 *
 *     voter    votes and has all data                            a Raft voter
 *     standby  has all data and can replace a voter immediately  a Raft learner
 *     spare    has no data                                       not a Raft member
 */

/** A node that belongs to the cluster, online or not. */
export interface PlannedNode {
  readonly nodeId: string;
  readonly name: string;
  /** The node's current member id. Null if it has no id that may join the configuration. For example, a removed id is never reused. */
  readonly memberId: string | null;
  /** An earlier member id of this node that is still in the configuration. That member's data is lost. */
  readonly formerMemberId: string | null;
  /** How long the node has been unreachable or forked (see `isForked`). 0 if it is neither. */
  readonly lostMs: number;
  /** The node has committed entries that the leader lacks. It may hold the only copy, so it keeps its data until an operator decides. */
  readonly isForked: boolean;
  /** The time since the node started or last reconnected. All nodes track this for their peers, so even a new leader knows it. */
  readonly presentMs: number;
  /** How often the node restarted or reconnected in the last hour, as counted by `PresenceHistory`. */
  readonly absences: number;
  /** The node has all committed entries, or lags only briefly. */
  readonly isCaughtUp: boolean;
  /** 0 to 100, or null until the node has been measured. */
  readonly score: number | null;
  /** False if the node would give up leadership immediately, because it is slow or its replica is incomplete. */
  readonly mayLead: boolean;
  /** The reason why the node should not vote, as text for the operator. Null if it may vote. */
  readonly ineligible: string | null;
  /** The operator has set `voter: never`. Unlike any other reason in `ineligible`, this takes a vote away even without a replacement. */
  readonly neverVotes: boolean;
  /** The operator is removing the node from the cluster, so it must lose its role immediately. */
  readonly isLeaving: boolean;
  /** The failure domain, such as "rack-2". A node without one is its own domain. */
  readonly domain: string | null;
}

/** The member ids of the newest Raft configuration. During joint consensus, these are the ids of the new configuration. */
interface PlannedConfiguration {
  readonly voters: readonly string[];
  readonly learners: readonly string[];
  /** The configuration is joint or not yet committed. */
  readonly isChanging: boolean;
}

export interface PlacementPolicy {
  /** The maximum number of voters. `auto` means 5. */
  readonly voters: "auto" | 1 | 3 | 5 | 7;
  /** A voter that is unreachable for this long is replaced by a standby. */
  readonly graceMs: number;
  /** If there is no standby, an unreachable voter loses its vote after this long, provided that three voters remain. */
  readonly shrinkMs: number;
  /** A node replaces another only if it outscores the other node by more than this percentage. */
  readonly swapMarginPercent: number;
  /** How long a node must outscore another by `swapMarginPercent` before it takes over that role. Also the minimum time between swaps. */
  readonly swapAfterMs: number;
}

export const DEFAULT_PLACEMENT_POLICY: PlacementPolicy = {
  voters: "auto",
  graceMs: 5_000,
  shrinkMs: 60_000,
  swapMarginPercent: 20,
  swapAfterMs: 300_000,
};

export interface PlannerInput {
  readonly nowMs: number;
  readonly nodes: readonly PlannedNode[];
  readonly configuration: PlannedConfiguration;
  /** The member id of the leader, which runs the planner. */
  readonly leader: string;
  /** The leader can reach a majority of the voters. */
  readonly seesQuorum: boolean;
  readonly policy: PlacementPolicy;
  /** The state from the previous plan, or null for a new leader. Losing this state only delays optional changes. */
  readonly memory: PlannerMemory | null;
}

export interface PlannerMemory {
  /** The time of the last optional improvement, or the start of this leadership. */
  readonly calmSinceMs: number;
  /** For each condition that must hold for some time, such as "there are more replicas than needed", the time when it became true. */
  readonly heldSinceMs: Readonly<Record<string, number>>;
  /** The nodes that were offline within the last hour, by node id. */
  readonly absences: Readonly<Record<string, AbsenceRecord>>;
}

export interface AbsenceRecord {
  readonly isAway: boolean;
  /** The times at which the node came back online, oldest first. */
  readonly returnsMs: readonly number[];
}

export type PlanStep =
  | {
      readonly kind: "change-members";
      /** `voters` and `learners` are the complete new lists of member ids. They are applied in one joint change. */
      readonly voters: readonly string[];
      readonly learners: readonly string[];
      readonly why: string;
    }
  | { readonly kind: "transfer-leadership"; readonly to: string; readonly why: string };

export interface Plan {
  /** Null if nothing needs to be done yet. */
  readonly step: PlanStep | null;
  /** Pass this to the next call. */
  readonly memory: PlannerMemory;
  /** Text for the operator that explains the step, or why there is none. Never empty. */
  readonly decision: readonly string[];
}
