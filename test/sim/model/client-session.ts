import type { SessionGuard } from "../../../agent/core/store/data/types.ts";
import { isTrivetError } from "../../../agent/platform/trivet-error.ts";
import { endOfWrite } from "../checks/request-end.ts";
import type { Tally } from "../checks/tally.ts";
import type { SimNode } from "./sim-node.ts";
import type { SimRandom } from "./sim-random.ts";

export interface ClientSessionOptions {
  readonly random: SimRandom;
  readonly nodes: readonly SimNode[];
  readonly drawTimeoutMs: () => number;
  readonly tally: Tally;
}

/** The session for one client's writes. It is opened on demand, and reopened when it has expired. */
export class ClientSession {
  readonly #options: ClientSessionOptions;
  #id: number | null = null;

  constructor(options: ClientSessionOptions) {
    this.#options = options;
  }

  get isOpen(): boolean {
    return this.#id !== null;
  }

  /** Returns the guard for the write with this sequence, or null if no session could be opened. */
  async guard(sequence: number): Promise<SessionGuard | null> {
    this.#id ??= await this.#open();
    return this.#id === null ? null : { id: this.#id, sequence };
  }

  /** Call this when a write of the session fails. */
  failed(error: unknown): void {
    if (isTrivetError(error, "session-expired")) this.#id = null;
  }

  async #open(): Promise<number | null> {
    const { random, nodes, drawTimeoutMs, tally } = this.#options;
    const { process } = random.pick(nodes);
    if (process?.sql == null) return null;
    try {
      const opening = process.sql.openSession({ timeoutMs: drawTimeoutMs() });
      return await tally.count("session", process.whileAlive(opening));
    } catch (error) {
      endOfWrite(error);
      return null;
    }
  }
}
