import { Campaign } from "./campaign.ts";
import type { Core } from "./core.ts";
import { Follower } from "./follower.ts";
import { Leader } from "./leader.ts";
import { isFromLeader, type Message, type PreVoteRequest, type VoteRequest } from "./messages.ts";
import type { Reads } from "./reads.ts";
import type { Role, Transitions } from "./role.ts";
import type { MemberId } from "./types.ts";

/**
 * The part that this member plays at the moment, and how it passes from one to another (Raft figure 4): by itself, when
 * a role ends, or by the term of a message, which goes before all that the message says (Raft 5.1).
 */
export class Roles {
  readonly #core: Core;
  readonly #reads: Reads;
  readonly #transitions: Transitions;
  #current: Role;

  constructor(core: Core, reads: Reads) {
    this.#core = core;
    this.#reads = reads;
    this.#transitions = {
      becomeFollower: (leader) => this.becomeFollower(leader),
      becomePreCandidate: () => this.#campaign("pre-candidate", false),
      becomeCandidate: (isTransfer) => this.#campaign("candidate", isTransfer),
      becomeLeader: () => this.#become(new Leader(core, this.#transitions, reads)),
    };
    this.#current = new Follower(core, this.#transitions, null);
  }

  get current(): Role {
    return this.#current;
  }

  /** Null unless this member leads. */
  get leader(): Leader | null {
    return this.#current instanceof Leader ? this.#current : null;
  }

  /** Null unless this member follows, be it nobody. */
  get follower(): Follower | null {
    return this.#current instanceof Follower ? this.#current : null;
  }

  get isCampaigning(): boolean {
    return this.#current instanceof Campaign;
  }

  becomeFollower(leader: MemberId | null): void {
    this.#become(new Follower(this.#core, this.#transitions, leader));
  }

  step(message: Message): void {
    // The sender knows no leader. It may have restarted during a pause.
    if (message.kind === "pre-vote-request") this.leader?.wake(message.from);
    if (message.term > this.#core.term && !this.#meetHigherTerm(message)) return;
    if (message.term < this.#core.term) {
      answerLowerTerm(this.#core, message);
      return;
    }
    switch (message.kind) {
      case "pre-vote-request":
      case "vote-request":
        if (answerVoteRequest(this.#core, message, this.#current.leader !== null)) {
          this.follower?.voteGranted();
        }
        if (this.isCampaigning) this.#current.step(message);
        return;
      default:
        if (isFromLeader(message) && this.isCampaigning) {
          if (!this.#core.isSignOfLife(message)) {
            // mark: raft: a leader that was given up is heard of late
            return;
          }
          this.becomeFollower(message.from);
        }
        this.#current.step(message);
    }
  }

  #become(role: Role): void {
    if (this.#current instanceof Leader) this.#reads.abort();
    this.#current = role;
  }

  #campaign(kind: "pre-candidate" | "candidate", isTransfer: boolean): void {
    const core = this.#core;
    if (kind === "candidate") {
      core.enterTerm(Math.max(core.term + 1, core.freshTerm));
      core.voteFor(core.id);
    }
    this.#become(new Campaign(core, this.#transitions, kind, { isTransfer }));
  }

  /** The sender is ahead. False if the message is to be ignored. */
  #meetHigherTerm(message: Message): boolean {
    switch (message.kind) {
      case "pre-vote-request":
        // Asks about a future term and changes nothing here; ignored while the leader is known to live.
        return !this.#current.protectsLeader;
      case "pre-vote-response":
        // Granted: it echoes the term that we asked about. Refused: the sender's own term, which is news.
        if (message.granted) return true;
        break;
      case "vote-request":
        if (this.#current.protectsLeader && !message.transfer) {
          // mark: raft: a candidate is ignored for a leader that lives
          return false;
        }
        break;
      default:
    }
    this.#core.enterTerm(message.term);
    this.becomeFollower(isFromLeader(message) ? message.from : null);
    return true;
  }
}

/** Answers that depend on no role. */

/**
 * Raft 5.2 and 5.4.1. Also given by members that do not know yet that they, or the candidate, may vote: it is the candidate's
 * configuration that counts, and its log would have brought them the same.
 *
 * True if the vote was given, which is a promise; to a pre-vote nothing is promised, and a later request is judged anew.
 */
function answerVoteRequest(core: Core, request: PreVoteRequest | VoteRequest, hasLeader: boolean): boolean {
  const { from: to } = request;
  const isFree = core.vote === to || (core.vote === null && !hasLeader);
  // A log that lacks what is committed here could only win where a disk has lost what it had confirmed.
  const isComplete =
    core.log.isCoveredBy(request.lastTerm, request.lastIndex) &&
    request.lastIndex >= core.commit &&
    request.lastTerm !== core.forkedTerm;
  if (request.kind === "pre-vote-request") {
    const granted = (request.term > core.term || isFree) && isComplete;
    // A refusal carries the own term.
    const term = granted ? request.term : core.term;
    const { id: from, freshTerm } = core;
    core.outbox.sendAfterHardState({ kind: "pre-vote-response", from, to, term, granted, freshTerm });
    return false;
  }
  const granted = isFree && isComplete;
  if (granted) core.voteFor(to);
  core.outbox.sendAfterHardState({ kind: "vote-response", from: core.id, to, term: core.term, granted });
  return granted;
}

/** The sender of `message` is behind. It hears of the present term if it would go on in vain otherwise. */
function answerLowerTerm({ id, term, outbox }: Core, message: Message): void {
  const answer = { from: id, to: message.from, term } as const;
  switch (message.kind) {
    case "append-request":
    case "snapshot-request":
      // A leader that was cut off must learn that it is deposed, or it would never let this member follow.
      outbox.sendAfterHardState({
        ...answer,
        kind: "append-response",
        index: 0,
        hint: { index: 0, term: 0 },
        committed: null,
      });
      return;
    case "heartbeat-request":
      outbox.sendAfterHardState({ ...answer, kind: "heartbeat-response", readContext: 0, sentMs: 0 });
      return;
    case "pre-vote-request":
      outbox.sendAfterHardState({ ...answer, kind: "pre-vote-response", granted: false, freshTerm: 0 });
      return;
    default:
  }
}
