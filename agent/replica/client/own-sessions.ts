import { Semaphore } from "../../platform/async/semaphore.ts";
import { isTrivetError, type TrivetError } from "../../platform/trivet-error.ts";
import type { SessionGuard } from "../../store/data/types.ts";
import type { Deadline } from "../deadline.ts";
import { noLeader, overloaded, writeTimeout } from "../sql-errors.ts";

/** A session does one write at a time. All nodes together have `SESSIONS_MAX`, those of their clients included. */
const AT_ONCE = 64;

interface OwnSession {
  readonly id: number;
  sequence: number;
}

type Used<T> = "expired" | { readonly answer: T };

/**
 * Sessions of this node for the writes of clients that have none: where the answer of another node gets lost, such a write can be sent
 * again, and applies once (Ongaro's dissertation, 6.3). Opened when they are needed, used in turn, never closed: what nobody uses expires.
 */
export class OwnSessions {
  readonly #open: (deadline: Deadline) => Promise<number>;
  readonly #turnstile = new Semaphore(AT_ONCE);
  /** The last used one is last, and next: as few as possible stay in use. */
  #free: OwnSession[] = [];

  constructor(open: (deadline: Deadline) => Promise<number>) {
    this.#open = open;
  }

  /** Settles as `write` does. Rejects with `timeout` after the deadline, with `overloaded` or `no-leader` if it was not begun by then. */
  guard<T>(deadline: Deadline, write: (session: SessionGuard) => Promise<T>): Promise<T> {
    let late: () => TrivetError = overloaded;
    const guarded = this.#turnstile.run(async () => {
      if (deadline.hasPassed) throw overloaded();
      for (;;) {
        late = noLeader;
        const session = this.#free.pop() ?? { id: await this.#open(deadline), sequence: 0 };
        if (deadline.hasPassed) {
          // The caller was told that it was not begun.
          this.#free.push(session);
          throw noLeader();
        }
        late = writeTimeout;
        const written = await this.#use(session, write);
        if (written !== "expired") return written.answer;
        // What was used before this one has expired, too.
        this.#free = [];
      }
    });
    return deadline.race(guarded, () => late());
  }

  /** If the session has expired, nothing was done. */
  async #use<T>(session: OwnSession, write: (session: SessionGuard) => Promise<T>): Promise<Used<T>> {
    session.sequence += 1;
    try {
      const answer = await write({ id: session.id, sequence: session.sequence });
      this.#free.push(session);
      return { answer };
    } catch (error) {
      // mark: own-sessions: a session of this node had expired
      if (isTrivetError(error, "session-expired")) return "expired";
      this.#free.push(session);
      throw error;
    }
  }
}
