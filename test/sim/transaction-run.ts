import {
  type ConnectionState,
  NEW_CONNECTION,
} from "../../agent/core/datastore/connection/connection-state.ts";
import { SqlConnection } from "../../agent/core/datastore/connection/sql-connection.ts";
import { ParseQueue } from "../../agent/core/replica/parse-queue.ts";
import type { CommandResult, SqlStatement, StatementResult } from "../../agent/core/store/data/types.ts";
import { parseErrorCode } from "../../agent/platform/errors.ts";
import { TrivetError } from "../../agent/platform/trivet-error.ts";
import { findAnomaly, type ListStep, type ListTransaction } from "../linearizability/serializable.ts";
import { endOfTransaction } from "./checks/request-end.ts";
import { check } from "./checks/violation.ts";
import { createCalmSite } from "./model/calm-site.ts";
import { statementOf } from "./model/kv-sql.ts";
import { SimRandom } from "./model/sim-random.ts";
import type { Site, SiteBox } from "./model/site-box.ts";
import { SiteStory } from "./model/site-story.ts";

const CLIENTS = 5;
const KEYS = 2;
const FAULTS = 5;
const THINK_MS = 300;
const STALL_MS = 6_000;
const TIMEOUT_MS = 8_000;
const RECOVERED_MS_MAX = 60_000;
const RATES = {
  plain: 0.25,
  batch: 0.25,
  report: 0.25,
  rollback: 0.1,
  stall: 0.005,
  death: 0.005,
  roam: 0.2,
};

type Outcome = ListTransaction["outcome"];

/** One client's connection. Its requests mostly go to `box`. */
interface Session {
  state: ConnectionState;
  readonly box: SiteBox;
  readonly steps: ListStep[];
}

/**
 * Clients append to lists and read them, in interactive and read-only transactions, in batches and in plain statements. Some stall, and some die. Meanwhile leaders
 * crash, hang and are cut off, and packets are lost. The history must be strictly serializable, and transactions must work again in the end.
 * Resolves with the failure, or null.
 */
export function runTransactions(seed: number, log: ((line: string) => void) | null): Promise<unknown> {
  log?.(`transactions of seed ${seed}`);
  return new TransactionRun(SimRandom.forPurpose(seed, "transactions"), log).run();
}

class TransactionRun {
  readonly #site: Site;
  readonly #story: SiteStory;
  readonly #random: SimRandom;
  readonly #history: ListTransaction[] = [];
  #isOver = false;
  #count = 0;

  constructor(random: SimRandom, log: ((line: string) => void) | null) {
    this.#random = random;
    this.#site = createCalmSite({
      random,
      log,
      counts: [3, 3, 4],
      syncMsMax: 20,
      openingMs: () => 0,
      onDiscard: () => undefined,
    });
    this.#story = new SiteStory(this.#site, "the transactions");
  }

  run(): Promise<unknown> {
    return this.#story.tell(async () => {
      const runClient = async (): Promise<void> => {
        for (; !this.#isOver; await this.#pause(THINK_MS))
          await this.#transact((session) => this.#runRandom(session));
      };
      await Promise.all([this.#strike(), ...Array.from({ length: CLIENTS }, runClient)]);
      const readAll = async (session: Session): Promise<Outcome> => {
        await this.#control(session, "BEGIN");
        for (let key = 0; key < KEYS; key++) await this.#read(session, `${key}`);
        await this.#append(session, "0");
        return this.#commit(session);
      };
      await this.#story.until(
        async () => (await this.#transact(readAll)) === "committed",
        RECOVERED_MS_MAX,
        "no transaction commits",
      );
      const anomaly = findAnomaly(this.#history);
      check(anomaly === null, () => `The transactions are not strictly serializable: ${anomaly}`);
    });
  }

  async #strike(): Promise<void> {
    const random = this.#random;
    const { network, boxes } = this.#site;
    for (let left = FAULTS; left > 0; left--) {
      await this.#pause(2_000);
      const box = this.#story.leader ?? random.pick(boxes);
      const ms = random.between(300, 4_000);
      const fault = random.pick(["crash", "hang", "cut", "cut", "deaf", "loss"] as const);
      if (fault === "crash") box.crash(ms, { isPowerCut: random.isTrue(0.5) });
      if (fault === "hang") box.hang(ms);
      for (const { number } of boxes.filter((other) => other !== box)) {
        if (fault === "cut" || fault === "deaf") network.cut(number, box.number);
        if (fault === "cut") network.cut(box.number, number);
        if (fault === "loss") network.lose(box.number, number, 0.2);
      }
      await this.#story.sleep(ms);
      network.healAll();
      for (const { number } of boxes) network.lose(box.number, number, 0);
    }
    this.#isOver = true;
  }

  /** Records a transaction. If `body` rejects, it has not asked for a commit. */
  async #transact(body: (session: Session) => Promise<Outcome>): Promise<Outcome> {
    const { world, boxes } = this.#site;
    const session = { state: NEW_CONNECTION, box: this.#random.pick(boxes), steps: [] };
    const called = world.nowMs;
    const outcome = await body(session).catch(async (error: unknown) => {
      endOfTransaction(error);
      // Its BEGIN may never have reached a box.
      if (session.state.transaction !== null)
        await this.#control(session, "ROLLBACK").catch(endOfTransaction);
      return "aborted" as const;
    });
    this.#history.push({
      name: `t${this.#history.length}`,
      called,
      ended: world.nowMs,
      outcome,
      steps: session.steps,
    });
    return outcome;
  }

  async #runRandom(session: Session): Promise<Outcome> {
    const random = this.#random;
    const isReport = random.isTrue(RATES.report);
    const step = (): Promise<void> => {
      const key = `${random.below(KEYS)}`;
      return !isReport && random.isTrue(0.5) ? this.#append(session, key) : this.#read(session, key);
    };
    if (random.isTrue(RATES.plain)) return outcomeOf(step());
    if (random.isTrue(RATES.batch)) return outcomeOf(this.#runBatch(session));
    await this.#control(session, isReport ? "BEGIN TRANSACTION READONLY" : "BEGIN");
    for (let left = 1 + random.below(4); left > 0; left--) {
      await step();
      await this.#pause(random.isTrue(RATES.stall) ? STALL_MS : isReport ? THINK_MS : 10);
    }
    if (random.isTrue(RATES.death)) return "aborted";
    if (!random.isTrue(RATES.rollback)) return this.#commit(session);
    await this.#control(session, "ROLLBACK");
    return "aborted";
  }

  /** Sends a whole transaction in one call. If that fails, its reads are unknown, and only its appends count. */
  async #runBatch(session: Session): Promise<void> {
    const random = this.#random;
    const operations = Array.from({ length: 1 + random.below(4) }, () => {
      const key = `${random.below(KEYS)}`;
      return random.isTrue(0.5) ? this.#newAppend(key) : ({ kind: "get", key } as const);
    });
    session.steps.push(...operations.filter((each) => each.kind === "append"));
    const statements = operations.map((each) => statementOf(each));
    const [, ...results] = await this.#send(session, sqlOf("BEGIN"), ...statements, sqlOf("COMMIT"));
    const steps = operations.map((each, nth) =>
      each.kind === "get" ? readOf(each.key, results[nth]) : each,
    );
    session.steps.splice(0, Infinity, ...steps);
  }

  #newAppend(key: string) {
    return { kind: "append", key, value: `v${++this.#count}` } as const;
  }

  #commit(session: Session): Promise<Outcome> {
    return outcomeOf(this.#control(session, "COMMIT"));
  }

  #control(session: Session, sql: string): Promise<unknown> {
    return this.#send(session, sqlOf(sql));
  }

  async #append(session: Session, key: string): Promise<void> {
    const step = this.#newAppend(key);
    session.steps.push(step);
    await this.#send(session, statementOf(step));
  }

  async #read(session: Session, key: string): Promise<void> {
    const [result] = await this.#send(session, statementOf({ kind: "get", key }));
    session.steps.push(readOf(key, result));
  }

  async #send(session: Session, ...statements: readonly SqlStatement[]): Promise<CommandResult> {
    const { process } = this.#random.isTrue(RATES.roam) ? this.#random.pick(this.#site.boxes) : session.box;
    if (process === null) throw new TrivetError("stopping", "The box is down.");
    // Clients that give up early are free to find a deposed leader.
    const timeoutMs = this.#random.magnitude(TIMEOUT_MS / 40, TIMEOUT_MS);
    const all = await process.withSql(async (sql, clock) => {
      const connection = new SqlConnection(
        {
          sql,
          parseQueue: new ParseQueue(clock),
          client: "",
          isReader: false,
          admitWrite: () => undefined,
          queryTimeoutMs: timeoutMs,
          writeTimeoutMs: TIMEOUT_MS,
          longTimeoutMs: timeoutMs,
          createKey: () => `${++this.#count}`,
        },
        session.state,
      );
      const results = await connection.run(statements);
      session.state = connection.state;
      return results;
    });
    const result = all.at(-1);
    check(result !== undefined, () => "a statement has no result");
    if (result.kind === "error") throw new TrivetError(parseErrorCode(result.code), result.message);
    return all;
  }

  #pause(msMax: number): Promise<void> {
    return this.#story.sleep(1 + msMax * this.#random.float());
  }
}

function sqlOf(sql: string): SqlStatement {
  return { sql, parameters: [] };
}

function readOf(key: string, result: StatementResult | undefined): ListStep {
  const text = result?.kind === "rows" ? result.values[0]?.[0] : null;
  return { kind: "read", key, list: text ? String(text).split(",") : [] };
}

function outcomeOf(request: Promise<unknown>): Promise<Outcome> {
  return request.then(
    () => "committed",
    (error: unknown) => (endOfTransaction(error) === "refused" ? "aborted" : "unknown"),
  );
}
