import { cpSync, readdirSync, readFileSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { dirname, join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { type Test, t } from "tap";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { BUNDLE, newDirectory } from "../../harness/bundle.ts";
import { HranaError, HranaSession } from "../../harness/clients/hrana-session.ts";
import { parameter } from "../../harness/parameter.ts";
import { NPM_PACKAGES, pathOf } from "../../harness/programs.ts";
import { findAnomaly, type ListStep, type ListTransaction } from "../../linearizability/serializable.ts";
import { startVirtualCluster, type VirtualCluster } from "./virtual-cluster.ts";
import { bothWays } from "./virtual-network.ts";

/**
 * Bank transfers and list appends at three boxes, while leaders are killed and frozen, links are cut and clients die. Some clients send each
 * statement over HTTP. Others use the stock driver over WebSocket, for batches, transactions and slow reports.
 */

const { createClient } = createRequire(`${pathOf(NPM_PACKAGES)}/`)("@libsql/client/ws");

const ROUNDS = parameter("ROUNDS", 4);
const CLIENTS = 14;
const DRIVERS = 6;
const ACCOUNTS = 8;
const BALANCE = 100;
const FAULT_MS = 3_500;
const CALM_MS = 4_000;
/** Clients move on to new lists after this many transactions, so that reads stay short. */
const TRANSACTIONS_PER_LIST = 100;

/** Slow enough to move to a thread of its own. */
const SLOW =
  "(WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 2000000) SELECT min(i) FROM n)";

const below = (limit: number): number => Math.floor(Math.random() * limit);

class Workload {
  readonly history: ListTransaction[] = [];
  readonly totals = new Set<number>();
  /** The number of clients that are yet to die in their next transaction. */
  deaths = 0;
  /** How often each of the driver's ways has committed. */
  readonly done = { batch: 0, transaction: 0, report: 0 };
  isOver = false;
  readonly #agents: readonly AgentProcess[];
  #values = 0;

  constructor(agents: readonly AgentProcess[]) {
    this.#agents = agents;
  }

  /** Half of the clients stay with one box, and the others send each request to any box. */
  async runClient(nth: number): Promise<void> {
    const choose = () => this.#agents[nth % 2 === 0 ? nth % 3 : below(3)] as AgentProcess;
    while (!this.isOver) {
      const body = [this.#transfer, this.#transfer, this.#appendAndRead, this.#appendAndRead, this.#audit][
        below(5)
      ];
      if ((await this.transact(new HranaSession(choose), body ?? this.#audit)) !== "committed")
        await delay(100);
    }
  }

  async runDriver(port: number, runsReports: boolean): Promise<void> {
    const client = createClient({ url: `ws://127.0.0.1:${port}` });
    while (!this.isOver) {
      const way = runsReports ? "report" : below(2) === 0 ? "batch" : "transaction";
      const planned = this.#planSteps(way === "report");
      const record = { called: performance.now(), outcome: "aborted" as ListTransaction["outcome"] };
      // Until the responses arrive, only the appends are known.
      let steps = planned.filter(({ kind }) => kind === "append");
      try {
        let results = [];
        if (way === "batch") {
          record.outcome = "unknown";
          results = await client.batch(planned.map(sqlOf), "write");
        } else {
          const transaction = await client.transaction(way === "report" ? "read" : "write");
          using _ = { [Symbol.dispose]: () => transaction.close() };
          const half = async (rest: number, factor = "1") =>
            (await transaction.execute(`SELECT sum(balance) * ${factor} FROM account WHERE id % 2 = ${rest}`))
              .rows[0][0];
          if (way === "report") this.totals.add((await half(0, SLOW)) + (await half(1)));
          for (const step of planned) results.push(await transaction.execute(sqlOf(step)));
          record.outcome = "unknown";
          await transaction.commit();
        }
        steps = planned.map((step, at) =>
          step.kind === "read" ? readOf(step.key, results[at].rows[0]?.[0]) : step,
        );
        record.outcome = "committed";
        this.done[way] += 1;
      } catch (error) {
        if (["SQLITE_BUSY", "SQLITE_INTERRUPT"].includes(error.code)) record.outcome = "aborted";
        else if (error.code?.startsWith("SQLITE_")) throw error;
        await delay(100);
      }
      this.history.push({ ...record, name: `t${this.history.length}`, ended: performance.now(), steps });
    }
    client.close();
  }

  #planSteps(isReadOnly: boolean): ListStep[] {
    return Array.from({ length: 1 + below(4) }, () => {
      const key = `${Math.floor(this.history.length / TRANSACTIONS_PER_LIST)}.${below(3)}`;
      return isReadOnly || below(2) === 0
        ? readOf(key, null)
        : { kind: "append", key, value: `v${++this.#values}` };
    });
  }

  async transact(session: HranaSession, body: (session: HranaSession, steps: ListStep[]) => Promise<void>) {
    const steps = [] as ListStep[];
    const called = performance.now();
    let outcome: ListTransaction["outcome"] = "aborted";
    try {
      await session.run("BEGIN");
      await body(session, steps);
      if (this.deaths > 0) this.deaths -= 1;
      else if (below(10) === 0) await session.run("ROLLBACK");
      else {
        outcome = "unknown";
        await session.run("COMMIT");
        outcome = "committed";
      }
    } catch (error) {
      if (error instanceof HranaError && error.code === "SQLITE_BUSY") outcome = "aborted";
      else if (error instanceof HranaError && (error.code !== "OUTCOME_UNKNOWN" || outcome !== "unknown"))
        throw error;
      await session.run("ROLLBACK").catch(() => undefined);
    }
    this.history.push({ name: `t${this.history.length}`, called, ended: performance.now(), outcome, steps });
    return outcome;
  }

  /** Computes the balances in the client, so that a lost update changes the total. */
  readonly #transfer = async (session: HranaSession): Promise<void> => {
    const from = below(ACCOUNTS);
    const amount = 1 + below(20);
    for (const [id, change] of [
      [from, -amount],
      [(from + 1 + below(ACCOUNTS - 1)) % ACCOUNTS, amount],
    ]) {
      const balance = Number(await session.run(`SELECT balance FROM account WHERE id = ${id}`));
      await session.run(`UPDATE account SET balance = ${balance + Number(change)} WHERE id = ${id}`);
    }
  };

  readonly #audit = async (session: HranaSession): Promise<void> => {
    const half = async (rest: number) =>
      Number(await session.run(`SELECT sum(balance) FROM account WHERE id % 2 = ${rest}`));
    this.totals.add((await half(0)) + (await half(1)));
  };

  readonly #appendAndRead = async (session: HranaSession, steps: ListStep[]): Promise<void> => {
    for (const step of this.#planSteps(false)) {
      steps.push(step.kind === "read" ? await read(session, step.key) : step);
      if (step.kind === "append") await session.run(sqlOf(step));
    }
  };

  /** Reads every list and the total, outside any transaction. */
  async readAll(session: HranaSession): Promise<void> {
    const steps = [] as ListStep[];
    const called = performance.now();
    for (const key of new Set(this.history.flatMap((each) => each.steps.map((step) => step.key))))
      steps.push(await read(session, key));
    this.history.push({ name: "the last", called, ended: performance.now(), outcome: "committed", steps });
    await this.#audit(session);
  }
}

async function read(session: HranaSession, key: string): Promise<ListStep> {
  const [[items] = []] = await session.run(sqlOf(readOf(key, null)));
  return readOf(key, items);
}

function readOf(key: string, items: unknown): ListStep {
  return { kind: "read", key, list: items ? String(items).split(",") : [] };
}

function sqlOf(step: ListStep): string {
  return step.kind === "read"
    ? `SELECT items FROM list WHERE key = '${step.key}'`
    : `INSERT INTO list VALUES ('${step.key}', '${step.value}') ON CONFLICT DO UPDATE SET items = items || ',${step.value}'`;
}

/** Each fault lasts `FAULT_MS`. */
function faultsOf({
  network,
  cluster,
}: VirtualCluster): readonly ((leader: AgentProcess) => Promise<void>)[] {
  return [
    async (leader) => {
      await leader.kill();
      await delay(FAULT_MS);
      leader.start();
    },
    async (leader) => {
      leader.signal("SIGSTOP");
      await delay(FAULT_MS);
      leader.signal("SIGCONT");
    },
    async (leader) => {
      const own = cluster.agents.indexOf(leader);
      await network.setFaults({ cuts: [1, 2].flatMap((step) => bothWays(own, (own + step) % 3)) });
      await delay(FAULT_MS);
      await network.setFaults({});
    },
  ];
}

async function play(t: Test, rounds: number, bundle = BUNDLE): Promise<Workload> {
  const site = await startVirtualCluster(t, 3, [], { bundle });
  const { cluster } = site;
  const first = cluster.agents[0] as AgentProcess;
  await new HranaSession(() => first).run(
    "CREATE TABLE list (key PRIMARY KEY, items); CREATE TABLE account (id INTEGER PRIMARY KEY, balance)",
    `INSERT INTO account VALUES ${Array.from({ length: ACCOUNTS }, (_, id) => `(${id}, ${BALANCE})`)}`,
  );
  const workload = new Workload(cluster.agents);
  const strike = async (): Promise<void> => {
    for (let round = 0; round < rounds; round++) {
      for (const fault of faultsOf(site)) {
        await delay(CALM_MS);
        await fault(await cluster.untilLed());
      }
      await cluster.untilLed();
      workload.deaths += 2;
      await delay(2 * CALM_MS);
    }
  };
  const clients = Array.from({ length: CLIENTS }, (_, nth) => workload.runClient(nth));
  const drivers = Array.from({ length: DRIVERS }, async (_, nth) => {
    const port = await site.clients[nth % 3].forward(Number(new URL(cluster.agents[nth % 3].url).port));
    await workload.runDriver(port, nth === 0);
  });
  await Promise.all(
    [...clients, ...drivers, strike()].map((each) => each.finally(() => (workload.isOver = true))),
  );
  await cluster.untilLed();
  await workload.readAll(new HranaSession(() => first));
  return workload;
}

await t.test("the total never changes, and the history is strictly serializable", async (t) => {
  const { history, totals, done } = await play(t, ROUNDS);
  const count = (wanted: string): number => history.filter(({ outcome }) => outcome === wanted).length;
  t.comment(`${count("committed")} committed, ${count("aborted")} aborted, ${count("unknown")} unknown`);
  t.ok(count("committed") > 100 * ROUNDS);
  t.ok(Math.min(...Object.values(done)) >= ROUNDS, JSON.stringify(done));
  t.strictSame([...totals], [ACCOUNTS * BALANCE]);
  t.equal(findAnomaly(history), null);
});

await t.test("both checks fail for a planted bug: every statement commits by itself", async (t) => {
  const directory = newDirectory("planted");
  cpSync(dirname(BUNDLE), directory, { recursive: true });
  // This is where `SqlConnection` sends a statement to `#runWithin`.
  const choice = /if\(([\w$]+)!==null\)return this\.#[\w$]+\(\1,[\w$]+\([\w$,]+\)\);/;
  const paths = readdirSync(directory, { recursive: true, encoding: "utf8" })
    .filter((name) => name.endsWith(".mjs"))
    .map((name) => join(directory, name));
  const planted = paths.filter((path) => choice.test(readFileSync(path, "utf8")));
  t.equal(planted.length, 1);
  for (const path of planted) writeFileSync(path, readFileSync(path, "utf8").replace(choice, ""));
  const { history, totals } = await play(t, 1, join(directory, "trivet.mjs"));
  t.ok(totals.size > 1);
  t.not(findAnomaly(history), null);
});
