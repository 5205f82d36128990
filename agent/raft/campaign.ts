import type { Core } from "./core.ts";
import type { Message } from "./messages.ts";
import { blocksQuorum, hasQuorum, votersOf } from "./quorum.ts";
import type { Role, Transitions } from "./role.ts";
import type { MemberId } from "./types.ts";

/** The least wait after a vote that may be split, as a share of the election timeout. */
const SPLIT_VOTE_SHARE = 0.1;

/**
 * Asking for votes, first without and then with a new term: pre-candidate (Raft thesis 9.6) and candidate (Raft 5.2).
 *
 * Answers are kept by member, so that a doubled one counts once. Requests are repeated to those who have not
 * answered: the network loses datagrams, and a voter that still protected the old leader may have changed its mind.
 */
export class Campaign implements Role {
  readonly kind: "pre-candidate" | "candidate";
  readonly leader = null;
  readonly protectsLeader = false;
  readonly #core: Core;
  readonly #transitions: Transitions;
  readonly #isTransfer: boolean;
  readonly #answers = new Map<MemberId, boolean>();
  /** Other candidates of this term that have a higher id. */
  readonly #rivals = new Set<MemberId>();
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
    this.#askVoters();
  }

  get deadlineMs(): number {
    return Math.min(this.#endMs, this.#repeatMs);
  }

  tick(): void {
    if (this.#core.nowMs >= this.#endMs) {
      // mark: raft: an election is not decided in time
      // Split vote or no quorum in reach: from the start, with a fresh random timeout.
      if (this.#core.mayCampaign) this.#transitions.becomePreCandidate();
      else this.#transitions.becomeFollower(null);
      return;
    }
    this.#repeatMs = this.#core.nowMs + this.#core.timing.heartbeatMs;
    this.#askVoters();
  }

  flush(): void {
    // Requests leave when they are made.
  }

  step(message: Message): void {
    switch (message.kind) {
      case "pre-vote-response":
        // A grant echoes the term that it was asked about: one of an earlier campaign says nothing.
        if (this.kind !== "pre-candidate" || (message.granted && message.term !== this.#core.term + 1))
          return;
        this.#core.freshTerm = Math.max(this.#core.freshTerm, message.freshTerm);
        this.#count(message.from, message.granted);
        return;
      case "vote-response":
        if (this.kind !== "candidate") {
          if (message.granted) this.#backOff();
          return;
        }
        if (this.#rivals.has(message.from)) this.#endSoon();
        this.#count(message.from, message.granted);
        return;
      case "vote-request":
        if (this.kind === "candidate" && this.#core.id < message.from) this.#rivals.add(message.from);
        return;
      default:
      // Answers to an earlier role of this member: of no use any more.
    }
  }

  /**
   * Two candidates of one term may split the vote. The one with the lower id tries again soon, and the other waits as usual. The rival's
   * refusal has shown how long a vote takes here. The other voters get twice as long, or the next try would unseat the one they elect.
   */
  #endSoon(): void {
    const { nowMs, timing } = this.#core;
    const waitMs = Math.max(timing.electionMs * SPLIT_VOTE_SHARE, 2 * (nowMs - this.#startMs));
    this.#endMs = Math.min(this.#endMs, nowMs + waitMs);
  }

  /** Once in a campaign, since the network may double a vote. */
  #backOff(): void {
    if (!this.#hasBackedOff) this.#core.pace.backOff();
    this.#hasBackedOff = true;
  }

  #count(member: MemberId, granted: boolean): void {
    // The first answer stands; the network may have doubled it.
    if (this.#answers.has(member)) return;
    this.#answers.set(member, granted);
    const { configuration } = this.#core;
    if (hasQuorum(configuration, (voter) => this.#answers.get(voter) === true)) {
      if (this.kind === "pre-candidate") this.#transitions.becomeCandidate(this.#isTransfer);
      else this.#transitions.becomeLeader();
    } else if (blocksQuorum(configuration, (voter) => this.#answers.get(voter) === false)) {
      this.#transitions.becomeFollower(null);
    }
  }

  #askVoters(): void {
    const core = this.#core;
    const { lastIndex, lastTerm } = core.log;
    for (const to of votersOf(core.configuration)) {
      if (this.#answers.has(to)) continue;
      if (this.kind === "pre-candidate") {
        // Nothing durable is promised, so it may leave at once, the own answer included.
        const term = core.term + 1;
        core.outbox.send(
          to === core.id
            ? { kind: "pre-vote-response", from: core.id, to, term, granted: true, freshTerm: 0 }
            : { kind: "pre-vote-request", from: core.id, to, term, lastIndex, lastTerm },
        );
      } else {
        // Held until the own vote is durable. The log need not be: a crash ends the candidacy, and what it takes of the log this
        // member has acknowledged to nobody.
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
