import { t } from "tap";
import { Deadline } from "../../../agent/core/replica/deadline.ts";
import { SESSION_TTL_MS } from "../../../agent/core/store/data/limits.ts";
import type { CommandResult, SqlStatement } from "../../../agent/core/store/data/types.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { runQuery } from "../../harness/store/query.ts";
import { ServiceTrio } from "../../harness/store/service-trio.ts";
import { reportTime } from "../../harness/time-goal.ts";
import { DEADLINE_MS } from "../../harness/until.ts";

const OPTIONS = { transaction: false, timeoutMs: DEADLINE_MS } as const;
const READ = { level: "linearizable", timeoutMs: DEADLINE_MS } as const;

function statement(sql: string, ...parameters: readonly number[]): SqlStatement {
  return { sql, parameters };
}

const insert = (id: number): readonly SqlStatement[] => [statement("INSERT INTO kept VALUES (?)", id)];

const trio = await ServiceTrio.start(t);
await trio.get(1).sql.execute([statement("CREATE TABLE kept (id)")], OPTIONS);

async function count(id: number): Promise<unknown> {
  const sql = "SELECT count(*) FROM kept WHERE id = ?";
  const results = await runQuery(trio.get(2).sql, [statement(sql, id)], {
    level: "linearizable",
    timeoutMs: DEADLINE_MS,
  });
  return valuesOf(results)[0]?.[0];
}

/** Ages the sessions as if they had been idle for a day. */
async function ageSessions(): Promise<void> {
  const leader = trio.nodes.find(({ replica }) => replica.leadership.isLeader);
  await leader?.replica.proposer.propose(
    { kind: "clock-leap", leapMs: -SESSION_TTL_MS - 1 },
    new Deadline(systemClock, OPTIONS.timeoutMs),
  );
}

function valuesOf([result]: CommandResult): readonly (readonly unknown[])[] {
  if (result?.kind !== "rows") throw new Error(JSON.stringify(result));
  return result.values;
}

t.test("execute() in a session retries when responses are lost, and applies once", async (t) => {
  const { sql } = trio.get(1);
  const id = await sql.openSession(OPTIONS);
  const sent = trio.network.delivered.get("command/propose") ?? 0;
  trio.answersToLose = 2;
  const [result] = await sql.execute(insert(11), { ...OPTIONS, session: { id, sequence: 1 } });
  t.match(result, { kind: "changed", rowsAffected: 1 });
  t.equal((trio.network.delivered.get("command/propose") ?? 0) - sent, 3);
  t.equal(await count(11), 1);
});

t.test("a request that can be retried does not wait until its deadline for a lost response", async (t) => {
  const { sql } = trio.get(1);
  const session = { id: await sql.openSession(OPTIONS), sequence: 1 };
  const startMs = performance.now();
  trio.network.answersToDrop.add("command/propose");
  const [result] = await sql.execute(insert(12), { ...OPTIONS, session });
  t.match(result, { kind: "changed", rowsAffected: 1 });
  trio.network.answersToDrop.add("command/read-index");
  t.equal(await count(12), 1);
  t.equal(trio.network.answersToDrop.size, 0, "both were lost");
  reportTime(t, OPTIONS.timeoutMs, performance.now() - startMs, "both requests");
});

t.test("execute() keeps statements out of the log whose results would differ between nodes", async (t) => {
  const { sql } = trio.get(1);
  const statements = [statement("EXPLAIN SELECT 1"), ...insert(13), statement("SELECT unused FROM dbstat")];
  const refused = { kind: "error", code: "query-only", message: /Send it to \/db\/query/ };
  t.match(await sql.execute(statements, OPTIONS), [refused, { kind: "changed" }, refused]);
  t.match(await sql.execute(statements, { ...OPTIONS, transaction: true }), [refused]);
  t.equal(await count(13), 1);
  const asked = await runQuery(sql, [statement("EXPLAIN SELECT 1")], {
    level: "none",
    timeoutMs: DEADLINE_MS,
  });
  t.match(asked, [{ kind: "rows" }]);
});

t.test("execute() without a session also applies once when responses are lost", async (t) => {
  const { sql } = trio.follower();
  const sent = trio.network.delivered.get("command/propose") ?? 0;
  trio.answersToLose = 2;
  t.match(await sql.execute(insert(21), OPTIONS), [{ kind: "changed", rowsAffected: 1 }]);
  t.ok((trio.network.delivered.get("command/propose") ?? 0) - sent >= 3);
  t.equal(await count(21), 1);
  const large = [statement("INSERT INTO kept VALUES (22) RETURNING id, hex(zeroblob(5000))")];
  trio.answersToLose = 1;
  await t.rejects(sql.execute(large, OPTIONS), { code: "answer-too-large", message: /already executed/ });
  t.equal(await count(22), 1);
});

t.test("execute() without a session still works after its node's sessions have expired", async (t) => {
  const { sql } = trio.follower();
  const writes = (from: number): Promise<readonly CommandResult[]> =>
    Promise.all(Array.from({ length: 100 }, (_, nth) => sql.execute(insert(from + nth), OPTIONS)));
  await writes(1_000);
  await ageSessions();
  for (const result of await writes(2_000)) t.match(result, [{ kind: "changed", rowsAffected: 1 }]);
  t.equal(
    valuesOf(await runQuery(sql, [statement("SELECT count(*) FROM kept WHERE id >= 1000")], READ))[0]?.[0],
    200,
  );
});

t.test("a clock jump expires no session, and the log's time recovers with the clock", async (t) => {
  const { sql, objects } = trio.get(1);
  const YEAR_MS = 365 * SESSION_TTL_MS;
  await sql.execute([statement("CREATE TABLE dated (id, at DEFAULT (unixepoch()))")], OPTIONS);
  const id = await sql.openSession(OPTIONS);
  const write = (sequence: number): Promise<CommandResult> =>
    sql.execute([statement("INSERT INTO dated (id) VALUES (?) RETURNING id, at", sequence)], {
      ...OPTIONS,
      session: { id, sequence },
    });
  const put = (sequence: number) => {
    const key = { kind: "setting", namespace: "", name: "dated" };
    const write = { kind: "put", key, body: Buffer.from(`${sequence}`), revision: null } as const;
    return objects.write([write], { timeoutMs: OPTIONS.timeoutMs, session: { id, sequence } });
  };
  let written = await put(1);
  for (const [nth, aheadMs] of [0, 3 * YEAR_MS, 0, -50 * YEAR_MS, 0].entries()) {
    trio.wallAheadMs = aheadMs;
    // The clock was changed between a write and its retry.
    if (nth > 0) t.match(valuesOf(await write(nth)), [[nth]], "the retry gets the original response");
    t.strictSame(await put(nth + 1), written, "the same for objects");
    written = await put(nth + 2);
    const [[row, at] = []] = valuesOf(await write(nth + 1));
    const lateMs = systemClock.wallMs() + aheadMs - Number(at) * 1_000;
    t.ok(row === nth + 1 && lateMs >= 0 && lateMs < 60_000, `row ${row} is dated ${lateMs} ms ago`);
    // Opening another session evicts expired ones.
    await sql.openSession(OPTIONS);
  }
  t.strictSame(valuesOf(await runQuery(sql, [statement("SELECT count(*) FROM dated")], READ)), [[5]]);
});

t.test("a write waits while the time is in doubt, and gets the time that is then settled on", async (t) => {
  const leader = trio.nodes.find(({ replica }) => replica.leadership.isLeader);
  if (leader === undefined) throw new Error("no leader");
  const write = (timeoutMs: number): Promise<CommandResult> =>
    leader.sql.execute([statement("INSERT INTO kept VALUES (unixepoch()) RETURNING id")], {
      ...OPTIONS,
      timeoutMs,
    });
  trio.isTimeInDoubt = true;
  trio.wallAheadMs = -3_600_000;
  const waiting = write(DEADLINE_MS);
  await t.rejects(write(300), "a write with a short timeout fails");
  t.equal(await count(11), 1, "reads do not wait");
  trio.isTimeInDoubt = false;
  trio.wallAheadMs = 0;
  leader.replica.timeSettled();
  const lateMs = systemClock.wallMs() - Number(valuesOf(await waiting)[0]?.[0]) * 1_000;
  t.ok(Math.abs(lateMs) < 60_000, `the row is dated ${lateMs} ms ago`);
});

t.test("a transaction that gives up waiting for the time leaves the write lock to others", async (t) => {
  const leader = trio.nodes.find(({ replica }) => replica.leadership.isLeader);
  if (leader === undefined) throw new Error("no leader");
  const statements = [statement("DELETE FROM kept WHERE id < 0")];
  const begin = { kind: "begin", key: "late", client: "till", isReadOnly: false, statements } as const;
  trio.isTimeInDoubt = true;
  await t.rejects(leader.sql.transact(begin, { timeoutMs: 1_000 }));
  trio.isTimeInDoubt = false;
  leader.replica.timeSettled();
  t.match(await leader.sql.execute(statements, OPTIONS), [{ kind: "changed" }]);
});

t.test("execute() never reports that nothing was done after a response was lost", async (t) => {
  const { sql } = trio.follower();
  const id = await sql.openSession(OPTIONS);
  trio.answersToLose = 1;
  // The retries find no leader. On its own, that error would promise that nothing was done.
  trio.onAnswerLost = () => trio.cutAll();
  const session = { id, sequence: 1 };
  await t.rejects(sql.execute(insert(31), { ...OPTIONS, timeoutMs: 1_500, session }), { code: "timeout" });
  trio.network.heal();
  const [result] = await trio.get(2).sql.execute(insert(31), { ...OPTIONS, session });
  t.match(
    result,
    { kind: "changed", rowsAffected: 1 },
    "a retry through another node gets the original response",
  );
  t.equal(await count(31), 1);
});

t.test("execute() reports an unknown session or an outdated sequence number", async (t) => {
  const { sql } = trio.get(0);
  const id = await sql.openSession(OPTIONS);
  await sql.execute(insert(41), { ...OPTIONS, session: { id, sequence: 5 } });
  const stale = sql.execute(insert(42), { ...OPTIONS, session: { id, sequence: 4 } });
  await t.rejects(stale, { code: "session-stale" });
  const expired = sql.execute(insert(42), { ...OPTIONS, session: { id: id + 1_000, sequence: 1 } });
  await t.rejects(expired, { code: "session-expired" });
  t.equal(await count(42), 0);
});

/** Sends a write in a new session, and lets `incident` happen before the follower notices that the response is lost. */
async function loseResponse(row: number, incident: (id: number) => Promise<unknown>): Promise<unknown> {
  const { sql } = trio.follower();
  const id = await sql.openSession(OPTIONS);
  // This write opens the follower's own session, so that the lost response is that of the next one.
  await sql.execute(insert(-row), OPTIONS);
  trio.answersToLose = 1;
  trio.onAnswerLost = async () => void (await incident(id));
  return sql.execute(insert(row), { ...OPTIONS, session: { id, sequence: 1 } });
}

t.test(
  "after a lost response, an expired or advanced session does not report that nothing was done",
  async (t) => {
    await t.rejects(loseResponse(51, ageSessions), {
      code: "outcome-unknown",
      message: /Check before you retry with/,
    });
    const advance = (id: number) =>
      trio.get(0).sql.execute(insert(50), { ...OPTIONS, session: { id, sequence: 2 } });
    t.match(
      await loseResponse(52, advance),
      [{ kind: "changed" }],
      "the follower's session still has the result",
    );
    t.strictSame([await count(51), await count(52)], [1, 1]);
  },
);

t.test(
  "command timestamps do not go backwards when other commands are proposed during a dry run",
  async (t) => {
    const { sql } = trio.get(0);
    const table = "CREATE TABLE timed (nth INTEGER PRIMARY KEY, at DEFAULT (unixepoch('subsec')))";
    await sql.execute([statement(table)], OPTIONS);
    let isRunning = true;
    const quick = async (): Promise<void> => {
      while (isRunning) await sql.execute([statement("INSERT INTO timed DEFAULT VALUES")], OPTIONS);
    };
    const slow = statement(
      "INSERT INTO timed (at) SELECT unixepoch('subsec') FROM (WITH RECURSIVE c (x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c LIMIT 50000) SELECT count(*) AS n FROM c) WHERE n > 0",
    );
    const running = quick();
    for (let nth = 0; nth < 3; nth++) {
      const [result] = await sql.execute([slow], OPTIONS);
      t.match(result, { kind: "changed", rowsAffected: 1 });
    }
    isRunning = false;
    await running;
    const back = "SELECT count(*) FROM timed AS a JOIN timed AS b ON b.nth = a.nth + 1 WHERE b.at < a.at";
    t.strictSame(
      valuesOf(await runQuery(sql, [statement(back)], { level: "none", timeoutMs: DEADLINE_MS })),
      [[0]],
    );
  },
);
