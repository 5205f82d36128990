import { t } from "tap";
import { Deadline } from "../../../agent/core/replica/deadline.ts";
import { isSchemaFinal } from "../../../agent/core/replica/member/dry-run-rules.ts";
import { TOKENS_MAX } from "../../../agent/core/store/data/limits.ts";
import type { CommandResult, SqlStatement } from "../../../agent/core/store/data/types.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { TrivetError } from "../../../agent/platform/trivet-error.ts";
import { runQuery } from "../../harness/store/query.ts";
import { ServiceTrio } from "../../harness/store/service-trio.ts";
import { DEADLINE_MS } from "../../harness/until.ts";

/** Tests potentially endless writes on the leader of a real trio. The dry run must see the state that the write is applied to. */

const OPTIONS = { transaction: false, timeoutMs: DEADLINE_MS } as const;

const sql = (...texts: readonly string[]): readonly SqlStatement[] =>
  texts.map((text) => ({ sql: text, parameters: [] }));

const changed = (rowsAffected: number): object => ({ kind: "changed", rowsAffected });

const trio = await ServiceTrio.start(t);
const leader = trio.get(0);
const execute = (...texts: readonly string[]): Promise<CommandResult> =>
  leader.sql.execute(sql(...texts), OPTIONS);

await execute("CREATE TABLE todo (a)", "CREATE TABLE done (steps)", "CREATE TABLE other (a)");

/** Finishes quickly while `todo` is empty, and never otherwise. */
const WALK =
  "INSERT INTO done WITH RECURSIVE w (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM w WHERE i < (SELECT CASE WHEN (SELECT count(*) FROM todo) = 0 THEN 100 ELSE 1000000000000000 END)) SELECT max(i) FROM w";

async function countOf(table: string): Promise<unknown> {
  const options = { level: "linearizable", timeoutMs: DEADLINE_MS } as const;
  const [result] = await runQuery(trio.get(2).sql, sql(`SELECT count(*) FROM ${table}`), options);
  return result?.kind === "rows" ? result.values[0]?.[0] : result;
}

t.test(
  "a write that arrives during another's dry run does not change the state that the other is applied to",
  async (t) => {
    const answers = await Promise.all([execute(WALK), execute("INSERT INTO todo VALUES (1)")]);
    t.match(answers, [[changed(1)], [changed(1)]]);
    t.strictSame([await countOf("done"), await countOf("todo")], [1, 1]);
  },
);

t.test("a dry run sees all earlier proposals, and gets one second while other writes wait", async (t) => {
  await execute("DELETE FROM todo");
  const before = execute("INSERT INTO todo VALUES (2)");
  const walk = t.rejects(execute(WALK), {
    code: "too-expensive",
    message: /was not applied.*blocking other writes for 1\d{3} ms/,
  });
  const after = execute("INSERT INTO other VALUES (1)");
  t.match(await Promise.all([before, after]), [[changed(1)], [changed(1)]]);
  await walk;
  t.strictSame([await countOf("done"), await countOf("other")], [1, 1]);
});

t.test("a PRAGMA and a CREATE that changes nothing do not make a write a migration", async (t) => {
  const statements = sql("PRAGMA foreign_keys = OFF", "CREATE TABLE IF NOT EXISTS todo (a)", WALK);
  const walk = t.rejects(leader.sql.execute(statements, { ...OPTIONS, transaction: true }), {
    code: "too-expensive",
    message: /blocking other writes/,
  });
  t.match(await execute("UPDATE other SET a = a"), [changed(1)]);
  await walk;
});

t.test("a session's write that takes too long is also rejected through a follower", async (t) => {
  await execute("INSERT INTO todo VALUES (3)");
  const { sql: follower } = trio.get(1);
  const session = { id: await follower.openSession({ timeoutMs: DEADLINE_MS }), sequence: 1 };
  // The leader responds after five seconds, and reports that it is still working until then.
  await t.rejects(follower.execute(sql(WALK), { ...OPTIONS, session }), { code: "too-expensive" });
  await execute("DELETE FROM todo");
});

t.test("a lost response to a write with a dry run is detected as quickly as any other", async (t) => {
  const { sql: follower } = trio.get(1);
  const session = { id: await follower.openSession({ timeoutMs: DEADLINE_MS }), sequence: 1 };
  trio.network.answersToDrop.add("command/propose");
  const sinceMs = systemClock.nowMs();
  t.match(await follower.execute(sql(WALK), { ...OPTIONS, session }), [changed(1)]);
  const tookMs = systemClock.nowMs() - sinceMs;
  t.equal(trio.network.answersToDrop.size, 0);
  t.ok(tookMs > 900 && tookMs < 4_000, `${Math.round(tookMs)} ms`);
});

t.test(
  "a plain write after a trigger that is not applied yet gets a dry run with that trigger",
  async (t) => {
    // Each row makes ten in the next table, without a SELECT anywhere.
    const levels = Array.from({ length: 15 }, (_, nth) => nth);
    await execute(...levels.map((nth) => `CREATE TABLE level${nth} (a)`));
    const body = (next: number): string => `INSERT INTO level${next} VALUES ${Array(10).fill("(1)").join()}`;
    const triggers = levels
      .slice(1)
      .map((next) => `CREATE TRIGGER t${next} AFTER INSERT ON level${next - 1} BEGIN ${body(next)}; END`);
    const made = execute(...triggers);
    const cascade = t.rejects(execute("INSERT INTO level0 VALUES (1)"), { code: "too-expensive" });
    // This query waits in the same queue, which limits the write to one second.
    const after = runQuery(leader.sql, sql("SELECT 1"), { level: "strong", timeoutMs: DEADLINE_MS });
    await Promise.all([made, cascade, after]);
    t.equal(await countOf("level1"), 0);
    await execute(...triggers.map((_, nth) => `DROP TRIGGER t${nth + 1}`));
  },
);

t.test("short but expensive writes are rejected by the leader, and never reach the followers", async (t) => {
  const rows = "WITH RECURSIVE n (x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n WHERE x < 20000) SELECT x";
  await execute("CREATE TABLE parent (id INTEGER PRIMARY KEY)");
  await execute("CREATE TABLE child (id INTEGER PRIMARY KEY, up INTEGER REFERENCES parent)");
  await execute(`INSERT INTO parent ${rows} FROM n`, `INSERT INTO child ${rows}, NULL FROM n`);
  await execute(
    "CREATE TABLE large (a)",
    "INSERT INTO large VALUES (hex(randomblob(1024)) || hex(randomblob(1024)))",
  );
  for (let doubled = 0; doubled < 2; doubled++) await execute("UPDATE large SET a = a || a");
  await execute("INSERT INTO large SELECT l.a FROM large l, child c WHERE c.id < 30");

  const joined = Array.from({ length: 900 }, () => "a").join(" || ");
  for (const text of ["DELETE FROM parent", `UPDATE large SET a = ${joined}`]) {
    const refused = t.rejects(execute(text), { code: "too-expensive" }, text.slice(0, 40));
    // This query waits in the same queue, which limits the write to one second.
    await runQuery(leader.sql, sql("SELECT 1"), { level: "strong", timeoutMs: DEADLINE_MS });
    await refused;
  }
  t.match(await execute("INSERT INTO parent VALUES (0)", "INSERT INTO large VALUES ('')"), [
    changed(1),
    changed(1),
  ]);
  await execute("CREATE INDEX up ON child (up)");
  t.match(await execute("DELETE FROM parent"), [changed(20_001)]);
});

t.test("in a large database, only a write that changes too many pages is refused", async (t) => {
  await execute("CREATE TABLE files (id INTEGER PRIMARY KEY, n, body)");
  for (let id = 1; id <= 5; id++) await execute(`INSERT INTO files VALUES (${id}, 0, zeroblob(15000000))`);
  t.match(await execute("UPDATE files SET n = n + 1"), [changed(5)], "numbers are overwritten in place");
  t.match(await execute("CREATE INDEX files_n ON files (n)"), [{ kind: "changed" }]);
  await t.rejects(execute("UPDATE files SET body = body || 'x'"), { code: "too-expensive" });
  t.match(await execute("DELETE FROM files WHERE id > 1"), [changed(4)]);
});

t.test(
  "an endless write in a batch is the only one that fails, and the others keep their order",
  async (t) => {
    await execute("DELETE FROM todo", "CREATE TABLE trail (a)", "INSERT INTO trail VALUES ('')");
    const append = (letter: string) => execute(`UPDATE trail SET a = a || '${letter}'`);
    const before = [append("a"), append("b"), execute("INSERT INTO todo SELECT 1")];
    const endless = t.rejects(execute(WALK), { code: "too-expensive", message: /blocking other writes/ });
    const after = [append("c"), append("d")];
    t.match(await Promise.all([...before, ...after]), Array(5).fill([changed(1)]));
    await endless;
    t.equal(await countOf("trail WHERE a = 'abcd'"), 1);
  },
);

t.test("a write that times out in the queue is never applied", async (t) => {
  const endless = t.rejects(execute(WALK), { code: "too-expensive" });
  const hasty = leader.sql.execute(sql("UPDATE trail SET a = 'hasty'"), { ...OPTIONS, timeoutMs: 200 });
  const patient = execute("UPDATE trail SET a = a || 'e'");
  await t.rejects(hasty, { code: "store-busy", message: /timed out and was not applied/ });
  await Promise.all([endless, patient]);
  t.equal(await countOf("trail WHERE a = 'abcde'"), 1);
});

t.test("a new leader trusts its schema once it has applied the entries of the previous one", async (t) => {
  const trio = await ServiceTrio.start(t);
  const { replica, sql: service } = trio.get(1);
  await service.execute(sql("CREATE TABLE line (n)"), OPTIONS);
  const inherited = trio.get(0).replica.raft.lastIndex;
  await trio.get(0).replica.leadership.handOver(OPTIONS.timeoutMs, replica.raft.id);
  await service.execute(sql("INSERT INTO line VALUES (1)"), OPTIONS);
  t.notOk(isSchemaFinal(replica.raft, inherited - 1, 0), "an inherited entry may create a trigger");
  t.ok(isSchemaFinal(replica.raft, inherited, 0), "the leader's own first entry does not");
});

t.test(
  "a retry of a session's completed write gets its response, whatever the write would cost now",
  async (t) => {
    await execute("DELETE FROM todo", "DELETE FROM done");
    const session = { id: await leader.sql.openSession(OPTIONS), sequence: 1 };
    const walk = (): Promise<CommandResult> => leader.sql.execute(sql(WALK), { ...OPTIONS, session });
    const { lastIndex } = leader.replica.raft;
    t.match(await Promise.all([walk(), walk()]), [[changed(1)], [changed(1)]]);
    t.equal(leader.replica.raft.lastIndex, lastIndex + 1, "a retry waits for the same entry");
    await execute("INSERT INTO todo VALUES (3)");
    t.match(await walk(), [changed(1)]);
    t.equal(await countOf("done"), 1);

    let refusal: TrivetError | null = new TrivetError("disk-full", "Nothing was done: the disk is full.");
    leader.replica.proposer.refuseWrites(() => refusal);
    t.teardown(() => {
      refusal = null;
    });
    t.match(await walk(), [changed(1)], "even while writes are being rejected");
    const next = { ...OPTIONS, session: { ...session, sequence: 2 } };
    await t.rejects(leader.sql.execute(sql("INSERT INTO other VALUES (3)"), next), {
      code: "disk-full",
      message: /an earlier attempt with the same session and sequence may have been applied/,
    });
    t.equal(await countOf("other"), 1);
  },
);

t.test("the leader does not trust another node's claim about what a write may do", async (t) => {
  const { datastore: access, sql: service } = trio.get(1);
  await execute("DELETE FROM todo");
  // The first write also opens the session that protects the following ones.
  await service.execute(sql("INSERT INTO todo VALUES (4)"), OPTIONS);
  const { lastIndex } = leader.replica.raft;
  const send = (...texts: readonly string[]): Promise<unknown> => {
    const statements = sql(...texts);
    const proposal = { kind: "sql", session: null, transaction: false, statements, traits: [] } as const;
    return access.write(proposal, new Deadline(systemClock, OPTIONS.timeoutMs));
  };
  await t.rejects(send("INSERT INTO other VALUES (4)", "COMMIT"), { code: "transaction-control" });
  await t.rejects(send("UPDATE _trivet_meta SET value = 0"), { code: "reserved-name" });
  await t.rejects(send("EXPLAIN SELECT 1"), { code: "query-only" });
  await t.rejects(send(`INSERT INTO other VALUES ${"(4),".repeat(TOKENS_MAX / 4)}`), { code: "too-large" });
  // A strong query waits in the same queue, which limits the write to one second.
  const endless = t.rejects(send(WALK), { code: "too-expensive" });
  await runQuery(leader.sql, sql("SELECT 1"), { level: "strong", timeoutMs: DEADLINE_MS });
  await endless;
  t.equal(leader.replica.raft.lastIndex, lastIndex + 1, "nothing but the read is in the log");
});
