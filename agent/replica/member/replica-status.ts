import type { Timing } from "../../raft/pace.ts";
import type { PeerStatus } from "../../raft/peers.ts";
import type { MemberId } from "../../raft/types.ts";
import type { Store } from "../../store/store.ts";
import type { Applier } from "../consensus/applier.ts";
import type { ApplyLag } from "../consensus/apply-lag.ts";
import type { Consensus } from "../consensus/consensus.ts";
import type { EntryWait } from "../consensus/log-writes.ts";
import type { SnapshotProgress } from "../snapshot/snapshot-download.ts";
import type { SnapshotManager } from "../snapshot/snapshot-manager.ts";
import type { ReplicaFault } from "../snapshot-request.ts";

export interface ReplicaStatus {
  readonly memberId: MemberId;
  readonly role: "learner" | "follower" | "pre-candidate" | "candidate" | "leader";
  readonly term: number;
  readonly leader: MemberId | null;
  /** Of the retained log; `lastIndex + 1` if it is empty. */
  readonly firstIndex: number;
  readonly lastIndex: number;
  /** What the retained entries weigh. */
  readonly logBytes: number;
  readonly commitIndex: number;
  readonly appliedIndex: number;
  /** For how long the store has owed an answer, be it to the entries behind it or to a question; milliseconds, 0 if it owes none. */
  readonly stalledMs: number;
  /** See `Store.hungMs`. */
  readonly hungMs: number;
  /** See `ApplyLag`. */
  readonly lagMs: number;
  /** Entries that this member was sent wait for room in its log; null if none do. */
  readonly entryWait: EntryWait | null;
  readonly voters: readonly MemberId[];
  /** The voters before, while the configuration is joint: then a majority of each set decides. Else empty. */
  readonly outgoing: readonly MemberId[];
  readonly learners: readonly MemberId[];
  /** In force: as configured, or slower, as links and disks were measured. */
  readonly timing: Timing;
  /** What the leader knows of the others; null unless this member leads. */
  readonly peers: readonly PeerStatus[] | null;
  /** The snapshot that is on its way here. */
  readonly snapshot: SnapshotProgress | null;
  /** How much more room the disk must have before another member's copy is fetched, bytes; 0 if none waits for that. */
  readonly copyLackBytes: number;
  /** Why this member's copy is not served; null if it is. */
  readonly copyFault: ReplicaFault | null;
  /** See `Store.toleratedDamage`. */
  readonly copyDamage: string | null;
}

/**
 * Twice what a write may take that was tried out (`DRY_RUN_MS`): longer than any batch of usual writes, or the start of another
 * worker after a statement that had to be ended, takes on a small box. An index over a large table may take longer, on every node.
 */
const STUCK_MS = 10_000;

/** The database does not answer: it hangs, or is busy with a long entry. */
export function isStuck({ stalledMs }: Pick<ReplicaStatus, "stalledMs">): boolean {
  return stalledMs > STUCK_MS;
}

/** The database is stuck, and not merely slow. Only then can a restart help: a long entry would just begin again. */
export function isHung({ hungMs }: Pick<ReplicaStatus, "hungMs">): boolean {
  return hungMs > STUCK_MS;
}

/** Puts together what the parts of a replica know. */
export function replicaStatusOf(parts: {
  readonly consensus: Pick<Consensus, "raft" | "entryWait">;
  readonly applier: Applier;
  readonly lag: ApplyLag;
  readonly snapshots: SnapshotManager;
  readonly store: Pick<Store, "silentMs" | "hungMs" | "toleratedDamage">;
}): ReplicaStatus {
  const { consensus, applier, lag, snapshots, store } = parts;
  const { raft, entryWait } = consensus;
  const { id, role, term, leader, isVoter, configuration } = raft;
  const { firstIndex, lastIndex, logBytes, commitIndex, timing, peers } = raft;
  return {
    memberId: id,
    role: role === "follower" && !isVoter ? "learner" : role,
    ...{ term, leader, firstIndex, lastIndex, logBytes, commitIndex },
    appliedIndex: applier.appliedIndex,
    stalledMs: Math.max(applier.batchAgeMs, store.silentMs),
    hungMs: store.hungMs,
    lagMs: lag.ms,
    entryWait,
    ...configuration,
    ...{ timing, peers },
    snapshot: snapshots.progress,
    copyLackBytes: snapshots.lackBytes,
    copyFault: snapshots.state.fault,
    copyDamage: store.toleratedDamage,
  };
}
