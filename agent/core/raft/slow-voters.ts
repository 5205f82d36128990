import type { Core } from "./core.ts";
import { RoundTrips } from "./latency.ts";
import type { PingResponse, QuorumLatency } from "./messages.ts";
import type { Peers } from "./peers.ts";
import type { Progress, Slowness } from "./progress.ts";
import { hasQuorum, quorumLatency, votersOf } from "./quorum.ts";
import type { MemberId } from "./types.ts";

/**
 * Tells one slow voter from a slow cluster. A voter is slow if its latency is high, and several times that of a quorum without it. Its
 * *latency* is its round-trip time or its disk's write time, whichever is longer.
 *
 * The leader can compare its followers by itself. But its own bad link looks to it like a slow network. So while its latency is high, it
 * asks the followers to ping each other, and they report how fast they would be without it:
 *
 *     leader -- heartbeat, "ping the others" --> follower -- ping --> other voters
 *     leader <-- response, "a quorum without you takes 2 ms" -- follower
 *
 * That figure limits the election timeout (see `Pace`), and tells the leader whether it should resign. A voter's typical latency is compared
 * with the others' worst, so that chance does not single anyone out when all of them are slow. Safety never depends on any of this.
 */

/** A voter is slow if its latency exceeds that of a quorum without it by this factor. */
const SLOW_FACTOR = 3;
/** A follower still counts as slow for this many election timeouts after it last was, because a bad link has good moments. */
const REMEMBERED_TIMEOUTS = 10;
/** A follower is reported once it has been slow for this many election timeouts. The samples of a single outage are gone by then. */
const LASTING_TIMEOUTS = 6;

/** See `Pings.deadlineMs`. */
const TIMED_ROUNDS = 20;

const NEVER = Number.POSITIVE_INFINITY;

/** The leader's side of the comparison. */
export class SlowVoters {
  readonly #core: Core;
  readonly #peers: Peers;
  /** What the followers have reported since the leader began to ask. Null while it does not ask. */
  #reports: Map<MemberId, QuorumLatency> | null = null;
  #isLeaderSlow = false;
  #updatedMs = Number.NEGATIVE_INFINITY;

  constructor(core: Core, peers: Peers) {
    this.#core = core;
    this.#peers = peers;
  }

  get wantsPings(): boolean {
    return this.#reports !== null;
  }

  get isLeaderSlow(): boolean {
    return this.#isLeaderSlow;
  }

  reported(member: MemberId, latency: QuorumLatency): void {
    this.#reports?.set(member, latency);
  }

  /** Compares the voters again, and adapts the leader's `Pace`. Call before sending heartbeats. */
  update(): void {
    const { configuration, nowMs, timing, pace } = this.#core;
    // Reads cause thousands of heartbeats a second, and the measurements do not change that often.
    if (nowMs < this.#updatedMs + timing.heartbeatMs / 2) return;
    this.#updatedMs = nowMs;
    const voters = votersOf(configuration);
    for (const [member, progress] of this.#peers.others())
      progress.slowness = voters.has(member) ? this.#judgeFollower(member, progress) : null;
    this.#judgeLeader();
    pace.lead(this.#peers.quorumRttMs("typicalMs"), this.#withoutLeaderMs);
  }

  #judgeFollower(member: MemberId, { roundTrips, writeMs, slowness }: Progress): Slowness | null {
    const { configuration, id, nowMs, timing, pace } = this.#core;
    const rttMs = roundTrips.hasEnoughSamples ? (roundTrips.typicalMs ?? 0) : 0;
    const othersMs = quorumLatency(configuration, (voter) => {
      if (voter === id) return pace.writes.worstMs;
      if (voter === member || !this.#peers.isActive(voter)) return NEVER;
      const other = this.#peers.of(voter);
      return Math.max(other.roundTrips.worstMs ?? NEVER, other.writeMs);
    });
    if (!this.#isSlow(Math.max(rttMs, writeMs), othersMs))
      return slowness && nowMs - slowness.lastMs <= REMEMBERED_TIMEOUTS * timing.electionMs ? slowness : null;
    // mark: raft: a follower is slow
    const { sinceMs = nowMs } = slowness ?? {};
    const isLasting = nowMs - sinceMs >= LASTING_TIMEOUTS * timing.electionMs;
    return { cause: writeMs > rttMs ? "disk" : "network", sinceMs, lastMs: nowMs, isLasting };
  }

  #judgeLeader(): void {
    const { configuration, id, pace, recentWriteMs } = this.#core;
    const latencyMs = (kind: "typicalMs" | "worstMs"): number =>
      Math.max(recentWriteMs, this.#peers.quorumRttMs(kind) ?? 0);
    // Ask at the first sign of trouble, so that the reports are ready when it turns out to last.
    this.#reports = latencyMs("worstMs") > pace.normalMsMax ? (this.#reports ?? new Map()) : null;
    const othersMs = quorumLatency(configuration, (voter) => {
      const report = voter === id ? undefined : this.#reports?.get(voter);
      return report?.hasEnoughSamples ? report.ms : NEVER;
    });
    this.#isLeaderSlow = this.#isSlow(latencyMs("typicalMs"), othersMs);
  }

  /** The latency of the fastest quorum without the leader, as far as it is known. Infinity if there is none, and null before any report. */
  get #withoutLeaderMs(): number | null {
    const { configuration, id } = this.#core;
    if (!hasQuorum(configuration, (voter) => voter !== id)) return NEVER;
    if (!this.#reports?.size) return null;
    return quorumLatency(configuration, (voter) =>
      voter === id ? NEVER : (this.#reports?.get(voter)?.ms ?? 0),
    );
  }

  #isSlow(ownMs: number, othersMs: number): boolean {
    return ownMs > Math.max(this.#core.pace.normalMsMax, SLOW_FACTOR * othersMs);
  }
}

/** A follower's side of the comparison: it pings the other voters for as long as the leader asks for that. */
export class Pings {
  readonly #core: Core;
  readonly #leader: MemberId;
  readonly #voters = new Map<MemberId, { readonly roundTrips: RoundTrips; writeMs: number }>();
  #rounds = 0;
  #dueMs = 0;

  constructor(core: Core, leader: MemberId) {
    this.#core = core;
    this.#leader = leader;
  }

  /** The first rounds have a timer, because few heartbeats of a slow leader may arrive. Later ones follow the heartbeats, and pause with them. */
  get deadlineMs(): number {
    return this.#rounds < TIMED_ROUNDS ? this.#dueMs : NEVER;
  }

  /** The latency of the fastest quorum without the leader. Null until the first round has had time to finish. */
  get latency(): QuorumLatency | null {
    const { configuration, id, nowMs, timing, pace, worstWriteMs } = this.#core;
    if (pace.isUnderSuspicion(nowMs)) return { ms: timing.electionMaxMs, hasEnoughSamples: true };
    if (this.#rounds < 2) return null;
    const ms = quorumLatency(configuration, (voter) => {
      if (voter === id) return 0;
      const { roundTrips, writeMs = 0 } = this.#voters.get(voter) ?? {};
      return roundTrips ? Math.max(roundTrips.worstMs ?? 0, roundTrips.waitedMs(nowMs), writeMs) : NEVER;
    });
    const isMeasured = (voter: MemberId) =>
      this.#voters.get(voter)?.roundTrips.hasEnoughSamples ?? voter === id;
    return {
      ms: Math.ceil(Math.min(Math.max(ms, worstWriteMs), timing.electionMaxMs)),
      hasEnoughSamples: hasQuorum(configuration, isMeasured),
    };
  }

  sendIfDue(): void {
    const { configuration, id, term, nowMs, timing, outbox } = this.#core;
    if (nowMs < this.#dueMs) return;
    this.#rounds += 1;
    this.#dueMs = nowMs + timing.heartbeatMs;
    const sentMs = Math.floor(nowMs);
    for (const to of votersOf(configuration)) {
      if (to === id || to === this.#leader) continue;
      const voter = this.#voters.getOrInsertComputed(to, () => ({
        roundTrips: new RoundTrips(),
        writeMs: 0,
      }));
      voter.roundTrips.sent(sentMs, timing.heartbeatMs);
      outbox.sendAfterHardState({ kind: "ping-request", from: id, to, term, sentMs });
    }
  }

  responded({ from, sentMs, writeMs }: PingResponse): void {
    const voter = this.#voters.get(from);
    if (voter === undefined) return;
    voter.roundTrips.echoed(sentMs, this.#core.nowMs);
    voter.writeMs = writeMs;
  }
}
