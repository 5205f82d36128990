import {
  type ConnectionState,
  NEW_CONNECTION,
  SqlConnection,
} from "../../../agent/core/datastore/sql-connection.ts";
import { ParseQueue } from "../../../agent/core/replica/parse-queue.ts";
import type { SqlStatement, StatementResult } from "../../../agent/core/store/data/types.ts";
import { parseErrorCode } from "../../../agent/platform/errors.ts";
import { TrivetError } from "../../../agent/platform/trivet-error.ts";
import { findAnomaly, type ListStep, type ListTransaction } from "../../linearizability/serializable.ts";
import { endOfTransaction } from "../checks/request-end.ts";
import type { Tally } from "../checks/tally.ts";
import { Violation } from "../checks/violation.ts";
import { statementOf } from "./kv-sql.ts";
import type { SimEnvironment } from "./machine.ts";
import type { SimNode } from "./sim-node.ts";
import type { SimRandom } from "./sim-random.ts";
import { NOBODY } from "./world.ts";

const [CLIENTS, KEYS] = [3, 2];
const [THINK_MS, STEP_MS, STALL_MS, TIMEOUT_MS] = [600, 40, 6_000, 5_000];
const RATES = { spare: 0.2, plain: 0.25, rollback: 0.1, stall: 0.01, death: 0.01 };

/** One client's connection. Each request goes to another node, with the state that the last one has returned. */
interface Session {
  state: ConnectionState;
}

/** Clients that append to lists and read them, in interactive transactions and in plain statements. Some stall, and some die. */
export class TransactionClients {
  readonly #env: SimEnvironment;
  readonly #nodes: readonly SimNode[];
  readonly #tally: Tally;
  readonly #random: SimRandom;
  readonly #history: ListTransaction[] = [];
  #running = CLIENTS;
  #count = 0;

  constructor(env: SimEnvironment, nodes: readonly SimNode[], tally: Tally) {
    this.#env = env;
    this.#nodes = nodes;
    this.#tally = tally;
    this.#random = env.streamOf("transactions");
  }

  /** The clients stop when the fault phase ends. */
  start(): void {
    const runClient = async (): Promise<void> => {
      for (; this.#env.isFaultPhase(); await this.#pause(THINK_MS)) await this.#transact();
      this.#running -= 1;
    };
    Promise.all(Array.from({ length: CLIENTS }, runClient)).catch((error: unknown) =>
      this.#env.world.end({ kind: "violation", error }),
    );
  }

  settle(_members: unknown, until: (what: string, isMet: () => boolean) => Promise<void>): Promise<void> {
    return until("all transactions have ended", () => this.#running === 0);
  }

  historyFault(): Violation | null {
    const anomaly = findAnomaly(this.#history);
    return anomaly === null
      ? null
      : new Violation(`The transactions are not strictly serializable: ${anomaly}`);
  }

  async #transact(): Promise<void> {
    const { world } = this.#env;
    const steps: ListStep[] = [];
    const record = {
      name: `t${++this.#count}`,
      called: world.nowMs,
      ended: 0,
      outcome: "unknown" as ListTransaction["outcome"],
      steps,
    };
    this.#history.push(record);
    const session = { state: NEW_CONNECTION };
    record.outcome = this.#random.isTrue(RATES.plain)
      ? await this.#step(session, steps).then(() => "committed" as const, outcomeOf)
      : await this.#runInteractive(session, steps);
    record.ended = world.nowMs;
  }

  async #runInteractive(session: Session, steps: ListStep[]): Promise<ListTransaction["outcome"]> {
    const random = this.#random;
    const control = (sql: string) => this.#send(session, { sql, parameters: [] });
    try {
      await control("BEGIN");
      for (let left = 1 + random.below(4); left > 0; left--) {
        await this.#step(session, steps);
        await this.#pause(random.isTrue(RATES.stall) ? STALL_MS : STEP_MS);
      }
      if (random.isTrue(RATES.death)) return "aborted";
      if (!random.isTrue(RATES.rollback))
        return await this.#tally
          .count("commit", control("COMMIT"))
          .then(() => "committed" as const, outcomeOf);
    } catch (error) {
      endOfTransaction(error);
    }
    await control("ROLLBACK").catch(endOfTransaction);
    return "aborted";
  }

  async #step(session: Session, steps: ListStep[]): Promise<void> {
    const key = `list ${this.#random.below(KEYS)}`;
    if (this.#random.isTrue(0.5)) {
      const step = { kind: "append", key, value: `v${++this.#count}` } as const;
      steps.push(step);
      await this.#send(session, statementOf(step));
      return;
    }
    const result = await this.#send(session, statementOf({ kind: "get", key }));
    const text = result.kind === "rows" ? result.values[0]?.[0] : null;
    steps.push({ kind: "read", key, list: text ? String(text).split(",") : [] });
  }

  async #send(session: Session, statement: SqlStatement): Promise<StatementResult> {
    const { process } = this.#random.pick(this.#nodes);
    const sql = process?.services({ asSpare: this.#random.isTrue(RATES.spare) })?.sql;
    if (!process || !sql) throw new TrivetError("stopping", "The node is down.");
    const connection = new SqlConnection(
      {
        ...{ sql, parseQueue: new ParseQueue(process.clock), client: "", admitWrite: () => undefined },
        ...{ queryTimeoutMs: TIMEOUT_MS, writeTimeoutMs: TIMEOUT_MS, longTimeoutMs: TIMEOUT_MS },
        createKey: () => `${++this.#count}`,
      },
      session.state,
    );
    const [result] = await process.whileAlive(connection.run([statement]));
    session.state = connection.state;
    if (result === undefined) throw new Violation("a statement has no result");
    if (result.kind === "error") throw new TrivetError(parseErrorCode(result.code), result.message);
    return result;
  }

  #pause(msMax: number): Promise<void> {
    return new Promise((resolve) => this.#env.world.at(1 + msMax * this.#random.float(), NOBODY, resolve));
  }
}

function outcomeOf(error: unknown): ListTransaction["outcome"] {
  return endOfTransaction(error) === "refused" ? "aborted" : "unknown";
}
