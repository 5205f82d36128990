import { setTimeout as delay } from "node:timers/promises";
import { SLOW_CALL_MS } from "../../../agent/core/store/data/limits.ts";
import type { Store } from "../../../agent/core/store/store.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

/**
 * A store's clock that runs only while the worker executes a query or a dry run, and never faster than real time. On a starved machine,
 * the time that the worker needs to start, or to pick up a call, would otherwise use up the timeouts under test.
 */
export class QueryClock extends ManualClock {
  /** Waits until the worker executes a query or a dry run, and then lets the store check its timeouts once. */
  async tick(store: Store): Promise<void> {
    await until("a call is running", DEADLINE_MS, async () => (await this.#tryTick(store)) || null);
  }

  /** Ticks until `call` has ended, and settles as it does. */
  async during<Result>(store: Store, call: Promise<Result>): Promise<Result> {
    let hasEnded = false;
    void Promise.allSettled([call]).then(() => {
      hasEnded = true;
    });
    await until("the call has ended", DEADLINE_MS, async () => {
      await this.#tryTick(store, () => hasEnded);
      return hasEnded || null;
    });
    return call;
  }

  async #tryTick(store: Store, isOver = () => false): Promise<boolean> {
    await delay(SLOW_CALL_MS);
    // A store that has work counts as silent unless it executes a query or a dry run. It takes some time to tell the difference.
    this.jump(2 ** -10);
    if (isOver() || store.silentMs > 0) return false;
    this.advance(SLOW_CALL_MS);
    return true;
  }
}
