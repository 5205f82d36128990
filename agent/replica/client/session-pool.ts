import { Semaphore } from "../../platform/async/semaphore.ts";
import { isTrivetError, type TrivetError } from "../../platform/trivet-error.ts";
import type { SessionGuard } from "../../store/data/types.ts";
import type { Deadline } from "../deadline.ts";
import { noLeader, overloaded, writeTimeout } from "../sql-errors.ts";

/** The limit on this node's concurrent sessions, each running one write at a time. All nodes and clients share `SESSIONS_MAX`. */
const AT_ONCE = 64;

interface PooledSession {
  readonly id: number;
  sequence: number;
}

type Used<T> = "expired" | { readonly answer: T };

/**
 * A pool of sessions for writes from clients that have no session. If the leader's response is lost, such a write can be resent and still
 * applies once (Ongaro's dissertation, 6.3). Sessions are opened on demand and reused. They are never closed, because idle sessions expire.
 */
export class SessionPool {
  readonly #open: (deadline: Deadline) => Promise<number>;
  readonly #semaphore = new Semaphore(AT_ONCE);
  /** A stack. Reusing the most recent session first keeps as few sessions alive as possible. */
  #free: PooledSession[] = [];

  constructor(open: (deadline: Deadline) => Promise<number>) {
    this.#open = open;
  }

  /** Runs `write` in a free session. At the deadline, rejects with `timeout` if it has started, else `overloaded` or `no-leader`. */
  guard<T>(deadline: Deadline, write: (session: SessionGuard) => Promise<T>): Promise<T> {
    let late: () => TrivetError = overloaded;
    const guarded = this.#semaphore.run(async () => {
      if (deadline.hasPassed) throw overloaded();
      for (;;) {
        late = noLeader;
        const session = this.#free.pop() ?? { id: await this.#open(deadline), sequence: 0 };
        if (deadline.hasPassed) {
          // The caller already got an error saying that the write never started.
          this.#free.push(session);
          throw noLeader();
        }
        late = writeTimeout;
        const written = await this.#use(session, write);
        if (written !== "expired") return written.answer;
        // The free sessions have been idle even longer, so they have expired too.
        this.#free = [];
      }
    });
    return deadline.race(guarded, () => late());
  }

  /** Returns "expired" if the session has expired. The write was then not applied. */
  async #use<T>(session: PooledSession, write: (session: SessionGuard) => Promise<T>): Promise<Used<T>> {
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
