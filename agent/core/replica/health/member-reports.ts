import type { Context } from "../../../platform/async/context.ts";
import { bool, bytes, list, oneOf, struct, text, uint, where } from "../../../platform/encoding/codec.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import { isNewerEpoch } from "../../bus/presence.ts";
import { successorsAmong } from "../../raft/peers.ts";
import { membersOf } from "../../raft/quorum.ts";
import type { MemberId } from "../../raft/types.ts";
import type { ResultDigest } from "../../store/data/types.ts";
import { isBehind } from "../consensus/applier.ts";
import {
  type Digest,
  DigestRing,
  type Divergence,
  digestsAgree,
  findDivergence,
} from "../consensus/divergence.ts";
import { DISK_STATES, type DiskState } from "../disk-state.ts";
import type { Leadership } from "../member/leadership.ts";
import type { Replica } from "../member/replica.ts";
import { isStuck, type ReplicaStatus } from "../member/replica-status.ts";
import { nodeIdOf } from "../member-id.ts";
import type { Transport } from "../ports.ts";
import type { SnapshotManager } from "../snapshot/snapshot-manager.ts";
import { notLeader } from "../sql-errors.ts";

/** Sends a member's health report to the leader. The response is the leader's verdict on the member's replica. */
const REPORT = "replica/report";
/** How often a member checks for changes to report. */
const REPORT_MS = 1_000;
const REPORT_TIMEOUT_MS = 2_000;
/**
 * How long the leader waits for reports to settle a divergence. Each member can report several times in that period. The wait is limited
 * because a responsive member may never report new results, if its disk is full, its database is stuck or it is fetching a snapshot.
 */
const UNDECIDED_MS = 10_000;

/** The maximum number of digests accepted in a report. Members send fewer than this (see `DigestRing.reported`). */
const DIGESTS_MAX = 64;
/** Enough for a SHA-256 hash. */
const HASH_BYTES_MAX = 64;

export interface MemberReport {
  readonly member: MemberId;
  /** The term of the leader that the report is for. The report is stale in any other term. */
  readonly term: number;
  /** Identifies the sending process. Increases each time its node starts. */
  readonly epoch: number;
  /** When the report was sent, on the sender's monotonic clock. The leader uses it to ignore reports that arrive out of order. */
  readonly sentMs: number;
  /** When the sender opened or installed its replica, on its monotonic clock. Together with `epoch`, this identifies the replica. */
  readonly replicaSinceMs: number;
  readonly disk: DiskState;
  /** True if the member's database is not responding. See `isStuck` in replica-status.ts. */
  readonly isStuck: boolean;
  /** See `isBehind`. */
  readonly isBehind: boolean;
  /** The member trusts its replica and knows of no corruption in it. */
  readonly isIntact: boolean;
  /** Oldest first. Empty while the member has no trusted replica. */
  readonly digests: readonly Digest[];
}

const VERDICTS = ["same", "differs", "unknown"] as const;
/** `unknown` means that there is nothing to compare yet, or that the divergence is undecided. The member should report again. */
export type Verdict = (typeof VERDICTS)[number];

export const VERDICT = oneOf(VERDICTS);

const digest = struct<Digest>({
  index: uint,
  hash: where(bytes, "a hash", ({ length }) => length <= HASH_BYTES_MAX),
});

export const MEMBER_REPORT = struct<MemberReport>({
  member: text,
  term: uint,
  epoch: uint,
  sentMs: uint,
  replicaSinceMs: uint,
  disk: oneOf(DISK_STATES),
  isStuck: bool,
  isBehind: bool,
  isIntact: bool,
  digests: where(list(digest), `at most ${DIGESTS_MAX} digests`, ({ length }) => length <= DIGESTS_MAX),
});

interface MemberReportsOptions extends Context {
  readonly replica: Pick<Replica, "status" | "onApplied" | "onInstalled"> & {
    readonly raft: Pick<Replica["raft"], "term" | "role">;
    readonly leadership: Pick<Leadership, "current" | "isLeader" | "leadsIn" | "yieldTo">;
    readonly snapshots: Pick<SnapshotManager, "quarantine">;
  };
  readonly digest: () => ResultDigest;
  readonly disk: () => DiskState;
  readonly transport: Transport;
  /** Identifies this process, and increases each time the node starts. `sentMs` values are comparable only within one epoch. */
  readonly epoch: number;
}

/**
 * Reports changes in a member's health to the leader: its result hashes, its disk state, and whether its database is stuck or lagging.
 *
 * The leader uses the hashes to detect divergence (see `findDivergence`). A diverged follower learns this from the response to its report.
 * A diverged leader transfers leadership and then fetches a snapshot from its successor. The successor must therefore match the majority,
 * or the snapshot would contain the same bad state.
 */
export class MemberReports {
  readonly #options: MemberReportsOptions;
  readonly #ring = new DigestRing();
  /** The reports that this member received as the leader in `#term`. */
  readonly #reports = new Map<MemberId, MemberReport>();
  /** The reports of replicas that were found to have diverged, by member. Later reports on the same replica get the same verdict. */
  readonly #divergedReports = new Map<MemberId, MemberReport>();
  /** When this leader first saw differing results without a majority to decide which are correct. Null if there is no such dispute. */
  #undecidedSinceMs: number | null = null;
  #term = 0;
  /** When the current replica was opened or installed. Used to ignore a verdict that was meant for an earlier replica. */
  #replicaSinceMs: number;
  /** A summary of the last report that the leader answered with `same`. No report is sent while this summary is still accurate. */
  #settled = "";

  constructor(options: MemberReportsOptions) {
    const { replica, transport, scope } = options;
    this.#options = options;
    this.#replicaSinceMs = this.#nowMs;
    this.#record();
    scope.defer(replica.onApplied(() => this.#record()));
    scope.defer(
      replica.onInstalled(() => {
        this.#replicaSinceMs = this.#nowMs;
        this.#ring.clear();
        this.#record();
      }),
    );
    scope.defer(
      transport.handle(REPORT, async (from, body) =>
        VERDICT.encode(this.#receive(from, MEMBER_REPORT.decode(body))),
      ),
    );
    scope.every(REPORT_MS, () => this.#tick());
  }

  /** The reports received in this member's current term as the leader. Empty on a follower. */
  get reports(): ReadonlyMap<MemberId, MemberReport> {
    this.#followTerm();
    return this.#reports;
  }

  get #nowMs(): number {
    return Math.floor(this.#options.clock.nowMs());
  }

  #record(): void {
    const digest = this.#options.digest();
    // Index 0 means that nothing has been applied, or that the hash is currently unknown.
    if (digest.index > 0) this.#ring.record(digest);
  }

  async #tick(): Promise<void> {
    const { replica, logger } = this.#options;
    const { current } = replica.leadership;
    if (current === null || replica.leadership.isLeader) return;
    const { member } = current;
    const report = this.#ownReport(current.term);
    const { term, replicaSinceMs, disk, isStuck, isBehind, isIntact } = report;
    const state = [disk, isStuck, isBehind, isIntact, report.digests.at(-1)?.index];
    const key = `${member} ${term} ${replicaSinceMs} ${state}`;
    if (key === this.#settled) return;
    try {
      const verdict = await this.#report(member, report);
      if (verdict === "same") this.#settled = key;
      if (verdict === "differs") this.#diverged(member);
    } catch (error) {
      // The leader may have changed or be busy. The next tick retries.
      if (!isTrivetError(error)) throw error;
      logger.log("debug", "Failed to send a health report to the leader.", { reason: error.message });
    }
  }

  async #report(leader: MemberId, report: MemberReport): Promise<Verdict> {
    const { transport, scope } = this.#options;
    const options = { timeoutMs: REPORT_TIMEOUT_MS, signal: scope.signal };
    const response = await transport.request(nodeIdOf(leader), REPORT, MEMBER_REPORT.encode(report), options);
    const verdict = VERDICT.decode(response);
    // Ignore the verdict if the replica has been replaced or quarantined since the report was sent.
    return this.#isTrusted && report.replicaSinceMs === this.#replicaSinceMs ? verdict : "unknown";
  }

  #ownReport(term: number): MemberReport {
    const { replica, epoch, disk } = this.#options;
    const status = replica.status();
    const digests = this.#isTrusted ? this.#ring.reported : [];
    const at = { epoch, sentMs: this.#nowMs, replicaSinceMs: this.#replicaSinceMs };
    const store = { disk: disk(), isStuck: isStuck(status), isBehind: isBehind(status) };
    const isIntact = this.#isTrusted && status.replicaDamage === null;
    return { member: status.memberId, term, ...at, ...store, isIntact, digests };
  }

  get #isTrusted(): boolean {
    return this.#options.replica.status().replicaFault === null;
  }

  #receive(fromNode: string, report: MemberReport): Verdict {
    const { replica } = this.#options;
    const { memberId, ...members } = replica.status();
    // Reject a report that was meant for another term. Reports can arrive late, even after this process has restarted.
    if (!replica.leadership.leadsIn(report.term)) throw notLeader();
    const { member } = report;
    const isKnown = nodeIdOf(member) === fromNode && membersOf(members).has(member);
    if (!isKnown) throw new TrivetError("failed", "The reporting node is not a member of this cluster.");
    this.#followTerm();
    const known = this.#reports.get(member);
    if (known !== undefined && !isNewer(report, known)) {
      // mark: divergence: a report comes too late
      return "unknown";
    }
    // If the leader's own replica is corrupt, earlier verdicts that relied on it may be wrong, so forget them.
    if (replica.status().replicaDamage !== null) this.#divergedReports.clear();
    const diverged = this.#divergedReports.get(member);
    if (diverged !== undefined && isSameReplica(diverged, report)) {
      // mark: divergence: a report describes a replica that will be quarantined
      this.#reports.set(member, { ...report, digests: [] });
      return "differs";
    }
    this.#reports.set(member, report);
    return this.#verdictOn(report);
  }

  #verdictOn(report: MemberReport): Verdict {
    const { replica, logger } = this.#options;
    const { member, digests } = report;
    const divergence = this.#decide();
    switch (divergence.kind) {
      case "undecided":
        return "unknown";
      case "leader-diverged":
        // mark: divergence: the leader has diverged
        logger.log("error", "Replica diverged: this leader's results differ from the majority's.", {
          member: replica.status().memberId,
        });
        replica.snapshots.quarantine("diverged", divergence.successor);
        replica.leadership.yieldTo(divergence.successor);
        return "unknown";
      case "members-diverged":
        if (!divergence.members.includes(member))
          return digestsAgree(digests, this.#ring.digests) ? "same" : "unknown";
        // The member will quarantine this replica. Drop its digests, so that they cannot influence decisions about later entries.
        this.#divergedReports.set(member, report);
        this.#reports.set(member, { ...report, digests: [] });
        return "differs";
    }
  }

  /** Decides which replicas have diverged. If that is still unclear, allows the responsive members up to `UNDECIDED_MS` to report. */
  #decide(): Divergence {
    const { clock, logger, replica } = this.#options;
    const { peers } = replica.status();
    const responsive = (peers ?? []).filter(({ isActive }) => isActive).map(({ member }) => member);
    const divergence = this.#findDivergence(new Set(responsive));
    if (divergence.kind !== "undecided") {
      this.#undecidedSinceMs = null;
      return divergence;
    }
    if (this.#undecidedSinceMs === null) {
      // mark: divergence: results differ, and more reports are needed
      const message =
        "Replicas diverged: some members' results differ from this leader's. Waiting for a majority to decide which are correct.";
      logger.log("error", message, { members: divergence.members });
      this.#undecidedSinceMs = clock.nowMs();
    }
    if (clock.nowMs() - this.#undecidedSinceMs < UNDECIDED_MS) return divergence;
    const final = this.#findDivergence(new Set());
    // If the result is still undecided, keep the start time, so that the error is not logged again.
    if (final.kind !== "undecided") this.#undecidedSinceMs = null;
    return final;
  }

  #findDivergence(responsive: ReadonlySet<MemberId>): Divergence {
    const { memberId, voters, outgoing, learners, replicaDamage } = this.#options.replica.status();
    const configuration = { voters, outgoing, learners };
    const members = membersOf(configuration);
    const received = [...this.#reports.values()].filter(({ member }) => members.has(member));
    return findDivergence({
      leader: memberId,
      configuration,
      digests: new Map([
        ...received.map(({ member, digests }) => [member, digests] as const),
        [memberId, this.#ring.digests],
      ]),
      responsive,
      isLeaderDamaged: replicaDamage !== null,
    });
  }

  #diverged(leader: MemberId): void {
    // mark: divergence: a follower has diverged
    const { logger, replica } = this.#options;
    const message = "Replica diverged: this node's results differ from the leader's for the same log entry.";
    logger.log("error", message, { leader });
    replica.snapshots.quarantine("diverged", leader);
  }

  /**
   * Discards the reports when the term changes or this member stops leading. The reports are kept during a leadership transfer, because the
   * transfer may fail, and members do not resend a report that the leader has confirmed.
   */
  #followTerm(): void {
    const { term, role } = this.#options.replica.raft;
    if (term === this.#term && role === "leader") return;
    this.#term = term;
    this.#reports.clear();
    this.#divergedReports.clear();
    this.#undecidedSinceMs = null;
  }
}

function isNewer(one: MemberReport, other: MemberReport): boolean {
  return one.epoch === other.epoch ? one.sentMs > other.sentMs : isNewerEpoch(one.epoch, other.epoch);
}

function isSameReplica(one: MemberReport, other: MemberReport): boolean {
  return one.epoch === other.epoch && one.replicaSinceMs === other.replicaSinceMs;
}

/** True if the member has a trusted replica. A member without one cannot serve requests, so it would give up leadership at once. */
export function hasReplica({ digests }: MemberReport): boolean {
  return digests.length > 0;
}

/** True if the member has a replica that applies entries, and the space for more. */
export function canStore(report: MemberReport): boolean {
  return hasReplica(report) && report.disk === "ok" && !report.isStuck;
}

/**
 * Picks a successor for a leader that cannot do its job. Candidates are responsive voters that have a replica and satisfy `isFit`. Returns
 * the best candidate (see `successorsAmong`), or null.
 */
export function successorAmong(
  { voters, peers }: Pick<ReplicaStatus, "voters" | "peers">,
  reports: ReadonlyMap<MemberId, MemberReport>,
  isFit: (report: MemberReport) => boolean,
): MemberId | null {
  const best = successorsAmong(peers, voters).find(({ member, isActive }) => {
    const report = reports.get(member);
    return isActive && report !== undefined && hasReplica(report) && isFit(report);
  });
  return best?.member ?? null;
}
