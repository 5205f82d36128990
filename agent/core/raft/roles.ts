import { Campaign } from "./campaign.ts";
import type { Core } from "./core.ts";
import { Follower } from "./follower.ts";
import { Leader } from "./leader.ts";
import {
  isFromLeader,
  type Message,
  type PingRequest,
  type PreVoteRequest,
  type VoteRequest,
} from "./messages.ts";
import type { Reads } from "./reads.ts";
import type { Role, Transitions } from "./role.ts";
import type { MemberId } from "./types.ts";

/**
 * Holds the current role and performs transitions (Raft figure 4). A transition happens when a role ends itself or when a message
 * has a higher term. The term is checked before anything else in the message (Raft 5.1).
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

  get leader(): Leader | null {
    return this.#current instanceof Leader ? this.#current : null;
  }

  /** Null unless this member is a follower, with or without a known leader. */
  get follower(): Follower | null {
    return this.#current instanceof Follower ? this.#current : null;
  }

  get isCampaigning(): boolean {
    return this.#current instanceof Campaign;
  }

  becomeFollower(leader: MemberId | null): void {
    // This comes first, because the follower's first election timeout depends on whether this member is slow.
    if (this.leader?.isSlow) this.#core.pace.resigned(this.#core.nowMs);
    this.#become(new Follower(this.#core, this.#transitions, leader));
  }

  step(message: Message): void {
    // A member that requests pre-votes knows of no leader, perhaps because it restarted. So resume any paused heartbeats to that member.
    if (message.kind === "pre-vote-request") this.leader?.wake(message.from);
    if (message.term > this.#core.term && !this.#meetHigherTerm(message)) return;
    if (message.term < this.#core.term) {
      handleLowerTerm(this.#core, message);
      return;
    }
    switch (message.kind) {
      case "pre-vote-request":
      case "vote-request":
        if (handleVoteRequest(this.#core, message, this.#current.leader !== null)) {
          this.follower?.voteGranted();
        }
        if (this.isCampaigning) this.#current.step(message);
        return;
      case "ping-request":
        handlePing(this.#core, message);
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

  /** Handles a message with a higher term. Returns false if the message must be ignored. */
  #meetHigherTerm(message: Message): boolean {
    switch (message.kind) {
      case "pre-vote-request":
        // A pre-vote request never changes the local term. Ignore the request while the leader is known to be alive.
        return !this.#current.protectsLeader;
      case "pre-vote-response":
        // A granted pre-vote only echoes the term of the request. A rejection carries the sender's real term, which this member must adopt.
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

/**
 * Responds to a vote or pre-vote request (Raft 5.2 and 5.4.1). This member responds even if its own configuration says that it or the
 * candidate is not a voter, because only the candidate's configuration counts.
 *
 * Returns true if a real vote was granted. A pre-vote is not binding, so a later request is evaluated from scratch.
 */
function handleVoteRequest(core: Core, request: PreVoteRequest | VoteRequest, hasLeader: boolean): boolean {
  const { from: to } = request;
  const isFree = core.vote === to || (core.vote === null && !hasLeader);
  // Also refuse a candidate that lacks entries this member has committed. `isCoveredBy` misses that only if a disk has lost synced data.
  const isComplete =
    core.log.isCoveredBy(request.lastTerm, request.lastIndex) &&
    request.lastIndex >= core.commit &&
    request.lastTerm !== core.forkedTerm;
  if (request.kind === "pre-vote-request") {
    const granted = (request.term > core.term || isFree) && isComplete;
    // A rejection carries this member's own term.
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

function handlePing(core: Core, { from: to, sentMs }: PingRequest): void {
  const { id: from, term, worstWriteMs: writeMs } = core;
  core.outbox.sendAfterHardState({ kind: "ping-response", from, to, term, sentMs, writeMs });
}

/** Handles a message with a lower term. Responds with the current term if the sender would otherwise keep retrying. */
function handleLowerTerm({ id, term, outbox }: Core, message: Message): void {
  const response = { from: id, to: message.from, term } as const;
  switch (message.kind) {
    case "append-request":
    case "snapshot-request":
      // Notify the old leader of the newer term, so that it steps down. This member can never follow a leader of an older term.
      outbox.sendAfterHardState({
        ...response,
        kind: "append-response",
        index: 0,
        hint: { index: 0, term: 0 },
        committed: null,
      });
      return;
    case "heartbeat-request":
      outbox.sendAfterHardState({ ...response, kind: "heartbeat-response", readContext: 0, sentMs: 0 });
      return;
    case "pre-vote-request":
      outbox.sendAfterHardState({ ...response, kind: "pre-vote-response", granted: false, freshTerm: 0 });
      return;
    default:
  }
}
