import t, { type Test } from "tap";
import { QueuedWrites } from "../../../agent/core/api/routes/queued-writes.ts";
import type { ExecuteOptions, SqlService } from "../../../agent/core/replica/sql-service.ts";
import type { CommandResult, SqlStatement } from "../../../agent/core/store/data/types.ts";
import { systemClock as clock } from "../../../agent/platform/clock.ts";
import type { ErrorCode } from "../../../agent/platform/errors.ts";
import { TrivetError } from "../../../agent/platform/trivet-error.ts";

type Execute = (sql: readonly string[], options: ExecuteOptions) => void | Promise<void>;

/** A queue in front of a cluster that runs `execute`. A write succeeds unless `execute` throws. */
function start(t: Test, execute: Execute) {
  // The clock's timers do not keep the process alive.
  const awake = setInterval(() => undefined, 60_000);
  t.teardown(() => clearInterval(awake));
  const log: string[] = [];
  let sessions = 0;
  const sql: SqlService = {
    async openSession() {
      sessions += 1;
      return sessions;
    },
    async query(): Promise<never> {
      throw new Error("nobody reads here");
    },
    async execute(statements: readonly SqlStatement[], options): Promise<CommandResult> {
      await execute(
        statements.map((statement) => statement.sql),
        options,
      );
      return statements.map(() => ({ kind: "changed", lastInsertId: 0, rowsAffected: 0 }));
    },
  };
  const logger = {
    log: (_: string, text: string, fields = {}) => log.push(`${text} ${JSON.stringify(fields)}`),
  };
  const queue = new QueuedWrites({ sql, clock, logger });
  const addAs = (transaction: boolean, texts: readonly string[]): Promise<void> =>
    queue.add(
      texts.map((text) => ({ sql: text, parameters: [] })),
      texts.join().length,
      { transaction },
    ).done;
  const add = (...texts: string[]): Promise<void> => addAs(false, texts);
  const addTransaction = (...texts: string[]): Promise<void> => addAs(true, texts);
  return { queue, add, addTransaction, log };
}

t.test("QueuedWrites runs writes in order, in batches, and exactly once", async (t) => {
  const tries: unknown[] = [];
  const { add, log } = start(t, (sql, { session }) => {
    tries.push([session?.id, session?.sequence, sql.join()]);
    if (tries.length === 1) throw new TrivetError("outcome-unknown", "The leader was lost.");
  });
  await Promise.all([add("a"), add("b", "c"), add(), add("d")]);
  t.strictSame(tries, [
    [1, 1, "a"],
    [1, 1, "a"],
    [1, 2, "b,c,d"],
  ]);
  t.strictSame(log, []);
});

t.test("QueuedWrites runs a transaction on its own, in order", async (t) => {
  const done: unknown[] = [];
  const { add, addTransaction } = start(t, (sql, { transaction }) => {
    done.push([transaction, sql.join()]);
  });
  const writes = [add("first"), add("a"), addTransaction("b", "c"), addTransaction("d"), add("e")];
  await Promise.all(writes);
  t.strictSame(done, [
    [false, "first"],
    [false, "a"],
    [true, "b,c"],
    [false, "d,e"],
  ]);
});

t.test("QueuedWrites does not batch a statement that may end its request or affect others", async (t) => {
  const done: string[] = [];
  const { add } = start(t, (sql) => void done.push(sql.join()));
  const off = "PRAGMA foreign_keys=OFF";
  await Promise.all([add("a"), add("b"), add(off, "c"), add("d"), add("e"), add("ROLLBACK"), add("f")]);
  await Promise.all([add("g"), add("h"), add("DROP TABLE t"), add("i")]);
  t.strictSame(done, ["a", "b", `${off},c`, "d,e", "ROLLBACK", "f", "g", "h", "DROP TABLE t", "i"]);
});

t.test("QueuedWrites does not fail a write because another one is rejected", async (t) => {
  const done: string[] = [];
  const { add, log } = start(t, (sql) => {
    if (sql.includes("vast")) throw new TrivetError("too-expensive", "It would take for ever.");
    done.push(sql.join());
  });
  await Promise.all([add("a"), add("b"), add("vast"), add("c")]);
  t.strictSame(done, ["a", "b", "c"]);
  t.match(log, [/Dropped queued writes.*for ever/]);
});

t.test("QueuedWrites never repeats a batch with a new session if it may have been applied", async (t) => {
  for (const code of ["answer-too-large", "session-stale", "malformed-message", "internal"] as const) {
    const tries: string[] = [];
    const { add } = start(t, (sql) => {
      tries.push(sql.join());
      if (sql.includes("b")) throw new TrivetError(code, "No result.");
    });
    await Promise.all([add("a"), add("b"), add("c")]);
    t.strictSame(tries, ["a", "b,c"], code);
  }
});

t.test("QueuedWrites replaces an expired session, unless the outcome is unknown", async (t) => {
  const ends: (ErrorCode | null)[] = ["session-expired", null, "timeout", "session-expired", null];
  const tries: unknown[] = [];
  const { add, log } = start(t, (sql, { session }) => {
    tries.push([session?.id, sql.join()]);
    const code = ends.shift();
    if (code) throw new TrivetError(code, "Not now.");
  });
  for (const write of ["a", "b", "c"]) await add(write);
  t.strictSame(tries, [
    [1, "a"],
    [2, "a"],
    [2, "b"],
    [2, "b"],
    [3, "c"],
  ]);
  t.match(log, [/may or may not/]);
});

t.test("QueuedWrites is bounded, and stops in time", async (t) => {
  const { queue, add, log } = start(t, () => new Promise(() => undefined));
  const statement = { sql: "a", parameters: [] };
  const many = (count: number, bytes: number): void =>
    void queue.add(Array(count).fill(statement), bytes, { transaction: false });
  many(60_000, 1);
  t.throws(() => many(10_000, 1), { code: "overloaded" });
  t.throws(() => many(1, 2 ** 24), { code: "overloaded" });
  void add("b");
  await queue.close(1);
  t.match(log.at(-1), /this node is stopping. {"statements":60001}/);
});
