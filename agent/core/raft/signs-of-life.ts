import type { EntryLog } from "./entry-log.ts";
import type { LeaderMessage } from "./messages.ts";

/**
 * Distinguishes fresh messages of the current leader from stale ones. The network may deliver late or duplicate datagrams long
 * after the leader has died, and those must not delay the next election.
 *
 * Heartbeats carry increasing timestamps, so stale ones are easy to detect. Other messages count only if they arrive before the
 * first heartbeat or contain new entries.
 */
export class SignsOfLife {
  /** The send time of the newest heartbeat on the leader's clock, or null before the first heartbeat. */
  #newestMs: number | null = null;

  termBegins(): void {
    this.#newestMs = null;
  }

  /**
   * Returns true if `message` counts as fresh: a new heartbeat, or an append with entries that this member's `log` lacks. Before the first
   * heartbeat of a term, duplicates count too. That is harmless, because a leader that died so early has sent few messages.
   */
  take(message: LeaderMessage, log: EntryLog, commit: number): boolean {
    switch (message.kind) {
      case "heartbeat-request": {
        const isNew = this.#newestMs === null || message.sentMs > this.#newestMs;
        if (isNew) this.#newestMs = message.sentMs;
        return isNew;
      }
      case "append-request": {
        const last = message.entries.at(-1);
        const isAdding = last !== undefined && last.index > commit && log.term(last.index) !== last.term;
        return isAdding || this.#newestMs === null;
      }
      case "snapshot-request":
        return this.#newestMs === null;
      case "timeout-now":
        // This message asks for an election, so even a stale copy cannot delay one.
        return true;
    }
  }
}
