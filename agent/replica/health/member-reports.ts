import { isNewerSession } from "../../bus/presence.ts";
import type { Scope } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import type { Logger } from "../../platform/logger.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import { membersOf } from "../../raft/quorum.ts";
import type { MemberId } from "../../raft/types.ts";
import type { ResultDigest } from "../../store/data/types.ts";
import { isBehind } from "../consensus/apply-lag.ts";
import { DigestRing, digestsAgree, type Judgement, judge } from "../consensus/divergence.ts";
import type { DiskState } from "../disk-state.ts";
import type { Leadership } from "../member/leadership.ts";
import type { Replica } from "../member/replica.ts";
import { isStuck } from "../member/replica-status.ts";
import { nodeIdOf } from "../member-id.ts";
import type { Transport } from "../ports.ts";
import type { SnapshotManager } from "../snapshot/snapshot-manager.ts";
import { notLeader } from "../sql-errors.ts";
import { MEMBER_REPORT, type MemberReport, VERDICT, type Verdict } from "./report-wire.ts";

/** Tells the leader how this member is; answers with what the leader thinks of its copy. */
const REPORT = "replica/report";
/** How often there may be something to report. */
const REPORT_MS = 1_000;
const REPORT_TIMEOUT_MS = 2_000;
/**
 * How long one of two that differ may go on serving until others have told who is right: several reports of each. Who answers and tells
 * nothing new takes nothing up: its disk is full, its database is stuck, or it fetches a copy, and that may be for ever.
 */
const UNDECIDED_MS = 10_000;

interface MemberReportsOptions {
  readonly replica: Pick<Replica, "status" | "onApplied" | "onInstalled"> & {
    readonly leadership: Pick<Leadership, "present" | "isLeader" | "leadsIn" | "yieldTo">;
    readonly snapshots: Pick<SnapshotManager, "quarantine">;
  };
  readonly digest: () => ResultDigest;
  readonly disk: () => DiskState;
  readonly transport: Transport;
  readonly scope: Scope;
  readonly clock: Clock;
  /** Newer at each start of this node, and the same as long as this lives: it tells whose `sentMs` are compared. */
  readonly session: number;
  readonly logger: Logger;
}

/**
 * What members tell the leader of themselves, when it changes: the running hashes of their results, how their disks are, and whether
 * their databases do anything, and keep up.
 *
 * The leader finds out by it who went another way (see `judge`). A follower that did hears of it as the answer to its report; a leader
 * that did finds it out by itself, and hands over to one of the majority: a fresh copy is the leader's, and another odd one would give
 * what it has just put out of use.
 */
export class MemberReports {
  readonly #options: MemberReportsOptions;
  readonly #ring = new DigestRing();
  /** What others told while this member leads, in `#term`. */
  readonly #reports = new Map<MemberId, MemberReport>();
  /** By their owners, the copies that are to be put out of use: in a report that is on its way they are trusted yet. */
  readonly #condemned = new Map<MemberId, MemberReport>();
  /** Since when it has not been decided who is right; null while nobody differs, or it is. */
  #undecidedSinceMs: number | null = null;
  #term = 0;
  #isReporting = false;
  /** See `MemberReport`. What is said of one copy holds for no other. */
  #copySinceMs: number;
  /** The last report that the leader agreed to. One that it did not agree to is sent again: this member may use its copy on. */
  #settled = "";

  constructor(options: MemberReportsOptions) {
    const { replica, transport, scope } = options;
    this.#options = options;
    this.#copySinceMs = this.#nowMs;
    this.#record();
    scope.defer(replica.onApplied(() => this.#record()));
    scope.defer(
      replica.onInstalled(() => {
        this.#copySinceMs = this.#nowMs;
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

  /** As they told in the present term of this member's leadership; empty if it does not lead. */
  get reports(): ReadonlyMap<MemberId, MemberReport> {
    this.#followTerm();
    return this.#reports;
  }

  get #nowMs(): number {
    return Math.floor(this.#options.clock.nowMs());
  }

  #record(): void {
    const digest = this.#options.digest();
    // Index 0: there is nothing, or it is not known at the moment.
    if (digest.index > 0) this.#ring.record(digest);
  }

  #tick(): void {
    const { replica } = this.#options;
    const { present } = replica.leadership;
    if (present === null || replica.leadership.isLeader || this.#isReporting) return;
    const { member } = present;
    const report = this.#ownReport(present.term);
    const { term, copySinceMs, disk, isStuck, isBehind, isWhole } = report;
    const state = [disk, isStuck, isBehind, isWhole, report.digests.at(-1)?.index];
    const key = `${member} ${term} ${copySinceMs} ${state}`;
    if (key === this.#settled) return;
    this.#isReporting = true;
    this.#report(member, report)
      .then((verdict) => {
        if (verdict === "same") this.#settled = key;
        if (verdict === "differs") this.#diverged(member);
      })
      .catch((error: unknown) => {
        // The leader may have changed, or be busy: the next time will do.
        if (!isTrivetError(error)) throw error;
        this.#options.logger.log("debug", "Failed to send a health report to the leader.", {
          reason: error.message,
        });
      })
      .finally(() => {
        this.#isReporting = false;
      });
  }

  async #report(leader: MemberId, report: MemberReport): Promise<Verdict> {
    const options = { timeoutMs: REPORT_TIMEOUT_MS, signal: this.#options.scope.signal };
    const answer = this.#options.transport.request(
      nodeIdOf(leader),
      REPORT,
      MEMBER_REPORT.encode(report),
      options,
    );
    const verdict = VERDICT.decode(await answer);
    // It was said of digests that this member has replaced meanwhile, or does not stand by.
    return this.#isTrusted && report.copySinceMs === this.#copySinceMs ? verdict : "unknown";
  }

  #ownReport(term: number): MemberReport {
    const { replica, session, disk } = this.#options;
    const status = replica.status();
    const digests = this.#isTrusted ? this.#ring.reported : [];
    const at = { session, sentMs: this.#nowMs, copySinceMs: this.#copySinceMs };
    const store = { disk: disk(), isStuck: isStuck(status), isBehind: isBehind(status) };
    const isWhole = this.#isTrusted && status.copyDamage === null;
    return { member: status.memberId, term, ...at, ...store, isWhole, digests };
  }

  get #isTrusted(): boolean {
    return this.#options.replica.status().copyFault === null;
  }

  #receive(fromNode: string, report: MemberReport): Verdict {
    const { replica } = this.#options;
    const { memberId, ...members } = replica.status();
    // What was told in another term may come on a slow path, also to a process that knows nothing of it.
    if (!replica.leadership.leadsIn(report.term)) throw notLeader();
    const { member } = report;
    const isKnown = nodeIdOf(member) === fromNode && membersOf(members).has(member);
    if (!isKnown)
      throw new TrivetError("not-a-member", "The reporting node is not a member of this cluster.");
    this.#followTerm();
    const known = this.#reports.get(member);
    if (known !== undefined && !isNewer(report, known)) {
      // mark: divergence: a report comes too late
      return "unknown";
    }
    // What a damaged copy was the measure of is judged anew.
    if (replica.status().copyDamage !== null) this.#condemned.clear();
    const condemned = this.#condemned.get(member);
    if (condemned !== undefined && isOfSameCopy(condemned, report)) {
      // mark: divergence: a report speaks for a copy that is to be put out of use
      this.#reports.set(member, { ...report, digests: [] });
      return "differs";
    }
    this.#reports.set(member, report);
    return this.#verdictOn(report);
  }

  #verdictOn(report: MemberReport): Verdict {
    const { replica } = this.#options;
    const { member, digests } = report;
    const judgement = this.#decide();
    switch (judgement.kind) {
      case "undecided":
        return "unknown";
      case "odd-leader":
        // mark: divergence: the leader is the odd one
        this.#options.logger.log(
          "error",
          "Replica diverged: this leader's results differ from the majority's.",
          {
            member: replica.status().memberId,
          },
        );
        replica.snapshots.quarantine("diverged", judgement.successor);
        replica.leadership.yieldTo(judgement.successor);
        return "unknown";
      case "odd-members":
        if (!judgement.members.includes(member))
          return digestsAgree(digests, this.#ring.digests) ? "same" : "unknown";
        // It puts that copy out of use. Until it tells of a fresh one it has told nothing: that may side with others about newer entries.
        this.#condemned.set(member, report);
        this.#reports.set(member, { ...report, digests: [] });
        return "differs";
    }
  }

  /** By what all that answer have told; when that takes too long, by what there is. */
  #decide(): Judgement {
    const { clock, logger, replica } = this.#options;
    const { peers } = replica.status();
    const answering = (peers ?? []).filter(({ isActive }) => isActive).map(({ member }) => member);
    const judgement = this.#judge(new Set(answering));
    if (judgement.kind !== "undecided") {
      this.#undecidedSinceMs = null;
      return judgement;
    }
    if (this.#undecidedSinceMs === null) {
      // mark: divergence: results differ, and others have yet to tell who is right
      logger.log(
        "error",
        "Replicas diverged: some members' results differ from this leader's. Waiting for a majority to decide which are correct.",
        {
          members: judgement.members,
        },
      );
      this.#undecidedSinceMs = clock.nowMs();
    }
    if (clock.nowMs() - this.#undecidedSinceMs < UNDECIDED_MS) return judgement;
    const final = this.#judge(new Set());
    // Where it cannot be decided at all, it was said.
    if (final.kind !== "undecided") this.#undecidedSinceMs = null;
    return final;
  }

  #judge(answering: ReadonlySet<MemberId>): Judgement {
    const { memberId, voters, outgoing, learners, copyDamage } = this.#options.replica.status();
    const configuration = { voters, outgoing, learners };
    const members = membersOf(configuration);
    const told = [...this.#reports.values()].filter(({ member }) => members.has(member));
    return judge({
      leader: memberId,
      configuration,
      digests: new Map([
        ...told.map(({ member, digests }) => [member, digests] as const),
        [memberId, this.#ring.digests],
      ]),
      answering,
      isLeaderDamaged: copyDamage !== null,
    });
  }

  #diverged(leader: MemberId): void {
    // mark: divergence: a follower is the odd one
    const { logger, replica } = this.#options;
    logger.log(
      "error",
      "Replica diverged: this node's results differ from the leader's for the same log entry.",
      { leader },
    );
    replica.snapshots.quarantine("diverged", leader);
  }

  /**
   * What was told to this member in an earlier term of its leadership is old. While it hands over it leads still, and goes on with what
   * it knows if nobody takes over: nobody tells twice what it has taken.
   */
  #followTerm(): void {
    const { term, role } = this.#options.replica.status();
    if (term === this.#term && role === "leader") return;
    this.#term = term;
    this.#reports.clear();
    this.#condemned.clear();
    this.#undecidedSinceMs = null;
  }
}

function isNewer(one: MemberReport, other: MemberReport): boolean {
  return one.session === other.session
    ? one.sentMs > other.sentMs
    : isNewerSession(one.session, other.session);
}

function isOfSameCopy(one: MemberReport, other: MemberReport): boolean {
  return one.session === other.session && one.copySinceMs === other.copySinceMs;
}
