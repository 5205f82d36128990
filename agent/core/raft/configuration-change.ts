import {
  type Configuration,
  EMPTY_CONFIGURATION,
  type Entry,
  type MemberId,
  type PlacedConfiguration,
} from "./types.ts";

/**
 * Membership changes by joint consensus, one at a time (Raft 6).
 *
 *     old  --changeConfiguration-->  joint (both sets decide)  --automatically, once committed-->  new
 *
 * A change that affects only learners does not alter any majority, so it takes a single entry.
 */

export interface ConfigurationTarget {
  readonly voters: readonly MemberId[];
  readonly learners: readonly MemberId[];
}

/** A larger configuration would not fit into one datagram. */
const MEMBERS_MAX = 256;

export function isJoint(configuration: Configuration): boolean {
  return configuration.outgoing.length > 0;
}

/** Returns the next configuration on the way from `current` to `target`, or the reason for a refusal. `current` must not be joint. */
export function planChange(
  current: Configuration,
  target: ConfigurationTarget,
): Configuration | "invalid-configuration" | "unchanged" {
  const { voters, learners } = target;
  const members = new Set([...voters, ...learners]);
  const isValid =
    voters.length > 0 &&
    members.size === voters.length + learners.length &&
    members.size <= MEMBERS_MAX &&
    !members.has("");
  if (!isValid) return "invalid-configuration";
  if (!isSameSet(current.voters, voters)) return { voters, outgoing: current.voters, learners };
  return isSameSet(current.learners, learners) ? "unchanged" : { voters, outgoing: [], learners };
}

export function leaveJoint({ voters, learners }: Configuration): Configuration {
  return { voters, outgoing: [], learners };
}

/** Whether both lists have the same members, in any order. Neither list may contain duplicates. */
export function isSameSet(one: readonly MemberId[], other: readonly MemberId[]): boolean {
  return one.length === other.length && one.every((member) => other.includes(member));
}

/**
 * Tracks the active configuration, which is the last one in the log, committed or not (Raft 6). Older configurations are kept as
 * a fallback in case a new leader truncates the log.
 *
 *     base (applied)   [ configuration, configuration ]   the last one is active
 *
 * `base` has been applied by the state machine, so it is never rolled back. `base` is kept even after its log entry is compacted.
 */
export class ConfigurationHistory {
  #base: PlacedConfiguration;
  #later: PlacedConfiguration[] = [];

  constructor(base: PlacedConfiguration) {
    this.#base = base;
  }

  get current(): Configuration {
    return this.#newest.configuration;
  }

  /** The configuration that becomes active again if the current one is rolled back. */
  get previous(): Configuration {
    if (this.#later.length === 0) return EMPTY_CONFIGURATION;
    return (this.#later.at(-2) ?? this.#base).configuration;
  }

  /** The log index of the current configuration, or 0 if there is none. */
  get index(): number {
    return this.#newest.index;
  }

  /** Call with every entry that is appended to the log. Entries that the state machine has already applied are ignored. */
  append(entries: readonly Entry[]): void {
    for (const { index, ...entry } of entries) {
      if (!("configuration" in entry) || index <= this.#base.index) continue;
      this.#later.push({ index, configuration: entry.configuration });
    }
  }

  /** Call when the log drops the entries from index `from` onwards. */
  truncate(from: number): void {
    this.#later = this.#later.filter(({ index }) => index < from);
  }

  /** Call when the log drops the applied entries up to `index`. The last configuration among them becomes the base. */
  compact(index: number): void {
    this.#base = this.#later.findLast((placed) => placed.index <= index) ?? this.#base;
    this.#later = this.#later.filter((placed) => placed.index > index);
  }

  /** Call when a snapshot at `index` is installed and the log keeps its later entries. `base` is the snapshot's last configuration. */
  rebase(index: number, base: PlacedConfiguration): void {
    this.compact(index);
    if (base.index > this.#base.index) this.#base = base;
  }

  /** Call when a snapshot replaces the whole log. The log's configurations are dropped, since they may never have been committed. */
  replace(base: PlacedConfiguration): void {
    this.#base = base;
    this.#later = [];
  }

  get #newest(): PlacedConfiguration {
    return this.#later.at(-1) ?? this.#base;
  }
}
