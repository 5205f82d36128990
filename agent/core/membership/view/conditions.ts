import type { DuplicateIdentity } from "../../bus/mesh/epoch.ts";
import type { Peer } from "../../bus/mesh/peer-table.ts";
import { describeTime } from "../../placement/plan/explain.ts";
import { isBehind } from "../../replica/consensus/applier.ts";
import { type DiskWatch, describeShortfall, describeSpace } from "../../replica/disk-state.ts";
import { isHung, isStuck, type ReplicaStatus } from "../../replica/member/replica-status.ts";
import type { ReplicaFault } from "../../replica/snapshot-request.ts";
import type { Damage } from "../data/open-storage.ts";

/** The problems that a node can report about itself. Other nodes display the text after the affected node's name. */
export const CONDITIONS = {
  "identity-shared": "shares its identity with another agent",
  damaged: "has corrupt data",
  rejoining: "is rejoining as a new member",
  "disk-low": "is low on disk space",
  "disk-critical": "has a full disk",
  diverged: "has diverged from the other replicas",
  forked: "has a log that conflicts with the leader's",
  incomplete: "is downloading a snapshot",
  behind: "is catching up",
  "page-damaged": "has a corrupt database page",
  "no-snapshot-space": "has too little free space for a snapshot",
  stuck: "is stuck",
  "log-full": "cannot append to its log",
  "clock-off": "has a wrong clock",
  "clocks-apart": "has a clock that disagrees with the other nodes",
  "time-back": "has moved the cluster's time backwards",
  "backup-failed": "has no recent backup",
  "etcd-full": "has exceeded the etcd quota",
} as const;
export type ConditionCode = keyof typeof CONDITIONS;

export interface Condition {
  readonly code: ConditionCode;
  /** A self-contained line that describes the problem and what to do about it. */
  readonly text: string;
}

/**
 * A node with only these conditions can still take over from a failed node. Any other condition may prevent that. For example, a node with
 * a corrupt page votes and serves but sends no snapshots, so one more failure could leave no intact replica.
 */
const TOLERABLE: readonly ConditionCode[] = [
  "disk-low",
  "clock-off",
  "clocks-apart",
  "time-back",
  "backup-failed",
  "etcd-full",
];

export function mayStandIn(codes: readonly ConditionCode[]): boolean {
  return codes.every((code) => TOLERABLE.includes(code));
}

/** Returns the conditions that a node announces in its presence. */
export function announcedConditions({ up, presence }: Peer): readonly ConditionCode[] {
  const codes = presence?.extra?.["conditions"];
  if (!up || !Array.isArray(codes)) return [];
  return codes.filter((code: unknown) => typeof code === "string" && code in CONDITIONS);
}

const UNTIL_SNAPSHOT = "It serves no data until it has downloaded a snapshot from another node.";

const FAULT_CONDITIONS: Readonly<Record<ReplicaFault, Condition>> = {
  empty: { code: "incomplete", text: `This node's database is incomplete. ${UNTIL_SNAPSHOT}` },
  diverged: {
    code: "diverged",
    text: `This node's database differs from the other replicas. ${UNTIL_SNAPSHOT}`,
  },
  damaged: { code: "damaged", text: `This node's database is corrupt. ${UNTIL_SNAPSHOT}` },
  forked: {
    code: "forked",
    text: "Log conflict: this node has committed entries that the leader does not have, because a disk lost writes. Run `trivet recover` here to choose which data to keep.",
  },
  doubtful: { code: "page-damaged", text: `This node's database has a corrupt page. ${UNTIL_SNAPSHOT}` },
};

const FREE_SPACE = "Free some space. Look for old data in quarantine/ in the data directory.";

type DiskFigures = Pick<DiskWatch, "state" | "freeBytes" | "watermarkBytes">;

/** Returns this node's conditions, worst first. */
export function findConditions(state: {
  /** Another agent that uses this node's identity. */
  readonly duplicate: DuplicateIdentity | null;
  readonly damage: Damage | null;
  readonly isRejoining: boolean;
  readonly disk: DiskFigures;
  readonly replica: ReplicaStatus | null;
  readonly time?: ClockState | null;
  readonly exceededQuota?: ExceededQuota | null;
}): readonly Condition[] {
  const { duplicate, damage, isRejoining, disk, replica, time } = state;
  const conditions: Condition[] = [];
  if (duplicate !== null) {
    const text = `Another agent has this node's identity key: ${describeDuplicate(duplicate)}. Stop the duplicate, and empty its data directory, including identity.key.`;
    conditions.push({ code: "identity-shared", text });
  }
  if (damage !== null) {
    const { error, waitsFor } = damage;
    const text = `${error.message} This node will rebuild its data once enough other nodes confirm that they have a replica (${waitsFor}). You can also restore the files and restart.`;
    conditions.push({ code: "damaged", text });
  } else if (isRejoining) {
    conditions.push({
      code: "rejoining",
      text: "This node's log may have been corrupt, so it is rejoining and downloading the data again.",
    });
  }
  // A damaged member keeps running only to hand over leadership. Its damage is reported above, so skip its replica's conditions.
  if (replica !== null && damage === null) conditions.push(...replicaConditions(replica));
  if (disk.state === "low") {
    const text = `Low disk space (${describeFreeSpace(disk)}): this node rejects writes and gives up leadership. ${FREE_SPACE}`;
    conditions.push({ code: "disk-low", text });
  } else if (disk.state === "critical") {
    const text = `Disk full (${describeFreeSpace(disk)}): writes are blocked on this node. ${FREE_SPACE}`;
    conditions.push({ code: "disk-critical", text });
  }
  if (time) conditions.push(...clockConditions(time));
  if (state.exceededQuota) {
    const { bytes, quotaBytes } = state.exceededQuota;
    const text = `etcd quota exceeded (${describeSpace(bytes)} of ${describeSpace(quotaBytes)}): new data is rejected. Delete keys and compact, or raise etcd-quota on all nodes.`;
    conditions.push({ code: "etcd-full", text });
  }
  return conditions;
}

export interface ExceededQuota {
  readonly bytes: number;
  readonly quotaBytes: number;
}

/** Each value is 0 if there is no problem. */
export interface ClockState {
  /** How far this node's clock is ahead of the majority, or behind if negative. */
  readonly offMs: number;
  /** See `ClockWatch.apartMs`. */
  readonly apartMs: number;
  /** How far the log's timestamps last jumped backwards on this node, if that happened within the last hour. */
  readonly steppedBackMs: number;
}

function clockConditions({ offMs, apartMs, steppedBackMs }: ClockState): readonly Condition[] {
  const conditions: Condition[] = [];
  if (offMs !== 0) {
    const off = `${describeTime(Math.abs(offMs))} ${offMs > 0 ? "ahead of" : "behind"}`;
    const text = `This node's clock is ${off} most other nodes, so this node avoids becoming the leader. Check time synchronization with \`timedatectl\`.`;
    conditions.push({ code: "clock-off", text });
  }
  if (apartMs !== 0) {
    const text = `The nodes' clocks are ${describeTime(apartMs)} apart, and it is unclear which is right. Check time synchronization on every box with \`timedatectl\`.`;
    conditions.push({ code: "clocks-apart", text });
  }
  if (steppedBackMs > 0) {
    const text = `Recently written timestamps are ${describeTime(steppedBackMs)} ahead of this node's clock. Check the affected rows and every node's clock.`;
    conditions.push({ code: "time-back", text });
  }
  return conditions;
}

/** Report `log-full` once an entry has waited this long to be appended. The log normally frees up space by itself in less time. */
const LOG_FULL_MS = 10_000;

function replicaConditions(replica: ReplicaStatus): readonly Condition[] {
  const { replicaFault, replicaDamage, snapshotLackBytes, snapshot, entryWait, appliedIndex, stalledMs } =
    replica;
  const conditions: Condition[] = [];
  if (replicaFault !== null) conditions.push(FAULT_CONDITIONS[replicaFault]);
  else if (snapshot !== null)
    conditions.push({
      code: "behind",
      text: "This node fell too far behind, and is downloading a snapshot.",
    });
  else if (isBehind(replica))
    conditions.push({
      code: "behind",
      text: `This node is catching up: its database is at log entry ${appliedIndex}.`,
    });
  if (replicaFault === null && replicaDamage !== null) {
    const text = `Corrupt page on this node (${replicaDamage}). The node keeps serving until another one can send a snapshot. Bring back the missing nodes, and check this disk.`;
    conditions.push({ code: "page-damaged", text });
  }
  if (snapshotLackBytes > 0) {
    const text = `This node needs ${describeShortfall(snapshotLackBytes)} to download a snapshot. ${FREE_SPACE}`;
    conditions.push({ code: "no-snapshot-space", text });
  }
  if (isHung(replica)) {
    const text = `This node's database has been stuck at log entry ${appliedIndex} for ${Math.round(stalledMs / 1000)} s.`;
    conditions.push({ code: "stuck", text });
  } else if (isStuck(replica)) {
    const text = `This node has been applying one large write for ${Math.round(stalledMs / 1000)} s.`;
    conditions.push({ code: "behind", text });
  }
  if (entryWait !== null && entryWait.ms > LOG_FULL_MS) {
    const text = `This node has been unable to append to its log for ${Math.round(entryWait.ms / 1000)} s. ${entryWait.reason}`;
    conditions.push({ code: "log-full", text });
  }
  return conditions;
}

function describeDuplicate({ name, address }: DuplicateIdentity): string {
  const who = name === "" ? "an unnamed agent" : name;
  return address === null ? who : `${who} at ${address}`;
}

function describeFreeSpace({ freeBytes, watermarkBytes }: DiskFigures): string {
  return `${describeSpace(freeBytes)} free, disk-watermark is ${describeSpace(watermarkBytes)}`;
}
