import type { Rival } from "../../bus/mesh/own-session.ts";
import type { Peer } from "../../bus/mesh/peer-table.ts";
import { describeTime } from "../../placement/plan/explain.ts";
import { isBehind } from "../../replica/consensus/apply-lag.ts";
import { describeLack, describeRoom } from "../../replica/disk-state.ts";
import { isHung, isStuck, type ReplicaStatus } from "../../replica/member/replica-status.ts";
import type { DiskWatch } from "../../replica/snapshot/disk-watch.ts";
import type { CopyFault } from "../../replica/snapshot-want.ts";
import type { Damage } from "../data/open-storage.ts";

/** What may be wrong with a node. Others hear of it by these words, which follow the node's name. */
export const TROUBLES = {
  "identity-shared": "shares its identity with another agent",
  damaged: "is damaged",
  rejoining: "is coming back as a new member",
  "disk-low": "is short of disk space",
  "disk-critical": "has a full disk",
  diverged: "has diverged",
  forked: "has another history than the leader",
  incomplete: "is fetching a copy",
  behind: "is catching up",
  "page-damaged": "has a damaged page",
  "no-copy-room": "has no room for a fresh copy",
  stuck: "is stuck",
  "log-full": "stores no entries",
  "clock-off": "has a wrong clock",
  "clocks-apart": "has another time than the others",
  "time-back": "has set the time back",
  "backup-failed": "has no fresh backup",
  "etcd-full": "refuses new etcd data",
} as const;
export type TroubleCode = keyof typeof TROUBLES;

export interface Trouble {
  readonly code: TroubleCode;
  /** For a person at this node: what is wrong, and what to do. */
  readonly text: string;
}

/**
 * A node with any other may not be able to stand in for another that fails. What has a damaged page votes and serves, but gives nobody
 * a copy: after one more failure there may be no whole one.
 */
const TOLERABLE: readonly TroubleCode[] = [
  "disk-low",
  "clock-off",
  "clocks-apart",
  "time-back",
  "backup-failed",
  "etcd-full",
];

export function mayStandIn(codes: readonly TroubleCode[]): boolean {
  return codes.every((code) => TOLERABLE.includes(code));
}

/** What a node says of its own troubles with its presence. */
export function troubleCodesOf({ up, presence }: Peer): readonly TroubleCode[] {
  const codes = presence?.extra?.["troubles"];
  if (!up || !Array.isArray(codes)) return [];
  return codes.filter((code: unknown) => typeof code === "string" && code in TROUBLES);
}

const COPY_TROUBLES: Readonly<Record<CopyFault, Trouble>> = {
  empty: {
    code: "incomplete",
    text: "its log does not complete its databases, so it shows nothing until it has the others' copy",
  },
  diverged: {
    code: "diverged",
    text: "its databases differ from the others', so it shows nothing until it has their copy",
  },
  damaged: {
    code: "damaged",
    text: "its databases are damaged, so it shows nothing until it has the others' copy",
  },
  forked: {
    code: "forked",
    text: "it has committed entries that the leader does not have, so a disk has lost what it had confirmed. It counts for nothing until you say which history goes on: `trivet recover` on this node tells what each has",
  },
  doubtful: {
    code: "page-damaged",
    text: "a page of its databases is damaged, and another node's copy is on its way: it shows nothing until that is there",
  },
};

const FREE_SPACE =
  "Free space on the file system of its data: what was put by is in quarantine/ there, remove what you do not need";

/** What is wrong with this node, the worst first. */
export function troublesOf(state: {
  /** Another agent that speaks as this node. */
  readonly rival: Rival | null;
  readonly damage: Damage | null;
  readonly isRejoining: boolean;
  readonly disk: Pick<DiskWatch, "state" | "freeBytes" | "watermarkBytes">;
  readonly replica: ReplicaStatus | null;
  readonly time?: ClockState | null;
  /** See `BackupReport`. */
  readonly backupFault?: string | null;
  readonly exceededQuota?: ExceededQuota | null;
}): readonly Trouble[] {
  const { rival, damage, isRejoining, disk, replica, time, backupFault = null } = state;
  const troubles: Trouble[] = [];
  if (rival !== null) {
    const text = `another agent has this node's identity key: ${describeRival(rival)}, stop one of them, and remove identity.key and the rest of the copy's data directory`;
    troubles.push({ code: "identity-shared", text });
  }
  if (damage !== null) {
    const { error, waitsFor } = damage;
    const text = `${error.message} It comes back by itself, with a fresh copy, once a quorum of the others confirms that it holds the data (${waitsFor}). Until then nothing is changed, and a start with the data restored works.`;
    troubles.push({ code: "damaged", text });
  } else if (isRejoining) {
    troubles.push({
      code: "rejoining",
      text: "its log was damaged, or may have been, and it fetches what the others hold",
    });
  }
  // With damage, which has been told of, it is only there to hand over.
  if (replica !== null && damage === null) troubles.push(...replicaTroublesOf(replica));
  if (disk.state === "low") {
    const text = `${roomOf(disk)}; it takes no writes and gives leadership away. ${FREE_SPACE}`;
    troubles.push({ code: "disk-low", text });
  } else if (disk.state === "critical") {
    const text = `${roomOf(disk)}; it stores nothing more, and fetches no copy, until there is room. ${FREE_SPACE}`;
    troubles.push({ code: "disk-critical", text });
  }
  if (time) troubles.push(...timeTroublesOf(time));
  if (backupFault !== null) troubles.push({ code: "backup-failed", text: backupFault });
  if (state.exceededQuota) {
    const { bytes, quotaBytes } = state.exceededQuota;
    const text = `etcd's keys and their history take ${describeRoom(bytes)}, and etcd-quota is ${describeRoom(quotaBytes)}. Delete keys and compact, or raise the quota on all nodes`;
    troubles.push({ code: "etcd-full", text });
  }
  return troubles;
}

export interface ExceededQuota {
  readonly bytes: number;
  readonly quotaBytes: number;
}

/** Milliseconds, 0 where nothing is wrong. */
export interface ClockState {
  /** How far this node's clock is ahead of most others; behind if it is negative. */
  readonly offMs: number;
  /** See `ClockWatch.apartMs`. */
  readonly apartMs: number;
  /** How far what it wrote was ahead until a short time ago. */
  readonly steppedBackMs: number;
}

function timeTroublesOf({ offMs, apartMs, steppedBackMs }: ClockState): readonly Trouble[] {
  const troubles: Trouble[] = [];
  if (offMs !== 0) {
    const off = `${describeTime(Math.abs(offMs))} ${offMs > 0 ? "ahead of" : "behind"}`;
    const text = `it is ${off} most others, and does not lead while another node can. Set it: \`timedatectl\` tells whether it hears the time`;
    troubles.push({ code: "clock-off", text });
  }
  if (apartMs !== 0) {
    const text = `the clocks of the nodes are ${describeTime(apartMs)} apart, and nobody can tell which one is right. Set all of them: \`timedatectl\` tells whether a node hears the time`;
    troubles.push({ code: "clocks-apart", text });
  }
  if (steppedBackMs > 0) {
    const text = `what was written last had a time that was ${describeTime(steppedBackMs)} ahead of this node's clock. Look at the rows of that time, and at the clocks of all nodes`;
    troubles.push({ code: "time-back", text });
  }
  return troubles;
}

/** Longer than a log needs to get room of its own. */
const LOG_FULL_MS = 10_000;

function replicaTroublesOf(replica: ReplicaStatus): readonly Trouble[] {
  const { copyFault, copyDamage, copyLackBytes, snapshot, entryWait, appliedIndex, stalledMs } = replica;
  const troubles: Trouble[] = [];
  if (copyFault !== null) troubles.push(COPY_TROUBLES[copyFault]);
  else if (snapshot !== null)
    troubles.push({
      code: "behind",
      text: "it fetches a copy of what the others' logs do not hold any more",
    });
  else if (isBehind(replica))
    troubles.push({
      code: "behind",
      text: `its database is at entry ${appliedIndex}, and has more to take up than it could so far`,
    });
  if (copyFault === null && copyDamage !== null) {
    const text = `${copyDamage}. It is served all the same, until another node has a whole copy to give: that is fetched by itself. Bring back the nodes that are missing, and look at its disk`;
    troubles.push({ code: "page-damaged", text });
  }
  if (copyLackBytes > 0) {
    const text = `it needs ${describeLack(copyLackBytes)} to fetch a fresh copy of the data, which comes by itself then. ${FREE_SPACE}`;
    troubles.push({ code: "no-copy-room", text });
  }
  if (isHung(replica)) {
    const text = `its database is stuck behind entry ${appliedIndex} for ${Math.round(stalledMs / 1000)} s`;
    troubles.push({ code: "stuck", text });
  } else if (isStuck(replica)) {
    const text = `its database has been working on one large write for ${Math.round(stalledMs / 1000)} s`;
    troubles.push({ code: "behind", text });
  }
  if (entryWait !== null && entryWait.ms > LOG_FULL_MS) {
    const text = `entries wait for room in its log for ${Math.round(entryWait.ms / 1000)} s: ${entryWait.reason}`;
    troubles.push({ code: "log-full", text });
  }
  return troubles;
}

function describeRival({ name, address }: Rival): string {
  const who = name === "" ? "one without a name" : name;
  return address === null ? who : `${who} at ${address}`;
}

function roomOf({ freeBytes, watermarkBytes }: Pick<DiskWatch, "freeBytes" | "watermarkBytes">): string {
  return `${describeRoom(freeBytes)} is left, the watermark is ${describeRoom(watermarkBytes)}`;
}
