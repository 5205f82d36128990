import type { AbsenceRecord, PlannedNode, PlannerInput } from "./plan-types.ts";

/** The unit that the planner's rules work on: a node, or a member whose node or data is gone. */
export interface Candidate
  extends Omit<PlannedNode, "formerMemberId" | "presentMs" | "absences" | "neverVotes" | "isLeaving"> {
  /** How long the replica has been unavailable. 0 while it is available, and infinite if its node has left the cluster. */
  readonly lostMs: number;
  /** True if the member's data is lost, or its node is leaving or has left. The member must then leave the configuration for good. */
  readonly isOver: boolean;
  /** The node has been ineligible for long enough to lose its role to another node. */
  readonly isUnfit: boolean;
  /** The operator has decided that the node does not vote: it is leaving, was removed, or has `voter: never`. */
  readonly isExcluded: boolean;
  /** How much longer the node must stay online before it may vote. See `probationLeftMs`. */
  readonly probationMs: number;
  readonly domain: string;
}

export interface Roster {
  readonly voters: readonly Candidate[];
  readonly standbys: readonly Candidate[];
  readonly spares: readonly Candidate[];
}

/** Groups all nodes and members by role. `isUnfit` returns true for a member that has been ineligible for too long. */
export function buildRoster(
  { nodes, configuration, leader, nowMs }: Omit<PlannerInput, "memory">,
  absences: Readonly<Record<string, AbsenceRecord>>,
  isUnfit: (memberId: string) => boolean,
): Roster {
  const leaderPresentMs = nodes.find(({ memberId }) => memberId === leader)?.presentMs ?? 0;
  const byMember = new Map<string, Candidate>();
  const spares: Candidate[] = [];
  const members = new Set([...configuration.voters, ...configuration.learners]);
  for (const node of nodes) {
    const { memberId, formerMemberId } = node;
    const candidate: Candidate = {
      memberId,
      nodeId: node.nodeId,
      name: node.name,
      // The leader is always reachable from itself, whatever its timestamps say.
      lostMs: memberId === leader ? 0 : node.lostMs,
      isForked: node.isForked,
      isOver: node.isLeaving,
      isCaughtUp: node.isCaughtUp || memberId === leader,
      mayLead: node.mayLead,
      score: node.score,
      ineligible: node.isLeaving ? "it is leaving the cluster" : node.ineligible,
      isUnfit: node.isLeaving || (memberId !== null && node.ineligible !== null && isUnfit(memberId)),
      isExcluded: node.isLeaving || node.neverVotes,
      probationMs: probationLeftMs(node, absences[node.nodeId], leaderPresentMs, nowMs),
      domain: domainOf(node),
    };
    if (memberId === null || !members.has(memberId)) spares.push(candidate);
    else byMember.set(memberId, candidate);
    if (formerMemberId !== null) byMember.set(formerMemberId, formerOf(candidate, formerMemberId, node));
  }
  const memberOf = (memberId: string): Candidate => byMember.get(memberId) ?? goneMember(memberId);
  return {
    voters: configuration.voters.map(memberOf),
    standbys: configuration.learners.map(memberOf),
    spares,
  };
}

/** Describes the old member of a node that lost its data. The old member has been unavailable at least since the node came back online. */
function formerOf(present: Candidate, memberId: string, { lostMs, presentMs }: PlannedNode): Candidate {
  return {
    ...present,
    memberId,
    lostMs: lostMs + presentMs,
    isForked: false,
    isOver: true,
    isCaughtUp: false,
  };
}

/** Describes a member whose node no longer belongs to the cluster. */
function goneMember(memberId: string): Candidate {
  return {
    memberId,
    nodeId: memberId,
    name: memberId,
    lostMs: Number.POSITIVE_INFINITY,
    isForked: false,
    isOver: true,
    isCaughtUp: false,
    mayLead: false,
    score: null,
    ineligible: null,
    isUnfit: false,
    isExcluded: true,
    probationMs: 0,
    domain: `member ${memberId}`,
  };
}

/** Returns the node's failure domain. A node without one forms a domain by itself. The prefixes keep node IDs and domain names apart. */
function domainOf({ domain, nodeId }: PlannedNode): string {
  return domain === null ? `node ${nodeId}` : `domain ${domain}`;
}

/** Whether the node is online and caught up, and so can contribute to a majority immediately. */
export function isHealthy({ lostMs, isCaughtUp }: Candidate): boolean {
  return lostMs === 0 && isCaughtUp;
}

/** A node may become a standby this long before its probation ends. `STAY_MS` explains probation. */
const REPLICATE_AHEAD_MS = 30_000;
/** A standby loses its role if it has more probation left than this. A node's probation after two absences is just within the limit. */
const STANDBY_PROBATION_MS_MAX = 60_000;

/** Whether the node may become a standby, with the aim of voting soon. */
export function mayJoin({ memberId, lostMs, ineligible, probationMs }: Candidate): boolean {
  return memberId !== null && lostMs === 0 && ineligible === null && probationMs <= REPLICATE_AHEAD_MS;
}

/** Whether the node counts as a standby, even if it is catching up or briefly offline. True whenever `mayJoin` is true. */
export function isStandby(candidate: Candidate, shrinkMs: number): boolean {
  const { isOver, isUnfit, isForked, lostMs, probationMs } = candidate;
  return !isOver && !isUnfit && !isForked && lostMs < shrinkMs && probationMs <= STANDBY_PROBATION_MS_MAX;
}

export function mayVote(candidate: Candidate): boolean {
  return mayJoin(candidate) && candidate.isCaughtUp && candidate.probationMs === 0;
}

export function hasHealthyMajority(voters: readonly Candidate[]): boolean {
  return voters.filter(isHealthy).length > voters.length / 2;
}

/**
 * Probation is the time that a node must stay online before it may vote. This is its length after one absence in the last hour. It doubles
 * with each further absence, which keeps flapping nodes from voting.
 *
 * Without absences, it is this long or half the leader's uptime, whichever is less. So boxes that start a cluster together hardly wait.
 */
const STAY_MS = 30_000;
/** At most this many absences are recorded per node. More would change nothing, because the probation is then at its one-hour maximum. */
const RETURNS_MAX = 8;

const NEVER_AWAY: AbsenceRecord = { isAway: false, returnsMs: [] };

/** Returns the absence records, updated from the current state of `nodes`. Nodes without recent absences have no record. */
export function recordAbsences(
  before: Readonly<Record<string, AbsenceRecord>>,
  nodes: readonly PlannedNode[],
  nowMs: number,
  graceMs: number,
): Readonly<Record<string, AbsenceRecord>> {
  const records: Record<string, AbsenceRecord> = {};
  for (const { nodeId, lostMs } of nodes) {
    const { isAway: wasAway, returnsMs } = before[nodeId] ?? NEVER_AWAY;
    const isAway = lostMs >= graceMs || (wasAway && lostMs > 0);
    if (!isAway && !wasAway && returnsMs.length === 0) continue;
    const remembered = returnsMs.filter((returnMs) => nowMs - returnMs < REMEMBERED_MS);
    const returns = wasAway && !isAway ? [...remembered, nowMs] : remembered;
    records[nodeId] = { isAway, returnsMs: returns.slice(-RETURNS_MAX) };
  }
  return records;
}

/** Returns the node's remaining probation. `PresenceHistory` and the planner (`seen`) both count absences, and the higher count is used. */
function probationLeftMs(
  node: Pick<PlannedNode, "presentMs" | "absences">,
  seen: AbsenceRecord | undefined,
  leaderPresentMs: number,
  nowMs: number,
): number {
  const { returnsMs } = seen ?? NEVER_AWAY;
  const presentMs = Math.min(node.presentMs, nowMs - (returnsMs.at(-1) ?? Number.NEGATIVE_INFINITY));
  const absences = Math.max(node.absences, returnsMs.length);
  const stayMs =
    absences === 0
      ? Math.min(STAY_MS, leaderPresentMs / 2)
      : Math.min(STAY_MS * 2 ** (absences - 1), REMEMBERED_MS);
  return Math.max(0, stayMs - presentMs);
}

/** Another node's availability, as observed by this node. */
interface PresenceSummary {
  /** How long the node has been online without interruption. 0 while it is offline. */
  readonly presentMs: number;
  /** How often the node came back online in the last hour, at most 32. A flapping node should not vote, whatever its score. */
  readonly returns: number;
}

/** How long an absence counts against a node. */
const REMEMBERED_MS = 3_600_000;
const PRESENCE_RETURNS_MAX = 32;

interface Entry {
  readonly isUp: boolean;
  readonly sinceMs: number;
  readonly returnsMs: readonly number[];
}

/** Tracks how long each node has been online or offline. Every node does this, because any node may become the next leader. */
export class PresenceHistory {
  readonly #entries = new Map<string, Entry>();

  /** Call whenever a node comes online or goes offline. Repeated calls with the same state are ignored. */
  note(nodeId: string, isUp: boolean, nowMs: number): void {
    const before = this.#entries.get(nodeId);
    // A node's first appearance does not count as a return.
    if (before === undefined ? !isUp : before.isUp === isUp) return;
    const isReturn = before !== undefined && isUp;
    const returnsMs = [...(before?.returnsMs ?? []), ...(isReturn ? [nowMs] : [])].slice(
      -PRESENCE_RETURNS_MAX,
    );
    this.#entries.set(nodeId, { isUp, sinceMs: nowMs, returnsMs });
  }

  of(nodeId: string, nowMs: number): PresenceSummary {
    const entry = this.#entries.get(nodeId);
    if (entry === undefined) return { presentMs: 0, returns: 0 };
    const returns = entry.returnsMs.filter((atMs) => nowMs - atMs < REMEMBERED_MS).length;
    return { presentMs: entry.isUp ? nowMs - entry.sinceMs : 0, returns };
  }

  /** Drops the nodes for which `isKnown` returns false. */
  forget(isKnown: (nodeId: string) => boolean): void {
    for (const nodeId of this.#entries.keys()) if (!isKnown(nodeId)) this.#entries.delete(nodeId);
  }
}
