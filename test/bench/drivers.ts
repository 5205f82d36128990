import { createRequire } from "node:module";
import type { Socket } from "node:net";
import { setTimeout as delay } from "node:timers/promises";
import { parseArgs } from "node:util";
import { NPM_PACKAGES, pathOf } from "../harness/programs.ts";
import { compare, median, print, printHead, takeTurns } from "./compare.ts";
import { DqliteContender } from "./dqlite-contender.ts";
import { mountSlowCards } from "./slow-cards.ts";
import { measureRate, SALE, type Sell, TABLES, transact } from "./transactions.ts";
import { TrivetContender } from "./trivet-contender.ts";

/**
 * `npm run bench -- drivers`: sales of five statements through libSQL's stock driver and Drizzle, beside dqlite. Every figure is the median of
 * its rounds.
 *
 *     --slow-cards                 every member has a modelled SD card; needs root
 *     --build OTHER/trivet.mjs     measures that build instead of this one
 *     --scheme http                instead of ws
 */
const { values: flags } = parseArgs({
  options: {
    "slow-cards": { type: "boolean" },
    build: { type: "string" },
    scheme: { type: "string", default: "ws" },
  },
});
const TILLS = 20;
const ROUNDS = 3;
const SECONDS = 2;
const WARM_UP_SECONDS = 5;
/** The second is just under the limit for a transaction that others wait for. */
const HOLD_MS = { read: 900, write: 3_500 };
/** Just under two rounds of holding the lock and sitting out. A further hold would count without the turn that follows it. */
const CROWDED_SECONDS = 13.9;
const REPORT_SECONDS = 10;
const RECEIPT_LINES = 200_000;

const load = createRequire(`${pathOf(NPM_PACKAGES)}/`);
const { createClient } = load("@libsql/client");
const { eq, sql } = load("drizzle-orm");
const { drizzle } = load("drizzle-orm/libsql");
const { integer, sqliteTable, text } = load("drizzle-orm/sqlite-core");
const row = sqliteTable("row", { id: integer().primaryKey(), content: text() });
const stock = sqliteTable("stock", { id: integer().primaryKey(), n: integer() });

const queriesOf = (db) => [
  db.select({ n: stock.n }).from(stock).where(eq(stock.id, 1)),
  ...Array.from({ length: 3 }, () => db.insert(row).values({ content: "tea" })),
  db.update(stock).set({ n: sql`n - 1` }).where(eq(stock.id, 1)),
];

const WAYS = {
  "batch()": (client) => () => client.batch(SALE, "write"),
  "transaction()": (client) => async () => {
    const transaction = await client.transaction("write");
    for (const statement of SALE) await transaction.execute(statement);
    await transaction.commit();
  },
  "Drizzle's batch()": (client) => {
    const db = drizzle(client);
    return () => db.batch(queriesOf(db));
  },
  "Drizzle's transaction()": (client) => {
    const db = drizzle(client);
    return () =>
      db.transaction(async (tx) => {
        for (const query of queriesOf(tx)) await query;
      });
  },
};

await using stack = new AsyncDisposableStack();
const disks = flags["slow-cards"] ? await mountSlowCards(stack) : undefined;
const trivet = stack.adopt(await TrivetContender.start(flags.build, undefined, disks), (each) => each.end());
const dqlite = stack.adopt(await DqliteContender.start(disks), (each) => each.end());
const sockets: Socket[] = [];
stack.defer(() => {
  for (const socket of sockets) socket.destroy();
});

/** Connects to the `nth` box, counting round. */
function connect(nth: number) {
  const { url } = trivet.members[nth % trivet.members.length].agent;
  return stack.adopt(createClient({ url: url.replace("http", flags.scheme) }), (client) => client.close());
}

const clients = Array.from({ length: TILLS }, (_, nth) => connect(nth));
const onDqlite = await (await dqlite.untilLed()).open(sockets);
for (const statement of TABLES) await Promise.all([clients[0].execute(statement), onDqlite(statement)]);

printHead(`sales per second, ${TILLS} tills at all three boxes`, [trivet, dqlite]);
for (const [title, way] of Object.entries(WAYS)) {
  const tills = clients.map(way);
  await measureRate(tills, WARM_UP_SECONDS);
  // dqlite refuses a second writer as busy. Its best case is clients that take turns on one connection to its leader.
  const rates = await takeTurns([tills, [() => transact(onDqlite, SALE)]], ROUNDS, (sellers) =>
    measureRate(sellers, SECONDS),
  );
  compare(title, 0, rates.map(median));
}

print("one till's transaction(), beside a client that holds", ["crowded", "alone", "ratio"]);
const till = WAYS["transaction()"](connect(1));
const alone = await measureRate([till], SECONDS);
for (const [mode, holdMs] of Object.entries(HOLD_MS))
  compare(`  a ${mode} transaction for ${holdMs} ms`, 0, [await measureCrowded(till, mode, holdMs), alone]);

print("one till's slowest batch(), ms, during", ["a report", "usually", "ratio"]);
await compareReport(WAYS["batch()"](connect(1)));

/** The report runs at the leader, where it is in the way of every sale. It is over HTTP, because a driver cannot ask for a longer timeout. */
async function compareReport(sell: Sell): Promise<void> {
  await clients[0].executeMultiple(`CREATE TABLE line (product, cents, note);
    INSERT INTO line WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT ${RECEIPT_LINES})
    SELECT i % 5000, i % 997, hex(randomblob(30)) FROM n`);
  const { agent } = await trivet.untilLed();
  const report = async (products: number, name: string): Promise<number> => {
    const sql = `SELECT product, (SELECT sum(cents) FROM line WHERE product + 0 = p.product) AS ${name} FROM line p LIMIT ${products}`;
    const startMs = performance.now();
    const answer = await agent.post("/db/query?timeout=60s", JSON.stringify([sql]));
    if (answer.results?.[0]?.values?.length !== products)
      console.log(`  The report has failed: ${answer.error}`);
    return performance.now() - startMs;
  };
  // The first run also starts the report's thread.
  await report(30, "trial");
  const products = Math.ceil((REPORT_SECONDS * 1_000 * 30) / (await report(30, "trial")));
  const slowestDuring = async (work: Promise<unknown>): Promise<number> => {
    let isOver = false;
    let slowestMs = 0;
    for (void work.finally(() => (isOver = true)); !isOver; await delay(20)) {
      const startMs = performance.now();
      await sell();
      slowestMs = Math.max(slowestMs, performance.now() - startMs);
    }
    return slowestMs;
  };
  const usualMs = await slowestDuring(delay(REPORT_SECONDS * 1_000));
  // Another text, so that the box does not know yet that it is slow.
  const running = report(products, "total");
  const duringMs = await slowestDuring(running);
  compare(`  a report of ${((await running) / 1_000).toFixed(1)} s`, 0, [duringMs, usualMs]);
}

/** The two use different boxes, because the programs of one box count as one client unless they have tokens. */
async function measureCrowded(seller: Sell, mode: string, holdMs: number): Promise<number> {
  const client = connect(0);
  const hold = async (): Promise<void> => {
    const transaction = await client.transaction(mode);
    await transaction.execute("SELECT 1");
    await delay(holdMs);
    await transaction.rollback();
  };
  const [rate] = await Promise.all([seller, hold].map((each) => measureRate([each], CROWDED_SECONDS)));
  return rate;
}
