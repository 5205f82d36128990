import type { Timing } from "../../raft/pace.ts";
import type { PeerStatus } from "../../raft/peers.ts";
import type { MemberId } from "../../raft/types.ts";
import type { EntryWait } from "../consensus/log-writes.ts";
import type { SnapshotProgress } from "../snapshot/snapshot-download.ts";
import type { ReplicaFault } from "../snapshot-request.ts";

export interface ReplicaStatus {
  readonly memberId: MemberId;
  readonly role: "learner" | "follower" | "pre-candidate" | "candidate" | "leader";
  readonly term: number;
  readonly leader: MemberId | null;
  /** The first index in the retained log, or `lastIndex + 1` if the log is empty. */
  readonly firstIndex: number;
  readonly lastIndex: number;
  /** The total size of the retained entries. */
  readonly logBytes: number;
  readonly commitIndex: number;
  readonly appliedIndex: number;
  /** How long the store has been applying the current batch, or `Store.silentMs` if that is longer. 0 if nothing is pending. */
  readonly stalledMs: number;
  /** See `Store.hungMs`. */
  readonly hungMs: number;
  /** See `ApplyLag`. */
  readonly lagMs: number;
  /** Set while received entries are waiting for space in the log. */
  readonly entryWait: EntryWait | null;
  readonly voters: readonly MemberId[];
  /** During joint consensus, the old set of voters. Decisions then need a majority of both `voters` and `outgoing`. Otherwise empty. */
  readonly outgoing: readonly MemberId[];
  readonly learners: readonly MemberId[];
  /** The effective timing. It is slower than configured if the measured links or disks require that. */
  readonly timing: Timing;
  /** The leader's view of the other members. Null on a follower. */
  readonly peers: readonly PeerStatus[] | null;
  readonly snapshot: SnapshotProgress | null;
  /** The additional free space that a pending snapshot download needs, or 0 if no download is waiting for space. */
  readonly snapshotLackBytes: number;
  /** Why this member's replica is out of service, or null if it is in service. */
  readonly replicaFault: ReplicaFault | null;
  /** See `Store.toleratedDamage`. */
  readonly replicaDamage: string | null;
}

/**
 * The database counts as stuck after this long, which is twice `DRY_RUN_MS`. A normal batch of writes or a worker restart takes less, even
 * on slow hardware. Building an index on a large table may take longer, but that delays all nodes equally.
 */
const STUCK_MS = 10_000;

/** True if the database is not responding, because it hangs or is applying a slow entry. */
export function isStuck({ stalledMs }: Pick<ReplicaStatus, "stalledMs">): boolean {
  return stalledMs > STUCK_MS;
}

/** True if the database hangs and is not merely slow. A restart helps only with a hang, because a slow entry would just run again. */
export function isHung({ hungMs }: Pick<ReplicaStatus, "hungMs">): boolean {
  return hungMs > STUCK_MS;
}
