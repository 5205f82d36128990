import type { ScoreReport } from "../../placement/score-note.ts";
import type { KeyStatus } from "../../security/keys/key-keeper.ts";
import type { Unready } from "./unready.ts";

/** What `/status` answers: everything is known locally, so it never waits for the cluster. */
export interface AgentStatus {
  readonly version: string;
  readonly node: {
    readonly id: string;
    readonly name: string;
    readonly memberId: string;
    readonly uptimeMs: number;
    /** Base URL of this agent's API, for its own machine; null if it serves none. */
    readonly api: string | null;
    /** The same for the network, where its host may be a wildcard; null if it serves none there. */
    readonly https: string | null;
    /** URL of the etcd API, whose host may be a wildcard; null if it has no port. */
    readonly etcd: string | null;
    /** URL of the embedded broker; null if off. */
    readonly broker: string | null;
    /** What is wrong with this node and what to do, a sentence each; empty if all is well. */
    readonly troubles: readonly string[];
  };
  readonly cluster: {
    readonly name: string;
    /** Null until the node belongs to one. */
    readonly id: string | null;
    /** A one-line summary, such as "HA: yes, 3 of 3 voters, tolerates 1 more failure". */
    readonly health: string;
    /** What is wrong in the cluster and what to do, one line each. Includes `node.troubles`. */
    readonly problems: readonly string[];
    /** Those with a vote, and how many of them are there: while the voters are being changed, of the set that is worse off. */
    readonly voters: number;
    readonly votersReachable: number;
    /** How many more voters may fail while writes go on; -1 without a quorum. */
    readonly failuresTolerated: number;
    /**
     * On the leader, a sentence each: why the members are as they are, what is about to change, and what that waits for. Empty elsewhere,
     * and where the members stay as they were founded.
     */
    readonly placement: readonly string[];
    /** Null without a cluster key. */
    readonly keys: KeyStatus | null;
  };
  readonly raft: {
    readonly role: RaftRole;
    readonly term: number;
    readonly leader: { readonly nodeId: string; readonly name: string; readonly api: string | null } | null;
    /** First entry of the retained log; `lastIndex + 1` if it is empty. */
    readonly firstIndex: number;
    readonly lastIndex: number;
    /** What the retained log weighs. */
    readonly logBytes: number;
    readonly commitIndex: number;
    readonly appliedIndex: number;
    /** The database has been at the entries behind `appliedIndex` for so long without an end that this node is of no use. */
    readonly isStuck: boolean;
    /** In force: as configured, or slower, as links and disks were measured. */
    readonly heartbeatMs: number;
    readonly electionTimeoutMs: number;
    /** The copy of another node that is on its way here. */
    readonly snapshot: SnapshotStatus | null;
    /**
     * Why this node's copy is not served until a fresh one is there: it is incomplete, differs from the others', or is damaged. `forked`: it
     * holds what was committed and the leader does not have, until a person says which history goes on.
     */
    readonly copyFault: "empty" | "diverged" | "damaged" | "doubtful" | "forked" | null;
    /** What was found damaged in this node's copy, which it serves until another node gives it a whole one; null if nothing was. */
    readonly copyDamage: string | null;
  };
  /** The key space of etcd's clients. */
  readonly etcd: {
    /** Its size, with its history. 0 if it was never written to, or this node has no copy. */
    readonly bytes: number;
    /** The size of the file that holds it, with its free pages. */
    readonly fileBytes: number;
    /** It is over the leader's `etcd-quota`, so requests that add data are refused. */
    readonly isFull: boolean;
  };
  readonly unready: Unready;
  readonly members: readonly MemberStatus[];
  readonly links: readonly LinkStatus[];
}

interface SnapshotStatus {
  /** Node id of its source. */
  readonly from: string;
  /** Log index that it brings. */
  readonly index: number;
  readonly receivedBytes: number;
  readonly totalBytes: number;
}

/** `waiting`: it belongs to no cluster yet. `spare`: it belongs to one, and holds no data. */
export const RAFT_ROLES = [
  "waiting",
  "spare",
  "learner",
  "follower",
  "pre-candidate",
  "candidate",
  "leader",
] as const;
type RaftRole = (typeof RAFT_ROLES)[number];

export interface MemberStatus {
  readonly nodeId: string;
  readonly memberId: string;
  /** Empty while the node has not been heard of. */
  readonly name: string;
  /**
   * While a change of the members is under way, both the voters of before and those of after have to agree: `outgoing` belong to the first
   * only, `incoming` to the second only.
   */
  readonly role: "voter" | "outgoing" | "incoming" | "learner";
  readonly reachable: boolean;
  /** For how long it has not been; null if it is. */
  readonly awayMs: number | null;
  /** Host or address that this node reaches it at; null for itself, and where it has no broker that this node is linked to. */
  readonly host: string | null;
  /** See `AgentStatus.node`. */
  readonly api: string | null;
  readonly https: string | null;
  readonly etcd: string | null;
  /** What this node knows of the member's log, if it leads; null if not, and of itself. */
  readonly replication: ReplicationStatus | null;
}

interface ReplicationStatus {
  /** Everything up to here is durable there. */
  readonly matchIndex: number;
  /** It is looked for where the logs agree; it gets entries; it needs a snapshot; it has committed what the leader lacks, and is not counted. */
  readonly state: "probe" | "replicate" | "snapshot" | "forked";
  /** It has answered within the last election timeout. */
  readonly isActive: boolean;
  /** It has missed a heartbeat or two. */
  readonly isLate?: true;
  /** It has not answered for several election timeouts, so it counts as unreachable. */
  readonly isSilent?: true;
  /** The cluster is idle, and this member gets fewer heartbeats (`idle-heartbeat-ms`). */
  readonly isResting: boolean;
  /** Null until it is measured. */
  readonly rttMs: number | null;
}

/** A connection of this agent to a broker that agents meet on. */
export interface LinkStatus {
  readonly url: string;
  /** Whose embedded broker it is; null for a site broker, or while unknown. */
  readonly nodeId: string | null;
  readonly up: boolean;
  /** Why the link is down, for people. Empty if it is up. */
  readonly reason: string;
  /** Why the link is down, for programs. Null if it is up. `unresponsive` means that the broker did not respond in time. */
  readonly code: "unresponsive" | "disconnected" | null;
}

/** What `/score` answers: how good a home for the data this box is, and why. */
export interface AgentScore extends ScoreReport {
  readonly node: { readonly id: string; readonly name: string };
}
