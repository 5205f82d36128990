import { invariant } from "../../platform/invariant.ts";
import type { Core } from "./core.ts";
import { entryBytes } from "./entry-log.ts";
import { Progress, type ProgressState, type Slowness } from "./progress.ts";
import { hasQuorum, membersOf, quorumLatency, quorumWatermark, votersOf } from "./quorum.ts";
import type { MemberId } from "./types.ts";

/** A peer counts as silent after this many election timeouts without a response. Load alone never causes such a long delay. */
const SILENT_TIMEOUTS = 8;
const LATE_TIMEOUTS = 0.25;

/** The leader's view of a peer, used for status output and for choosing voters. */
export interface PeerStatus {
  readonly member: MemberId;
  /** Entries up to this index are durable on the peer. */
  readonly match: number;
  readonly next: number;
  readonly state: ProgressState;
  /** The peer has responded within the last election timeout, not counting an agreed pause. */
  readonly isActive: boolean;
  /** The peer has missed a heartbeat or two. */
  readonly isLate?: true;
  /** The peer has not responded for `SILENT_TIMEOUTS` election timeouts. */
  readonly isSilent?: true;
  /** The peer has agreed to a pause that has not ended yet. */
  readonly isResting: boolean;
  /** See `RoundTrips.typicalMs`. */
  readonly rttMs: number | null;
  /** Set if the peer is much slower than the other voters. */
  readonly slowness?: Slowness;
}

/** Returns the peers that are among `voters`, the best next leader first: responsive, not slow, and with the longest log. */
export function successorsAmong(
  peers: readonly PeerStatus[] | null,
  voters: readonly MemberId[],
): readonly PeerStatus[] {
  const rank = ({ isActive, slowness, match }: PeerStatus): number =>
    !isActive ? -2 : slowness ? -1 : match;
  return (peers ?? []).filter(({ member }) => voters.includes(member)).sort((a, b) => rank(b) - rank(a));
}

/**
 * Tracks the progress of every member that the leader replicates to, including itself, and computes quorum values.
 *
 * A removed member keeps receiving the log for a while, so that it learns of its removal. It is not part of any quorum.
 */
export class Peers {
  readonly #core: Core;
  readonly #progress = new Map<MemberId, Progress>();
  /** The removed members. `index` is the entry that removed the member. Once that entry commits, the member is kept until `untilMs`. */
  readonly #departing = new Map<MemberId, { readonly index: number; readonly untilMs: number | null }>();

  constructor(core: Core) {
    this.#core = core;
    this.#add(core.id, core.log.lastIndex + 1);
    for (const member of membersOf(core.configuration)) this.#add(member, core.log.lastIndex + 1);
  }

  /** Call when the active configuration changes. */
  followConfiguration(): void {
    const { configuration, configurationIndex, id } = this.#core;
    const members = membersOf(configuration);
    for (const member of members) {
      this.#departing.delete(member);
      this.#add(member, configurationIndex);
    }
    for (const member of this.#progress.keys()) {
      if (member === id || members.has(member) || this.#departing.has(member)) continue;
      this.#departing.set(member, { index: configurationIndex, untilMs: null });
    }
  }

  /** Forgets removed members that have had enough time to learn of their removal. */
  forgetDeparted(): void {
    const { commit, nowMs, timing } = this.#core;
    for (const [member, { index, untilMs }] of this.#departing) {
      if (commit < index) continue;
      if (untilMs === null) this.#departing.set(member, { index, untilMs: nowMs + 2 * timing.electionMs });
      else if (nowMs >= untilMs) {
        this.#departing.delete(member);
        this.#progress.delete(member);
      }
    }
  }

  *others(): Generator<readonly [MemberId, Progress]> {
    for (const peer of this.#progress) if (peer[0] !== this.#core.id) yield peer;
  }

  /** Returns undefined if the leader does not replicate to `member`. */
  find(member: MemberId): Progress | undefined {
    return this.#progress.get(member);
  }

  of(member: MemberId): Progress {
    const progress = this.#progress.get(member);
    invariant(progress !== undefined, `the leader keeps no progress of ${member}`);
    return progress;
  }

  /** Returns the highest index that is durable on a quorum. */
  quorumMatch(): number {
    return quorumWatermark(this.#core.configuration, (voter) => this.of(voter).match);
  }

  /**
   * Returns the commit limit for a cluster with a single voter. Such a voter waits for a learner to store each entry, so that acknowledged
   * writes exist on two disks. The limit is the highest match index among the active learners that have all committed entries. It is
   * infinity if there is no such learner, or if there are several voters.
   */
  secondReplicaMatch(): number {
    const { configuration, commit } = this.#core;
    if (votersOf(configuration).size > 1) return Number.POSITIVE_INFINITY;
    const near = configuration.learners.filter(
      (each) => this.of(each).match >= commit && this.isActive(each),
    );
    return near.length === 0
      ? Number.POSITIVE_INFINITY
      : Math.max(...near.map((each) => this.of(each).match));
  }

  /** Returns the newest round of heartbeats for reads (see `Reads`) that a quorum has confirmed. `own` is the leader's current round. */
  quorumReadContext(own: number): number {
    return quorumWatermark(this.#core.configuration, (voter) =>
      voter === this.#core.id ? own : this.#isForked(voter) ? 0 : this.of(voter).readContext,
    );
  }

  hearsQuorum(): boolean {
    return hasQuorum(
      this.#core.configuration,
      (voter) => voter === this.#core.id || (this.isActive(voter) && !this.#isForked(voter)),
    );
  }

  /** Returns the round-trip time within which a quorum responds, or null if unknown. See `RoundTrips` for the two kinds. */
  quorumRttMs(kind: "typicalMs" | "worstMs"): number | null {
    const rttMs = quorumLatency(this.#core.configuration, (voter) => {
      if (voter === this.#core.id) return 0;
      return (this.isActive(voter) ? this.of(voter).roundTrips[kind] : null) ?? Number.POSITIVE_INFINITY;
    });
    return Number.isFinite(rttMs) ? rttMs : null;
  }

  /** Whether `member` has responded within the last `timeouts` election timeouts, not counting an agreed pause. */
  isActive(member: MemberId, timeouts = 1): boolean {
    const { nowMs, timing } = this.#core;
    const { heardMs, quiescence } = this.of(member);
    return nowMs - Math.max(heardMs, quiescence.endMs) <= timeouts * timing.electionMs;
  }

  /** The earliest time at which a peer's heartbeat pause ends. It is in the past if any peer is not paused, and infinity without peers. */
  get pauseEndMs(): number {
    let endMs = Number.POSITIVE_INFINITY;
    for (const [, { quiescence }] of this.others()) endMs = Math.min(endMs, quiescence.endMs);
    return endMs;
  }

  endPauses(): void {
    for (const [, { quiescence }] of this.others()) quiescence.end(this.#core.nowMs);
  }

  /** Returns the voters that could take over as leader, best first. In a joint configuration, only the new voter set counts. */
  successors(): readonly MemberId[] {
    const { configuration } = this.#core;
    return successorsAmong(this.status(), configuration.voters).map(({ member }) => member);
  }

  status(): readonly PeerStatus[] {
    return [...this.others()]
      .filter(([member]) => !this.#departing.has(member))
      .map(([member, { match, next, state, roundTrips, quiescence, slowness }]) => {
        const isResting = this.#core.nowMs < quiescence.endMs;
        const silence = !this.isActive(member, SILENT_TIMEOUTS) && { isSilent: true as const };
        const delay = !this.isActive(member, LATE_TIMEOUTS) && { isLate: true as const };
        const isActive = this.isActive(member);
        const rttMs = roundTrips.typicalMs;
        const signs = { ...delay, ...silence, ...(slowness && { slowness }) };
        return { member, match, next, state, rttMs, isActive, isResting, ...signs };
      });
  }

  #isForked(member: MemberId): boolean {
    return this.of(member).state === "forked";
  }

  #add(member: MemberId, next: number): void {
    if (this.#progress.has(member)) return;
    this.#progress.set(member, new Progress({ next, nowMs: this.#core.nowMs, limits: this.#core.limits }));
  }
}

interface Heartbeats {
  readonly readContext: number;
  /** The end of the pause to offer to the peers that have the whole log, or null. */
  readonly pauseEndMs: number | null;
  /** The time at which these heartbeats should have been sent. */
  readonly dueMs: number;
  readonly wantsPings: boolean;
}

/** Sends the leader's requests to its peers: appends, heartbeats and snapshot requests. */
export class Replicator {
  readonly #core: Core;
  readonly #peers: Peers;

  constructor(core: Core, peers: Peers) {
    this.#core = core;
    this.#peers = peers;
  }

  /** Sends entries to every peer whose next index is at most `index`, as far as its in-flight window allows. */
  sendEntries(index: number): void {
    for (const [to, progress] of this.#peers.others()) {
      while (progress.next <= index && progress.canSend) this.#send(to, progress);
    }
  }

  /** Sends a heartbeat to every peer that is not paused. */
  sendHeartbeats({ readContext, pauseEndMs, dueMs, wantsPings }: Heartbeats): void {
    const { id, term, commit, outbox, nowMs, pace, log } = this.#core;
    const sentMs = Math.floor(nowMs);
    const electionMs = Math.ceil(pace.timing.electionMs);
    const header = { kind: "heartbeat-request", from: id, term, readContext, sentMs, electionMs } as const;
    for (const [to, { match, state, quiescence, roundTrips, slowness }] of this.#peers.others()) {
      if (nowMs < quiescence.endMs) continue;
      roundTrips.sent(sentMs, pace.timing.heartbeatMs, dueMs);
      // A slow peer gets no pause, so that its recovery shows soon.
      const offered = quiescence.sent(sentMs, match === log.lastIndex && !slowness ? pauseEndMs : null);
      outbox.send({
        to,
        commit: Math.min(commit, match),
        isForked: state === "forked",
        ...header,
        ...(offered !== null && { pauseMs: offered - sentMs }),
        ...(slowness?.isLasting && { isSlow: true }),
        ...(wantsPings && { wantsPings }),
      });
    }
  }

  /**
   * Resends to a peer that responds to heartbeats but lags, since an append may have been lost. Retries are rate-limited, because reads
   * cause many heartbeat responses, and a retry for each one would flood a follower that has a slow disk.
   */
  maybeRetry(to: MemberId, progress: Progress): void {
    const { log, nowMs, timing } = this.#core;
    if (progress.state === "forked") return;
    if (progress.match >= log.lastIndex || !progress.maybeRetry(nowMs, timing.heartbeatMs / 2)) return;
    if (progress.state === "snapshot") this.#sendSnapshotRequest(to);
    else this.#send(to, progress);
  }

  #send(to: MemberId, progress: Progress): void {
    const { log, term, commit, id, outbox, limits } = this.#core;
    const previousIndex = progress.next - 1;
    if (previousIndex < log.base.index) {
      // mark: raft: a follower needs entries that the log has forgotten
      progress.becomeSnapshot();
      this.#sendSnapshotRequest(to);
      return;
    }
    const previousTerm = log.term(previousIndex);
    invariant(previousTerm !== undefined, `${to} is to get entry ${progress.next}, beyond the log`);
    const entries = progress.canSend ? log.slice(progress.next, log.lastIndex, limits.appendBytesMax) : [];
    const bytes = entries.reduce((sum, entry) => sum + entryBytes(entry), 0);
    progress.sent(previousIndex + entries.length, bytes);
    const kind = "append-request";
    outbox.send({ kind, from: id, to, term, previousIndex, previousTerm, entries, commit });
  }

  #sendSnapshotRequest(to: MemberId): void {
    const { id, term, log, outbox } = this.#core;
    const { index: baseIndex, term: baseTerm } = log.base;
    outbox.send({ kind: "snapshot-request", from: id, to, term, baseIndex, baseTerm });
  }
}
