import type { Scope } from "../../platform/async/scope.ts";
import type { Semaphore } from "../../platform/async/semaphore.ts";
import type { Delivery } from "./packets.ts";
import { type Message, MqttError } from "./protocol.ts";

/** A client must take or send a large packet within this time, because other clients of its token may be waiting. */
const TURN_MS = 120_000;

/** Where a `Subscriber` sends its messages: a client's connection, or the members of a shared subscription. */
export abstract class Outlet {
  /** It closes when the outlet does. */
  protected readonly scope: Scope;
  readonly #waiting = new Set<() => void>();

  constructor(scope: Scope) {
    this.scope = scope;
    scope.defer(() => this.changed());
  }

  /** The memory used by messages that have not been passed on yet. */
  abstract get backlogBytes(): number;

  /** Returns false, and sends nothing, if the packet is larger than the client accepts. */
  abstract publish(message: Message, delivery: Delivery): boolean;

  /** Counts packets against the rate limit, and resolves when the work may continue. */
  abstract spend(packets: number): Promise<void>;

  abstract close(error?: unknown): void;

  get signal(): AbortSignal {
    return this.scope.signal;
  }

  /** Resolves once `isMet` returns true or the outlet has closed. Call `changed` whenever `isMet` may have become true. */
  async until(isMet: () => boolean): Promise<void> {
    while (!isMet() && !this.scope.isClosed) await new Promise<void>((resolve) => this.#waiting.add(resolve));
  }

  changed(): void {
    for (const wake of this.#waiting) wake();
    this.#waiting.clear();
  }

  /** Runs `work`, which holds a large packet in memory, once `turns` allows. Closes the outlet if the work takes too long. */
  inTurn(turns: Semaphore, work: () => Promise<void>): Promise<void> {
    return turns.run(async () => {
      if (this.scope.isClosed) return;
      const deadline = this.scope.timeout();
      deadline.set(TURN_MS, () =>
        this.close(new MqttError("quotaExceeded", "A large packet has taken too long.")),
      );
      await work().finally(() => deadline.cancel());
    });
  }
}
