import { isBehind } from "../../replica/consensus/applier.ts";
import { isHung, isStuck, type ReplicaStatus } from "../../replica/member/replica-status.ts";
import type { placeOfReads } from "./heard-members.ts";
import { TROUBLES, type TroubleCode } from "./trouble.ts";

/** The reasons why this node could not serve a default read or a write right now. A field is null if there is no obstacle. */
export interface Unready {
  /** An obstacle in reaching the leader, or on the leader. */
  readonly leader: string | null;
  /** An obstacle in the local replica, unless another node serves this node's reads. */
  readonly store: string | null;
}

interface UnreadyInput {
  /** Null until the node is a member of a cluster. */
  readonly replica: ReplicaStatus | null;
  /** See `placeOfReads`. */
  readonly reads: ReturnType<typeof placeOfReads>;
  /** This node's conditions. */
  readonly troubles: readonly TroubleCode[];
  readonly leader: { readonly name: string; readonly troubles: readonly TroubleCode[] } | null;
  /** The conditions of each voter; null for an unreachable voter. */
  readonly voters: readonly (readonly TroubleCode[] | null)[];
  /** The cluster's health summary. */
  readonly health: string;
}

/** Entries wait briefly whenever the log starts a new file. */
const ENTRY_WAIT_MS = 1_000;

/** With any other condition, a leader rejects writes or fails to respond to them. */
const HARMLESS_IN_LEADER: readonly TroubleCode[] = [
  "rejoining",
  "page-damaged",
  "clock-off",
  "clocks-apart",
  "time-back",
  "backup-failed",
  "etcd-full",
];

/** A voter with one of these conditions acknowledges no entries, or the leader does not count on it for new data. */
const CANNOT_STORE: readonly TroubleCode[] = ["disk-low", "disk-critical", "log-full"];

export function unreadyOf(input: UnreadyInput): Unready {
  return { leader: leaderObstacle(input), store: storeObstacle(input) };
}

function leaderObstacle({ leader, voters, health }: UnreadyInput): string | null {
  if (leader === null) return `is missing (${health})`;
  const trouble = leader.troubles.find((code) => !HARMLESS_IN_LEADER.includes(code));
  if (trouble !== undefined) return `cannot accept writes: ${leader.name} ${TROUBLES[trouble]}`;
  const full = voters.filter((codes) => codes?.some((code) => CANNOT_STORE.includes(code))).length;
  const storing = voters.filter((codes) => codes !== null).length - full;
  if (full === 0 || 2 * storing > voters.length) return null;
  return `cannot accept writes: only ${storing} of ${voters.length} voters can store new data`;
}

function storeObstacle({ replica, reads, troubles }: UnreadyInput): string | null {
  if (replica !== null && reads === "elsewhere") return null;
  if (troubles.includes("damaged")) return "is corrupt, and is waiting for a snapshot";
  if (replica === null) return "is waiting to join a cluster";
  if (reads === "nowhere") return "has no data, and no replica is reachable";
  const { replicaFault, snapshot, appliedIndex, lagMs, entryWait } = replica;
  if (replicaFault === "forked") return TROUBLES.forked;
  if (replicaFault !== null || snapshot !== null) return TROUBLES.incomplete;
  if (appliedIndex === 0) return "has no data yet";
  if (isStuck(replica)) return `is ${isHung(replica) ? "stuck" : "busy"} at log entry ${appliedIndex}`;
  const hasNoSpace = troubles.includes("disk-critical") || (entryWait?.ms ?? 0) > ENTRY_WAIT_MS;
  // The existing data stays readable until a new entry is committed.
  if (lagMs > 0 && hasNoSpace) return `has no free space for entries after ${appliedIndex}`;
  if (isBehind(replica)) return `is catching up from log entry ${appliedIndex}`;
  return null;
}
