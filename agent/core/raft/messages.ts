import type { Entry, LogPosition, MemberId } from "./types.ts";

/**
 * The fields that all messages share. The network may lose, delay, duplicate and reorder messages.
 *
 * `term` is the sender's term, except in a pre-vote, where it is the term of the proposed campaign.
 */
interface Header {
  readonly from: MemberId;
  readonly to: MemberId;
  readonly term: number;
}

/** Asks for a vote without raising the term, so that an isolated member cannot depose a leader (Raft thesis 9.6). */
export interface PreVoteRequest extends Header {
  readonly kind: "pre-vote-request";
  readonly lastIndex: number;
  readonly lastTerm: number;
}

interface PreVoteResponse extends Header {
  readonly kind: "pre-vote-response";
  readonly granted: boolean;
  /** The sender's `Core.freshTerm`. The candidate campaigns in this term or a later one. */
  readonly freshTerm: number;
}

/** Raft 5.2, RequestVote. */
export interface VoteRequest extends Header {
  readonly kind: "vote-request";
  readonly lastIndex: number;
  readonly lastTerm: number;
  /** True if the old leader asked for this election. Voters then consider the request even if they have just heard from that leader. */
  readonly transfer: boolean;
}

interface VoteResponse extends Header {
  readonly kind: "vote-response";
  readonly granted: boolean;
}

/** Raft 5.3, AppendEntries. */
export interface AppendRequest extends Header {
  readonly kind: "append-request";
  readonly previousIndex: number;
  readonly previousTerm: number;
  readonly entries: readonly Entry[];
  readonly commit: number;
}

export interface AppendResponse extends Header {
  readonly kind: "append-response";
  /** If accepted, the logs match durably up to this index. If rejected, this is the `previousIndex` that did not match. */
  readonly index: number;
  /** After a rejection, the last position at which the logs may match, so the leader can skip a whole term at a time. Otherwise null. */
  readonly hint: LogPosition | null;
  /**
   * The last entry that the sender knows to be committed. A leader that lacks this entry is missing writes that were acknowledged to
   * clients. The field is null if this response simply accepts the request's entries.
   */
  readonly committed: LogPosition | null;
  /** True if the sender found that the leader lacks `committed`. The leader cannot detect that after compacting its log past the entry. */
  readonly isForked?: boolean;
}

/** Shows that the leader is alive. A heartbeat never waits in a queue behind entries. */
export interface HeartbeatRequest extends Header {
  readonly kind: "heartbeat-request";
  /** The commit index, capped at this follower's match index. */
  readonly commit: number;
  /** The leader's newest read round (Raft thesis 6.4). It only increases within a term. */
  readonly readContext: number;
  /** The send time in whole milliseconds on the leader's clock. The response echoes it. */
  readonly sentMs: number;
  /** The election timeout derived from the leader's measurements. Followers wait at least this long. */
  readonly electionMs: number;
  /** True if the follower has committed entries that the leader lacks. See `Progress`. */
  readonly isForked: boolean;
  /** Set if an idle leader offers to pause its heartbeats for this long. The follower may agree or not. See `Quiescence`. */
  readonly pauseMs?: number;
  /** True if the follower has been much slower than the other voters for some seconds. See `SlowVoters`. */
  readonly isSlow?: boolean;
  /** True if the leader needs to know how fast the other voters are without it. */
  readonly wantsPings?: boolean;
}

export interface HeartbeatResponse extends Header {
  readonly kind: "heartbeat-response";
  readonly readContext: number;
  /** Echoes `sentMs` of the request. */
  readonly sentMs: number;
  /** The sender agrees to the pause that the request offers. */
  readonly isResting?: boolean;
  /** See `Core.recentWriteMs`. Absent if it is 0. */
  readonly writeMs?: number;
  /** The answer to `wantsPings`, once the sender has one. */
  readonly withoutLeader?: QuorumLatency;
}

/** How long a follower takes to reach a quorum that excludes the leader. */
export interface QuorumLatency {
  readonly ms: number;
  readonly hasEnoughSamples: boolean;
}

/** Measures the latency between two followers. See `SlowVoters`. */
export interface PingRequest extends Header {
  readonly kind: "ping-request";
  /** The send time in whole milliseconds on the sender's clock. The response echoes it. */
  readonly sentMs: number;
}

export interface PingResponse extends Header {
  readonly kind: "ping-response";
  readonly sentMs: number;
  /** See `Core.worstWriteMs`. */
  readonly writeMs: number;
}

/**
 * Asks a follower to fetch a snapshot, because the follower needs entries that the leader has compacted (Raft 7). The snapshot is
 * transferred outside Raft. The follower then reports its new position with an `AppendResponse`.
 */
export interface SnapshotRequest extends Header {
  readonly kind: "snapshot-request";
  /** The committed position just before the leader's first retained entry. The snapshot must reach at least this position. */
  readonly baseIndex: number;
  readonly baseTerm: number;
}

/** Asks the target of a leadership transfer to campaign immediately, without a pre-vote (Raft thesis 3.10). */
interface TimeoutNow extends Header {
  readonly kind: "timeout-now";
}

export type Message =
  | PreVoteRequest
  | PreVoteResponse
  | VoteRequest
  | VoteResponse
  | AppendRequest
  | AppendResponse
  | HeartbeatRequest
  | HeartbeatResponse
  | PingRequest
  | PingResponse
  | SnapshotRequest
  | TimeoutNow;

/** Only the leader of `message.term` sends these. */
export type LeaderMessage = AppendRequest | HeartbeatRequest | SnapshotRequest | TimeoutNow;

export function isFromLeader(message: Message): message is LeaderMessage {
  return (
    message.kind === "append-request" ||
    message.kind === "heartbeat-request" ||
    message.kind === "snapshot-request" ||
    message.kind === "timeout-now"
  );
}
