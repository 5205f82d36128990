import type { Clock } from "../../platform/clock.ts";

/** Longer than the normal lag of a busy member, even on slow hardware. */
const BEHIND_MS = 5_000;
/** A leader's commit index is trusted only after this long, because its first heartbeats report a lower index. */
const LEADER_KNOWN_MS = 1_000;

interface ApplyPosition {
  readonly appliedIndex: number;
  /** The highest index that the member knows to be committed. */
  readonly knownCommitIndex: number;
  /** The member is the leader or follows one. */
  readonly isLed: boolean;
}

/**
 * Measures how stale a member's database is. Counting entries would not work: a thousand may apply instantly, and a hundred may take a
 * minute.
 *
 * The lag is measured in rounds (Raft thesis 4.2.1). A round starts by recording the commit index, and ends when that index is applied. The
 * database is then current as of the start of the round.
 */
export class ApplyLag {
  readonly #clock: Clock;
  /** The latest time as of which the database had all committed entries. Null if there has been no such time since startup. */
  #asOfMs: number | null = null;
  /** Null while all entries known to be committed are applied. */
  #round: { readonly toIndex: number; readonly sinceMs: number } | null = null;
  #ledSinceMs: number | null = null;

  constructor(clock: Clock) {
    this.#clock = clock;
  }

  /** Call this whenever one of the arguments may have changed, and on every message from the leader. */
  note({ appliedIndex, knownCommitIndex, isLed }: ApplyPosition): void {
    const nowMs = this.#clock.nowMs();
    this.#ledSinceMs = isLed ? (this.#ledSinceMs ?? nowMs) : null;
    if (this.#round !== null && appliedIndex >= this.#round.toIndex) {
      this.#asOfMs = this.#round.sinceMs;
      this.#round = null;
    }
    if (appliedIndex < knownCommitIndex) this.#round ??= { toIndex: knownCommitIndex, sinceMs: nowMs };
    else if (this.#ledSinceMs !== null && nowMs - this.#ledSinceMs >= LEADER_KNOWN_MS) this.#asOfMs = nowMs;
  }

  /** The lag in milliseconds. It is 0 if all known commits are applied, and infinite if the member has not caught up since startup. */
  get ms(): number {
    if (this.#round === null) return 0;
    return this.#asOfMs === null ? Number.POSITIVE_INFINITY : this.#clock.nowMs() - this.#asOfMs;
  }
}

/**
 * Returns true if the database lags too far for this member to lead or to serve useful reads. Time spent on the current batch is excluded,
 * because a slow entry is slow on every member. `isStuck` covers an entry that never finishes.
 */
export function isBehind({
  lagMs,
  stalledMs,
}: {
  readonly lagMs: number;
  readonly stalledMs: number;
}): boolean {
  return lagMs - stalledMs > BEHIND_MS;
}
