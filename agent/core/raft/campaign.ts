import type { Core } from "./core.ts";
import type { Message } from "./messages.ts";
import { blocksQuorum, hasQuorum, votersOf } from "./quorum.ts";
import type { Role, Transitions } from "./role.ts";
import type { MemberId } from "./types.ts";

/** The minimum time that `#endSoon` leaves a campaign to finish, as a fraction of the election timeout. */
const SPLIT_VOTE_SHARE = 0.1;

/**
 * The pre-candidate (Raft thesis 9.6) and candidate (Raft 5.2) roles. Only the candidate raises its term.
 *
 * Responses are stored per member, so a duplicate counts once. Requests are resent to voters that have not responded, because the network
 * loses datagrams. Also, a voter ignores requests while it believes that the old leader is alive, and may accept one later.
 */
export class Campaign implements Role {
  readonly kind: "pre-candidate" | "candidate";
  readonly leader = null;
  readonly protectsLeader = false;
  readonly #core: Core;
  readonly #transitions: Transitions;
  readonly #isTransfer: boolean;
  readonly #responses = new Map<MemberId, boolean>();
  /** Other candidates of this term that have a higher id. */
  readonly #competitors = new Set<MemberId>();
  readonly #startMs: number;
  #endMs: number;
  #repeatMs: number;
  #hasBackedOff = false;

  constructor(
    core: Core,
    transitions: Transitions,
    kind: "pre-candidate" | "candidate",
    options: { readonly isTransfer: boolean },
  ) {
    this.kind = kind;
    this.#core = core;
    this.#transitions = transitions;
    this.#isTransfer = options.isTransfer;
    this.#startMs = core.nowMs;
    this.#endMs = core.nowMs + core.drawElectionMs();
    this.#repeatMs = core.nowMs + core.timing.heartbeatMs;
    this.#requestVotes();
  }

  get deadlineMs(): number {
    return Math.min(this.#endMs, this.#repeatMs);
  }

  tick(): void {
    if (this.#core.nowMs >= this.#endMs) {
      // mark: raft: an election is not decided in time
      // The vote was split or no quorum is reachable. Start over with a new random timeout.
      if (this.#core.mayCampaign) this.#transitions.becomePreCandidate();
      else this.#transitions.becomeFollower(null);
      return;
    }
    this.#repeatMs = this.#core.nowMs + this.#core.timing.heartbeatMs;
    this.#requestVotes();
  }

  flush(): void {
    // A campaign sends its requests immediately, so there is nothing to flush.
  }

  step(message: Message): void {
    switch (message.kind) {
      case "pre-vote-response":
        // A grant echoes the requested term. Ignore grants from an earlier campaign.
        if (this.kind !== "pre-candidate" || (message.granted && message.term !== this.#core.term + 1))
          return;
        this.#core.freshTerm = Math.max(this.#core.freshTerm, message.freshTerm);
        this.#count(message.from, message.granted);
        return;
      case "vote-response":
        if (this.kind !== "candidate") {
          this.#backOff();
          return;
        }
        if (this.#competitors.has(message.from)) this.#endSoon();
        this.#count(message.from, message.granted);
        return;
      case "vote-request":
        if (this.kind === "candidate" && this.#core.id < message.from) this.#competitors.add(message.from);
        return;
      default:
      // Ignore responses to requests that this member sent in an earlier role.
    }
  }

  /**
   * Shortens this campaign, because a rival in the same term may split the vote. Only the candidate with the lower ID does this. The
   * rival's rejection has just arrived, so the time since the campaign began is about one round of voting. The campaign continues for twice
   * that time, because an earlier retry could depose a leader that the voters are about to elect.
   */
  #endSoon(): void {
    const { nowMs, timing } = this.#core;
    const waitMs = Math.max(timing.electionMs * SPLIT_VOTE_SHARE, 2 * (nowMs - this.#startMs));
    this.#endMs = Math.min(this.#endMs, nowMs + waitMs);
  }

  /**
   * Lengthens the election timeout after a vote has arrived too late. A rejection counts too, because two candidates on a slow link
   * get nothing else until their timeouts are further apart than a round trip. Acts once per campaign, because votes may be duplicated.
   */
  #backOff(): void {
    if (!this.#hasBackedOff) this.#core.pace.backOff();
    this.#hasBackedOff = true;
  }

  #count(member: MemberId, granted: boolean): void {
    // Only the first response counts. The network may duplicate it.
    if (this.#responses.has(member)) return;
    this.#responses.set(member, granted);
    const { configuration } = this.#core;
    if (hasQuorum(configuration, (voter) => this.#responses.get(voter) === true)) {
      if (this.kind === "pre-candidate") this.#transitions.becomeCandidate(this.#isTransfer);
      else this.#transitions.becomeLeader();
    } else if (blocksQuorum(configuration, (voter) => this.#responses.get(voter) === false)) {
      this.#transitions.becomeFollower(null);
    }
  }

  #requestVotes(): void {
    const core = this.#core;
    const { lastIndex, lastTerm } = core.log;
    for (const to of votersOf(core.configuration)) {
      if (this.#responses.has(to)) continue;
      if (this.kind === "pre-candidate") {
        // A pre-vote promises nothing durable, so these messages need not wait for the disk.
        const term = core.term + 1;
        core.outbox.send(
          to === core.id
            ? { kind: "pre-vote-response", from: core.id, to, term, granted: true, freshTerm: 0 }
            : { kind: "pre-vote-request", from: core.id, to, term, lastIndex, lastTerm },
        );
      } else {
        // Send only after this member's own vote is durable. The log need not be durable, because a crash ends the candidacy and loses only
        // entries that this member has never acknowledged.
        const { term } = core;
        core.outbox.sendAfterHardState(
          to === core.id
            ? { kind: "vote-response", from: core.id, to, term, granted: true }
            : {
                kind: "vote-request",
                from: core.id,
                to,
                term,
                lastIndex,
                lastTerm,
                transfer: this.#isTransfer,
              },
        );
      }
    }
  }
}
