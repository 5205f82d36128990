import {
  APPEND_LIST,
  type AppendListInput,
  type AppendListOutput,
} from "../../linearizability/append-list.ts";
import { checkLinearizable, describeVerdict } from "../../linearizability/check-linearizable.ts";
import type { History, Model } from "../../linearizability/history.ts";
import { HistoryRecorder } from "../../linearizability/history-recorder.ts";
import { KEY_VALUE, type KeyValueInput, type KeyValueOutput } from "../../linearizability/key-value.ts";
import type { Value } from "../../linearizability/register.ts";
import type { AgentProcess } from "../agent-process.ts";
import { type Rng, seededRng } from "../rng.ts";
import type { TestCluster } from "../test-cluster.ts";
import { DEADLINE_MS, until } from "../until.ts";
import * as sql from "./kept-tables.ts";
import { SessionSender } from "./session-sender.ts";
import { type Outcome, type Request, send } from "./sql-client.ts";

/** An acknowledged write: the agent that it went through, and the times of its request and response. */
interface Acknowledged {
  readonly agent: AgentProcess;
  readonly sentMs: number;
  readonly acknowledgedMs: number;
}

interface Client {
  readonly agent: AgentProcess;
  readonly name: string;
  readonly rng: Rng;
  /** The session for its writes. Null if the client abandons writes whose response is lost. */
  readonly session: SessionSender | null;
}

/** The result of checking a recorded history. */
export interface Checked {
  readonly isLinearizable: boolean;
  readonly summary: string;
  /** The details for debugging a violation. */
  readonly report: string;
}

/**
 * Clients on every agent that continuously read and write the same few keys, and record the history. A refused write must never take
 * effect, and one with an unknown outcome may. One client per agent has a session, and retries unacknowledged writes through other agents.
 * Those must take effect exactly once.
 */
export class RecordedClients {
  /** The number of requests by outcome and code. */
  readonly outcomes = new Map<string, number>();
  /** Responses that none of these requests should get. */
  readonly surprises: string[] = [];
  readonly #acknowledged: Acknowledged[] = [];
  readonly #keyValue = new HistoryRecorder<KeyValueInput, KeyValueOutput>(() => performance.now());
  readonly #lists = new HistoryRecorder<AppendListInput, AppendListOutput>(() => performance.now());
  readonly #sessions: readonly SessionSender[];
  readonly #running: readonly Promise<void>[];
  #isStopped = false;

  /** Creates the tables and starts the clients. */
  static async start(
    cluster: TestCluster,
    options: { readonly perAgent: number; readonly seed: number },
  ): Promise<RecordedClients> {
    const [first] = cluster.agents;
    const answer = await first?.execute(sql.CREATE, "?transaction");
    const failed = answer?.results?.find(({ error }) => error !== undefined) ?? answer?.code;
    if (failed !== undefined) throw new Error(`Creating the tables failed: ${JSON.stringify(failed)}`);
    const sessions = await Promise.all(
      cluster.agents.map((_, nth) => SessionSender.open(cluster.agents, nth)),
    );
    return new RecordedClients(cluster.agents, sessions, options);
  }

  private constructor(
    agents: readonly AgentProcess[],
    sessions: readonly SessionSender[],
    { perAgent, seed }: { readonly perAgent: number; readonly seed: number },
  ) {
    this.#sessions = sessions;
    this.#running = agents.flatMap((agent, nth) =>
      Array.from({ length: perAgent }, (_, other) => {
        const name = `${agent.name}.${other + 1}`;
        const session = other === 0 ? (sessions[nth] ?? null) : null;
        return this.#run({ agent, name, session, rng: seededRng(seed * 1_000 + nth * perAgent + other) });
      }),
    );
  }

  /** How often a write with a session was retried. */
  get repeated(): number {
    return this.#sessions.reduce((sum, { repeated }) => sum + repeated, 0);
  }

  /** Resolves with the time of the first acknowledgement of a write that was sent through one of `agents` after `sinceMs`. */
  firstWriteAfter(sinceMs: number, agents: readonly AgentProcess[]): Promise<number> {
    return until("an acknowledged write", DEADLINE_MS, async () => {
      const found = this.#acknowledged.find(
        ({ agent, sentMs }) => sentMs >= sinceMs && agents.includes(agent),
      );
      return found?.acknowledgedMs ?? null;
    });
  }

  /** Resolves when each of `agents` has acknowledged `count` writes that were sent after `sinceMs`. */
  async writesThroughEach(agents: readonly AgentProcess[], count: number, sinceMs: number): Promise<void> {
    await until(`${count} writes through each of ${agents.length} agents`, DEADLINE_MS, async () => {
      const recent = this.#acknowledged.filter(({ sentMs }) => sentMs >= sinceMs);
      const isMet = agents.every((agent) => recent.filter((write) => write.agent === agent).length >= count);
      return isMet ? true : null;
    });
  }

  async stop(): Promise<void> {
    this.#isStopped = true;
    await Promise.all(this.#running);
  }

  check(): readonly Checked[] {
    return [
      check("keys", this.#keyValue.history, KEY_VALUE),
      check("lists", this.#lists.history, APPEND_LIST),
    ];
  }

  async #run(client: Client): Promise<void> {
    const { agent, name, rng } = client;
    for (let nth = 0; !this.#isStopped; nth++) {
      const value = `${name}-${nth}`;
      if (!agent.isRunning) await this.#untilThere(agent);
      if (rng.float() < 0.3) await this.#useList(client, value);
      else await this.#useKeys(client, value);
    }
  }

  async #untilThere(agent: AgentProcess): Promise<void> {
    await until(`${agent.name} answers`, DEADLINE_MS, async () => {
      if (this.#isStopped) return true;
      return agent.isRunning
        ? agent.status().then(
            () => true,
            () => null,
          )
        : null;
    });
  }

  async #useList(client: Client, value: string): Promise<void> {
    const { name, rng } = client;
    const key = rng.pick(sql.LISTS);
    if (rng.float() < 0.5) {
      const open = this.#lists.call(name, { kind: "append", key, value });
      const outcome = await this.#send(client, sql.append(key, value));
      if (outcome.kind === "done") open.answered(null);
      else if (outcome.kind === "refused") open.refused();
    } else {
      const open = this.#lists.call(name, { kind: "read", key });
      const outcome = await this.#send(client, sql.readList(key));
      if (outcome.kind === "done") open.answered(sql.listIn(outcome.result));
      else open.refused();
    }
  }

  async #useKeys(client: Client, value: string): Promise<void> {
    const { rng } = client;
    const group = rng.pick(sql.GROUPS);
    const kind = rng.float();
    if (kind < 0.5) {
      await this.#readKeys(client, kind < 0.4 ? [rng.pick(group)] : group);
      return;
    }
    const keys = kind < 0.65 ? [rng.pick(group)] : group;
    const values = Object.fromEntries(keys.map((key) => [key, value]));
    if (kind < 0.85) {
      await this.#updateKeys(client, { kind: "update", values, expected: {} });
      return;
    }
    // Make the update conditional on a value that was just read, and may have changed since.
    const key = rng.pick(group);
    const seen = await this.#readKeys(client, [key]);
    if (seen !== null)
      await this.#updateKeys(client, { kind: "update", values, expected: { [key]: seen[0] ?? null } });
  }

  async #readKeys(client: Client, keys: readonly string[]): Promise<readonly Value[] | null> {
    const open = this.#keyValue.call(client.name, { kind: "read", keys });
    const outcome = await this.#send(client, sql.readKeys(keys));
    if (outcome.kind !== "done") {
      open.refused();
      return null;
    }
    const values = sql.valuesIn(outcome.result, keys);
    open.answered(values);
    return values;
  }

  async #updateKeys(client: Client, input: KeyValueInput & { readonly kind: "update" }): Promise<void> {
    const open = this.#keyValue.call(client.name, input);
    const outcome = await this.#send(client, sql.update(input.values, input.expected));
    if (outcome.kind === "done") open.answered((outcome.result.rows_affected ?? 0) > 0);
    else if (outcome.kind === "refused") open.refused();
  }

  async #send({ agent, session }: Client, request: Request): Promise<Outcome> {
    const sentMs = performance.now();
    const isGuarded = session !== null && request.kind === "write";
    const sent = isGuarded ? await session.write(request) : { agent, outcome: await send(agent, request) };
    const { outcome } = sent;
    // A stopped agent refuses at once, so retrying immediately would only waste CPU.
    if (outcome.kind === "refused" && outcome.code === "ECONNREFUSED") await this.#untilThere(sent.agent);
    const what = outcome.kind === "done" ? "done" : `${outcome.kind}: ${outcome.code}`;
    this.outcomes.set(what, (this.outcomes.get(what) ?? 0) + 1);
    if (outcome.kind === "surprise") this.surprises.push(`${sent.agent.name}: ${outcome.code}`);
    if (outcome.kind === "done" && request.kind === "write")
      this.#acknowledged.push({ agent: sent.agent, sentMs, acknowledgedMs: performance.now() });
    return outcome;
  }
}

function check<State, Input, Output>(
  what: string,
  history: History<Input, Output>,
  model: Model<State, Input, Output>,
): Checked {
  const startMs = performance.now();
  const verdict = checkLinearizable(history, model);
  const open = history.filter(({ answer }) => answer === null).length;
  const tookMs = (performance.now() - startMs).toFixed(0);
  const summary = `${what}: ${history.length} operations, ${open} of unknown outcome: ${verdict.kind}, in ${tookMs} ms`;
  return {
    isLinearizable: verdict.kind === "linearizable",
    summary,
    report: describeVerdict(verdict, model),
  };
}
