import type { AgentProcess } from "../agent-process.ts";
import { DEADLINE_MS, until } from "../until.ts";
import { type Outcome, openSession, type Request, send } from "./sql-client.ts";

/**
 * Sends writes with a client session. If one is refused or its response is lost, it is retried through the next agent with the same
 * sequence number, until the outcome is known. It must then have taken effect exactly once.
 */
export class SessionSender {
  /** How many requests were retried. */
  repeated = 0;
  readonly #agents: readonly AgentProcess[];
  readonly #id: number;
  #sequence = 0;
  /** The index of the agent that gets the next request. */
  #nth: number;

  /** Opens a session through the agent with this index, which also gets the first write. */
  static async open(agents: readonly AgentProcess[], nth: number): Promise<SessionSender> {
    const id = await until("a session", DEADLINE_MS, () => openSession(agents[nth] ?? null));
    return new SessionSender(agents, nth, id);
  }

  private constructor(agents: readonly AgentProcess[], nth: number, id: number) {
    this.#agents = agents;
    this.#nth = nth;
    this.#id = id;
  }

  /** Resolves with an outcome other than refused or unknown, and with the agent that returned it. */
  async write(request: Request): Promise<{ readonly outcome: Outcome; readonly agent: AgentProcess }> {
    const guard = { id: this.#id, sequence: ++this.#sequence };
    return until("the outcome of a write under a session", DEADLINE_MS, async () => {
      const agent = this.#agents[this.#nth % this.#agents.length];
      if (agent?.isRunning === true) {
        const outcome = await send(agent, request, guard);
        if (outcome.kind === "done" || outcome.kind === "surprise") return { outcome, agent };
        this.repeated++;
      }
      this.#nth++;
      return null;
    });
  }
}
