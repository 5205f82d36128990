import { READ_LEVELS } from "../../../agent/core/datastore/sql-service.ts";
import type { CommandResult, SessionGuard } from "../../../agent/core/store/data/types.ts";
import { runQuery } from "../../harness/store/query.ts";
import type { Operation } from "../../linearizability/history.ts";
import type { RegisterInput, RegisterOutput, Value } from "../../linearizability/register.ts";
import type { ClusterWatch } from "../checks/cluster-watch.ts";
import { ReadFloor } from "../checks/read-floor.ts";
import type { ReplicaWatch } from "../checks/replica-watch.ts";
import { endOfRead, endOfWrite, type RequestEnd } from "../checks/request-end.ts";
import type { RequestKind, Tally } from "../checks/tally.ts";
import type { ValueWatch } from "../checks/value-watch.ts";
import { check } from "../checks/violation.ts";
import type { FaultMix } from "../faults/fault-mix.ts";
import { ClientSession } from "./client-session.ts";
import { type KvOperation, statementOf } from "./kv-sql.ts";
import type { SimNode } from "./sim-node.ts";
import { ProcessDied } from "./sim-process.ts";
import type { SimRandom } from "./sim-random.ts";
import { NOBODY, type World } from "./world.ts";

export type KvHistory = Operation<RegisterInput, RegisterOutput>[];

type Write = Exclude<KvOperation, { readonly kind: "get" }>;

/** The probability that a read picks any level, including those too weak for the linearizability check. */
const LESSER_READ_RATE = 0.15;
const STRONG_READ_RATE = 0.15;
/** The probability that a write with a session is abandoned instead of retried. */
const GIVE_UP_RATE = 0.1;

export interface ClientOptions {
  readonly name: string;
  readonly world: World;
  readonly random: SimRandom;
  readonly mix: FaultMix["clients"];
  readonly nodes: readonly SimNode[];
  readonly watch: ClusterWatch;
  readonly replicas: ReplicaWatch;
  readonly values: ValueWatch;
  readonly history: KvHistory;
  readonly tally: Tally;
}

type Outcome = { readonly kind: "answered"; readonly output: RegisterOutput } | { readonly kind: RequestEnd };

const REFUSAL: Outcome = { kind: "refused" };

/** Sends one request at a time to random nodes, and records the history. */
export class Client {
  readonly #options: ClientOptions;
  /** True if the client's writes use a session and are retried. */
  readonly #usesSession: boolean;
  readonly #session: ClientSession;
  #writes = 0;
  /** The last value seen for each key, which gives a compare-and-set a chance to succeed. */
  readonly #seen = new Map<string, Value>();
  #isStopped = false;
  /** The write in flight. */
  #open: { readonly operation: Write; readonly called: number } | null = null;

  constructor(options: ClientOptions) {
    this.#options = options;
    this.#usesSession = options.random.isTrue(options.mix.sessionRate);
    this.#session = new ClientSession({ ...options, drawTimeoutMs: () => this.#drawTimeoutMs() });
  }

  start(): void {
    this.#goOn().catch((error: unknown) => this.#options.world.end({ kind: "violation", error }));
  }

  stop(): void {
    this.#isStopped = true;
  }

  /** Call this at the end of the run. A write that is still in flight may have taken effect. */
  finish(): void {
    if (this.#open !== null) this.#record(this.#open.operation, this.#open.called, { kind: "unknown" });
    this.#open = null;
  }

  /** Sends one request to this node. Resolves with true if it was answered. */
  async ask(node: SimNode, operation: KvOperation): Promise<boolean> {
    if (operation.kind === "get") return this.#read(node, operation.key);
    const called = this.#options.world.nowMs;
    // Record the write at once, with an unknown outcome, because the run may end before it does.
    const { history, name } = this.#options;
    const pending = { client: name, input: inputOf(operation), called, answer: null };
    history.push(pending);
    const outcome = await this.#send(node, operation, null);
    history.splice(history.lastIndexOf(pending), 1);
    this.#record(operation, called, outcome);
    return outcome.kind === "answered";
  }

  async #goOn(): Promise<void> {
    const { random, mix, nodes, name } = this.#options;
    while (!this.#isStopped) {
      await this.#pause();
      const key = `k${random.below(mix.keys)}`;
      if (random.isTrue(mix.readRate)) await this.#read(random.pick(nodes), key);
      else {
        const value = `${name}.${++this.#writes}`;
        const from = this.#seen.get(key) ?? null;
        await this.#write(
          random.isTrue(0.7)
            ? { kind: "put", key, value }
            : { kind: "cas", key, from: from === null ? null : String(from), to: value },
        );
      }
    }
  }

  #pause(): Promise<void> {
    const { world, mix, random } = this.#options;
    return new Promise((resolve) => world.at(mix.thinkMs * random.between(0.2, 1.8), NOBODY, resolve));
  }

  async #read(node: SimNode, key: string): Promise<boolean> {
    const { random, world, nodes, watch, replicas, values, name } = this.#options;
    const level = this.#drawLevel();
    const { process } = node;
    if (process?.sql == null) return false;
    const called = world.nowMs;
    const operation = { kind: "get", key } as const;
    const options = { timeoutMs: this.#drawTimeoutMs(), level };
    const floor = new ReadFloor({ nodes, watch, replicas }).at(process, level);
    const outcome = await this.#outcome(operation, `${level} read`, () =>
      process.whileAlive(
        process.sql
          ? runQuery(process.sql, [statementOf(operation)], options)
          : Promise.reject(new ProcessDied()),
      ),
    );
    if (outcome.kind !== "answered") return false;
    const range = { from: floor(), to: watch.commitIndex };
    values.read(`the result of a ${level} read by ${name}`, key, outcome.output as Value, range);
    this.#seen.set(key, random.isTrue(0.9) ? (outcome.output as Value) : null);
    if (level === "linearizable" || level === "strong") this.#record(operation, called, outcome);
    return true;
  }

  /** With a session, retries through random nodes until the write is answered. */
  async #write(operation: Write): Promise<void> {
    const { world, random, nodes } = this.#options;
    const guard = this.#usesSession ? await this.#session.guard(this.#writes) : null;
    if (guard === null && this.#usesSession) return;
    const called = world.nowMs;
    this.#open = { operation, called };
    let outcome = await this.#send(random.pick(nodes), operation, guard);
    let isInDoubt = outcome.kind === "unknown";
    while (guard !== null && isInDoubt && outcome.kind !== "answered") {
      if (!this.#session.isOpen || this.#isStopped || random.isTrue(GIVE_UP_RATE)) break;
      await this.#pause();
      outcome = await this.#send(random.pick(nodes), operation, guard);
      isInDoubt ||= outcome.kind === "unknown";
    }
    this.#open = null;
    this.#record(operation, called, outcome.kind === "refused" && isInDoubt ? { kind: "unknown" } : outcome);
  }

  #send({ process }: SimNode, operation: Write, session: SessionGuard | null): Promise<Outcome> {
    const { random, watch } = this.#options;
    if (process?.sql == null) return Promise.resolve(REFUSAL);
    const options = { timeoutMs: this.#drawTimeoutMs(), transaction: random.isTrue(0.5), session };
    const statement = statementOf(operation, this.#drawWriteBytes());
    return this.#outcome(operation, kindOf(operation, session), async () => {
      const answer = process.sql?.execute([statement], options) ?? Promise.reject(new ProcessDied());
      const result = await process.whileAlive(answer);
      if (operation.kind === "put" || outputOf(operation, result) === true) {
        watch.acknowledged(operation.kind === "put" ? operation.value : operation.to);
      }
      return result;
    });
  }

  async #outcome(
    operation: KvOperation,
    kind: RequestKind,
    request: () => Promise<CommandResult>,
  ): Promise<Outcome> {
    try {
      const result = await this.#options.tally.count(kind, request());
      return { kind: "answered", output: outputOf(operation, result) };
    } catch (error) {
      this.#session.failed(error);
      return { kind: operation.kind === "get" ? endOfRead(error) : endOfWrite(error) };
    }
  }

  #record(operation: KvOperation, called: number, outcome: Outcome): void {
    if (outcome.kind === "refused") return;
    const { name, world, history } = this.#options;
    const answer = outcome.kind === "answered" ? { time: world.nowMs, output: outcome.output } : null;
    history.push({ client: name, input: inputOf(operation), called, answer });
  }

  #drawTimeoutMs(): number {
    return this.#options.mix.timeoutMs * this.#options.random.between(0.5, 1.5);
  }

  #drawWriteBytes(): number {
    const { random, mix } = this.#options;
    return mix.writeBytesMax === 0 ? 0 : random.below(mix.writeBytesMax);
  }

  #drawLevel(): (typeof READ_LEVELS)[number] {
    const { random } = this.#options;
    if (random.isTrue(LESSER_READ_RATE)) return random.pick(READ_LEVELS);
    return random.isTrue(STRONG_READ_RATE) ? "strong" : "linearizable";
  }
}

function kindOf(operation: Write, session: SessionGuard | null): RequestKind {
  if (session !== null) return "write of a session";
  return operation.kind === "cas" ? "compare-and-set" : "write";
}

function inputOf(operation: KvOperation): RegisterInput {
  switch (operation.kind) {
    case "get":
      return { kind: "read", key: operation.key };
    case "put":
      return { kind: "write", key: operation.key, value: operation.value };
    case "cas":
      return operation;
  }
}

function outputOf({ kind }: KvOperation, [result]: CommandResult): RegisterOutput {
  check(
    result !== undefined && result.kind !== "error",
    () => `a ${kind} was answered ${JSON.stringify(result)}`,
  );
  if (result.kind === "rows") return (result.values[0]?.[0] ?? null) as Value;
  return kind === "cas" && result.kind === "changed" ? result.rowsAffected === 1 : null;
}
