/** The data types of Raft. The log stores them and the replica sends them. */

/** Identifies one incarnation of a node's Raft data. The id is opaque, and is never reused after its log is lost. */
export type MemberId = string;

/**
 * The voters and learners of the cluster (Raft 6). If `outgoing` is not empty, the configuration is joint, and every decision
 * needs a majority of both `voters` and `outgoing`.
 *
 * A configuration takes effect as soon as it is in the log, committed or not.
 */
export interface Configuration {
  readonly voters: readonly MemberId[];
  readonly outgoing: readonly MemberId[];
  readonly learners: readonly MemberId[];
}

/** The configuration of a member that has not heard from a cluster yet. Such a member may vote but never campaigns. */
export const EMPTY_CONFIGURATION: Configuration = { voters: [], outgoing: [], learners: [] };

/** A configuration and the index of its log entry. */
export interface PlacedConfiguration {
  readonly index: number;
  readonly configuration: Configuration;
}

export const NO_CONFIGURATION: PlacedConfiguration = { index: 0, configuration: EMPTY_CONFIGURATION };

/** Identifies the entry that was created at `index` in `term`. (0, 0) is the position before the first entry. */
export interface LogPosition {
  readonly index: number;
  readonly term: number;
}

interface EntryPosition {
  /** Indexes start at 1 and are contiguous. */
  readonly index: number;
  readonly term: number;
}

/** The first entry of a leader's term. Committing it also commits the entries of older terms (Raft 5.4.2). */
interface NoopEntry extends EntryPosition {
  readonly kind: "noop";
}

export interface ConfigurationEntry extends EntryPosition {
  readonly kind: "configuration";
  readonly configuration: Configuration;
}

export interface CommandEntry extends EntryPosition {
  readonly kind: "command";
  /** Raft does not interpret these bytes. */
  readonly command: Uint8Array;
}

export type Entry = NoopEntry | ConfigurationEntry | CommandEntry;

/** The state that must survive a crash, apart from the entries (Raft figure 2, persistent state). */
export interface HardState {
  readonly term: number;
  /** The candidate that this member voted for in `term`. */
  readonly vote: MemberId | null;
  /** An index known to be committed. It only speeds up startup, so it needs no sync of its own. */
  readonly commit: number;
}

export const INITIAL_HARD_STATE: HardState = { term: 0, vote: null, commit: 0 };

/** Limits on sending and batching. Smaller values are slower but equally safe, so tests and the simulator scale them down. */
export interface RaftLimits {
  /** The maximum size of the entries in one append. A single larger entry is still sent. */
  readonly appendBytesMax: number;
  /** The limits on unacknowledged appends, per peer. */
  readonly inFlightMessagesMax: number;
  readonly inFlightBytesMax: number;
  /** The leader holds back up to this many bytes of commands while the previous batch is uncommitted. 0 disables batching. */
  readonly gatheredBytesMax: number;
  /** The leader refuses proposals while its uncommitted entries exceed this size. */
  readonly uncommittedBytesMax: number;
}

export const DEFAULT_RAFT_LIMITS: RaftLimits = {
  // An append of this size fits into one bus datagram, including the envelope.
  appendBytesMax: 48 * 1024,
  inFlightMessagesMax: 128,
  inFlightBytesMax: 1024 * 1024,
  gatheredBytesMax: 32 * 1024,
  uncommittedBytesMax: 16 * 1024 * 1024,
};
