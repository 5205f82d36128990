import type { AgentProcess } from "../agent-process.ts";

const REQUEST_MS = 5_000;

/** Sends one write of a session. `id` changes with each write, and `attempt` with each retry. */
export type SendWrite = (
  agent: AgentProcess,
  write: { readonly id: number; readonly attempt: number; readonly guard: string },
) => Promise<Response>;

/** A client that writes consecutive IDs in its own session, and retries each write through another node until it is acknowledged. */
export class SessionWriter {
  /** Ids in order, each with the attempt that was acknowledged. */
  readonly acknowledged: { readonly id: number; readonly attempt: number }[] = [];
  /** Responses that a client with a session should never get. */
  readonly refusals: string[] = [];
  readonly #agents: readonly AgentProcess[];
  readonly #firstId: number;
  readonly #send: SendWrite;
  readonly #done: Promise<void>;
  #sends = 0;
  #isStopped = false;

  constructor(agents: readonly AgentProcess[], firstId: number, send: SendWrite) {
    this.#agents = agents;
    this.#firstId = firstId;
    this.#send = send;
    this.#done = this.#run();
  }

  /** Resolves when the last write is acknowledged. */
  async stop(): Promise<void> {
    this.#isStopped = true;
    await this.#done;
  }

  async #run(): Promise<void> {
    const session = await this.#openSession();
    for (let sequence = 1; !this.#isStopped; sequence++) {
      await this.#write(this.#firstId + sequence, `session=${session}&sequence=${sequence}`);
    }
  }

  async #openSession(): Promise<number> {
    for (;;) {
      const answer = await this.#ask((agent) => fetch(`${agent.url}/db/session`, { method: "POST" }));
      if (answer?.status === 200) return Number((answer.body as { session: number }).session);
    }
  }

  async #write(id: number, guard: string): Promise<void> {
    for (let attempt = 1; ; attempt++) {
      const answer = await this.#ask((agent) => this.#send(agent, { id, attempt, guard }));
      if (answer === null || answer.status >= 503) continue;
      if (answer.status === 200) this.acknowledged.push({ id, attempt });
      else this.refusals.push(`${id}: ${answer.status} ${JSON.stringify(answer.body)}`);
      return;
    }
  }

  /** Sends a request to the next node. Resolves with null if that node does not respond in time. */
  async #ask(
    send: (agent: AgentProcess) => Promise<Response>,
  ): Promise<{ readonly status: number; readonly body: unknown } | null> {
    const agent = this.#agents[this.#sends++ % this.#agents.length];
    if (agent === undefined) throw new Error("there are no agents");
    try {
      const response = await send(agent);
      return { status: response.status, body: await response.json() };
    } catch {
      // A node that is down refuses the connection immediately, so yield to the event loop.
      await new Promise((resolve) => setImmediate(resolve));
      return null;
    }
  }
}

/**
 * Inserts a row with the attempt number and no key, so a write that is applied twice shows up. Some requests are aborted early,
 * because kills alone lose too few responses.
 */
export const insertKept: SendWrite = (agent, { id, attempt, guard }) =>
  fetch(`${agent.url}/db/execute?timeout=3s&${guard}`, {
    method: "POST",
    body: JSON.stringify([["INSERT INTO kept (id, attempt) VALUES (?, ?)", id, attempt]]),
    signal: AbortSignal.timeout(attempt === 1 && id % 3 === 0 ? 1 + 2 * (id % 20) : REQUEST_MS),
  });

/** Overwrites an object repeatedly, so a change that is applied twice shows up in its history. */
export const putNote: SendWrite = (agent, { id, attempt, guard }) =>
  fetch(`${agent.url}/objects/note/-/n${id % 10}?timeout=3s&${guard}`, {
    method: "PUT",
    body: JSON.stringify([id, attempt]),
    signal: AbortSignal.timeout(REQUEST_MS),
  });
