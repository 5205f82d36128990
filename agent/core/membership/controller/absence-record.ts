import {
  bool,
  float,
  json,
  lenientList,
  lenientObject,
  list,
  nullable,
  object,
  optional,
  text,
} from "../../../platform/encoding/codec.ts";
import { nodeIdOf } from "../../replica/member-id.ts";

/**
 * Raft trusts the disks. But a cheap card may forget its last writes in a power cut, and its log then looks like an honest, shorter one. If
 * that member elects a leader with one that had missed those writes, only a third member still has them. Nobody can tell without that
 * member, and the site must sell. So the leader records what it cannot rule out:
 *
 * - A log is *unproven* after an unclean stop, until the leader has accounted for every voter.
 * - A voter is accounted for if it has accepted the leader's log, or if it is known to be *behind*: the site has worked without it before.
 * - Any other voter becomes a *doubt*, if the unproven and the unaccounted voters could have committed a write among themselves.
 *
 * A doubt ends when its member returns with nothing that the leader lacks, or when a person dismisses it. It never stops a write.
 */
export interface AbsenceRecord {
  readonly behind: readonly string[];
  readonly doubts: readonly Doubt[];
}

export interface Doubt {
  readonly memberId: string;
  readonly name: string;
  /** The cluster's time at which the site went on without the member. */
  readonly sinceMs: number;
  /** Absent until the member has returned with entries that the site lacks. Then the path of its old data, or null if it had no room. */
  readonly savedTo?: string | null | undefined;
}

/** What a member in doubt has found by comparing its log with the leader's. */
export interface Finding {
  readonly memberId: string;
  readonly hasMore: boolean;
  readonly savedTo: string | null;
}

export const FINDING = object<Finding>({ memberId: text, hasMore: bool, savedTo: nullable(text) });

export const NO_ABSENCES: AbsenceRecord = { behind: [], doubts: [] };

const DOUBT = object<Doubt>({
  memberId: text,
  name: text,
  sinceMs: float,
  savedTo: optional(nullable(text)),
});

export const ABSENCE_RECORD = json(
  lenientObject<AbsenceRecord>({ behind: list(text), doubts: lenientList(DOUBT) }, NO_ABSENCES),
);

/** The oldest doubts give way, because each is announced in a presence of limited size. */
const DOUBTS_MAX = 8;
/** After a power cut, the boxes do not boot at the same speed. A doubt is reported only if its member takes longer than this. */
const BOOT_MS = 30_000;

/** The leader's view of one member, which may be the leader itself. */
export interface SeenMember {
  readonly memberId: string;
  readonly name: string;
  /**
   * - `following`: it takes the leader's entries.
   * - `gone`: it did so in this term, so it has nothing that the leader lacks.
   * - `unseen`: it has not done so in this term.
   * - `forked`: it has committed entries that the leader lacks.
   */
  readonly state: "following" | "gone" | "unseen" | "forked";
  /** True if it has not been following for some seconds. A shorter gap is not worth a write. */
  readonly isOverdue: boolean;
  readonly isUnproven: boolean;
  /** False if its release announces no `Finding`. */
  readonly comparesLog: boolean;
}

interface LeaderView {
  /** The voters, with the outgoing ones of a joint configuration. */
  readonly voters: ReadonlySet<string>;
  /** True if the members for which `isIn` holds are a quorum. */
  readonly isQuorum: (isIn: (memberId: string) => boolean) => boolean;
  readonly members: readonly SeenMember[];
  readonly findings: readonly Finding[];
  readonly wallMs: number;
}

/** Returns the record as it should be now. `provesLogs` is true if, with that record, no unproven log can hide a loss any more. Pure. */
export function nextAbsences(record: AbsenceRecord, view: LeaderView) {
  const { voters, isQuorum, members, wallMs } = view;
  // A lone voter acknowledges a write once its standby has it too.
  const holders = members.filter(({ memberId }) => voters.size === 1 || voters.has(memberId));
  const current = holders.filter(({ memberId }) => !record.behind.includes(memberId));
  const isUnaccounted = ({ state }: SeenMember): boolean => state === "unseen" || state === "forked";
  const suspects = current.filter((member) => member.isUnproven || isUnaccounted(member));
  const mayLackWrites =
    suspects.some((member) => !isUnaccounted(member)) &&
    isQuorum((voter) => suspects.some(({ memberId }) => memberId === voter));

  const overdue = current.filter(({ isOverdue }) => isOverdue);
  const raised = overdue
    .filter(({ state }) => state === "forked" || (state === "unseen" && mayLackWrites))
    .filter(({ memberId }) => !record.doubts.some((doubt) => doubt.memberId === memberId))
    .map(({ memberId, name }) => ({ memberId, name, sinceMs: wallMs }));
  // A member stays behind until its log is proven, or the crash that it has returned from would make it a suspect.
  const stillBehind = members.filter(
    ({ memberId, state, isUnproven }) =>
      record.behind.includes(memberId) && (state !== "following" || isUnproven),
  );
  const next: AbsenceRecord = {
    behind: [...stillBehind, ...overdue].map(({ memberId }) => memberId).sort(),
    doubts: [...record.doubts.flatMap((doubt) => settle(doubt, view) ?? []), ...raised].slice(-DOUBTS_MAX),
  };
  return { next, provesLogs: current.every((member) => !isUnaccounted(member) || member.isOverdue) };
}

/** Returns the doubt with its member's finding, or null if it has ended. */
function settle(doubt: Doubt, { members, findings, wallMs }: LeaderView): Doubt | null {
  if (!isAwaited(doubt)) return doubt;
  const finding = findings.find(({ memberId }) => memberId === doubt.memberId);
  if (finding !== undefined) return finding.hasMore ? { ...doubt, savedTo: finding.savedTo } : null;
  // A node whose own data the power cut has damaged returns as a new member, which is a routine repair.
  const hasRejoined = members.some(
    ({ memberId }) => memberId !== doubt.memberId && nodeIdOf(memberId) === nodeIdOf(doubt.memberId),
  );
  if (hasRejoined && !isReported(doubt, wallMs)) return null;
  const member = members.find(({ memberId }) => memberId === doubt.memberId);
  return member?.state === "following" && !member.comparesLog ? null : doubt;
}

export function isReported(doubt: Doubt, wallMs: number): boolean {
  // A clock that has stepped back must not hide a doubt.
  return !isAwaited(doubt) || Math.abs(wallMs - doubt.sinceMs) >= BOOT_MS;
}

export function isAwaited({ savedTo }: Doubt): boolean {
  return savedTo === undefined;
}
