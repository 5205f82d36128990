import { t } from "tap";
import { Deadline } from "../../../agent/core/replica/deadline.ts";
import { checkProposal } from "../../../agent/core/replica/proposal.ts";
import { notLeader } from "../../../agent/core/replica/sql-errors.ts";
import { COMMAND } from "../../../agent/core/store/command.ts";
import { PUT_REQUEST } from "../../../agent/core/store/data/kv-messages.ts";
import type { BatchCommand, CommandResult, SessionGuard } from "../../../agent/core/store/data/types.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { TrivetError } from "../../../agent/platform/trivet-error.ts";
import { runQuery } from "../../harness/store/query.ts";
import { type ServiceNode, ServiceTrio } from "../../harness/store/service-trio.ts";
import { sqlWrite, statement } from "../../harness/store/store-node.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

/** Tests writes that share a batch, on real logs and databases. Writes that start in the same turn always share one. */

const OPTIONS = { transaction: false, timeoutMs: DEADLINE_MS } as const;

const trio = await ServiceTrio.start(t);
const leader = trio.get(0);
const follower = trio.get(1);

function outcomeOf(write: Promise<CommandResult>): Promise<string | undefined> {
  return write.then(
    ([result]) => (result?.kind === "error" ? result.code : result?.kind),
    ({ code }: TrivetError) => code,
  );
}

const run = ({ sql }: ServiceNode, text: string, timeoutMs = DEADLINE_MS) =>
  outcomeOf(sql.execute([statement(text)], { ...OPTIONS, timeoutMs }));
const runAll = (node: ServiceNode, texts: readonly string[]) =>
  Promise.all(texts.map((text) => run(node, text)));
const insert = (value: number | string): string => `INSERT INTO t VALUES (${value})`;

/** Returns the values in the table, and empties it. */
async function takeRows(): Promise<unknown> {
  const options = { level: "linearizable", timeoutMs: DEADLINE_MS } as const;
  const [result] = await runQuery(trio.get(2).sql, [statement("SELECT a FROM t ORDER BY rowid")], options);
  await run(leader, "DELETE FROM t");
  return result?.kind === "rows" ? result.values.flat() : result;
}

/** Returns the batches in the log after `index`. A slow machine may have resent some. */
function batchesAfter(index: number): readonly BatchCommand[] {
  const { raft } = leader.replica;
  return raft
    .entries(index + 1, raft.lastIndex, Number.POSITIVE_INFINITY)
    .flatMap((entry) => (entry.kind === "command" ? COMMAND.decode(entry.command) : []))
    .filter((command) => command.kind === "batch");
}

function shapesAfter(index: number): readonly string[] {
  return [...new Set(batchesAfter(index).map(({ of, writes }) => `${writes.length} ${of}`))];
}

/** Returns the session with which a node has forwarded the newest entry. */
function lastSession(): SessionGuard {
  const session = batchesAfter(leader.replica.raft.lastIndex - 1)[0]?.session;
  if (!session) throw new Error("the newest entry was not forwarded");
  return session;
}

await run(follower, "CREATE TABLE t (a NOT NULL)");

for (const [role, node] of Object.entries({ leader, follower })) {
  // The leader never joins requests into one entry, so this also shows that a follower forwards each batch in one request.
  t.test(`at the ${role}, 100 writes of each kind take one entry`, async (t) => {
    const { lastIndex } = leader.replica.raft;
    const values = Array.from({ length: 100 }, (_, nth) => nth);
    await runAll(node, values.map(insert));
    const request = PUT_REQUEST.encode({ key: Buffer.from("key"), value: Buffer.of(1) });
    const puts = await Promise.all(values.map(() => node.kv.write("put", request, OPTIONS)));
    const messages = [{ topic: "t", payload: Buffer.of(), details: Buffer.of(), isRetained: false }];
    await Promise.all(
      values.map(() => node.stream.step({ kind: "commit", reader: null, messages }, OPTIONS)),
    );
    t.strictSame(shapesAfter(lastIndex), ["100 sql", "100 kv", "100 stream"]);
    t.strictSame(
      puts.map(({ revision }) => revision - (puts[0]?.revision ?? 0)),
      values,
      "each put has its own revision",
    );
    t.strictSame(await takeRows(), values);
  });

  t.test(`at the ${role}, a write that fails or is refused affects no other`, async (t) => {
    let isRefusing = true;
    leader.replica.proposer.refuseWrites((write) =>
      isRefusing && write.kind === "sql" && write.statements[0]?.sql === insert(13)
        ? new TrivetError("disk-full", "Refused.")
        : null,
    );
    t.strictSame(await runAll(node, [13, 1, "NULL", 13, 2].map(insert)), [
      "disk-full",
      "changed",
      "constraint",
      "disk-full",
      "changed",
    ]);
    isRefusing = false;
    t.strictSame(await takeRows(), [1, 2]);
  });

  t.test(`at the ${role}, a schema change gets an entry of its own`, async (t) => {
    const { lastIndex } = leader.replica.raft;
    const texts = [insert(1), `CREATE TABLE ${role} (a)`, `INSERT INTO ${role} VALUES (1)`];
    t.strictSame(await runAll(node, texts), ["changed", "changed", "changed"]);
    t.strictSame(shapesAfter(lastIndex), ["1 sql"]);
    await takeRows();
  });

  t.test(`at the ${role}, a short deadline does not cut off the other writes in its entry`, async (t) => {
    leader.replica.pauseStoring();
    const hasty = run(node, insert(1), 500);
    const patient = run(node, insert(2));
    t.equal(await hasty, "timeout");
    leader.replica.resumeStoring();
    t.equal(await patient, "changed");
    t.strictSame(await takeRows(), [1, 2]);
  });

  t.test(`at the ${role}, an endless write holds up the others only until its own deadline`, async (t) => {
    const endless =
      "INSERT INTO t WITH RECURSIVE n (x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n) SELECT max(x) FROM n";
    const dryRuns = t.capture(leader.store, "dryRun", leader.store.dryRun);
    const outcomes = await Promise.all([run(node, insert(1)), run(node, endless, 300), run(node, insert(2))]);
    t.match(outcomes, ["changed", /^(timeout|store-busy|too-expensive)$/, "changed"]);
    const results = await Promise.all(dryRuns().map((call) => ("returned" in call ? call.returned : null)));
    t.notMatch(results.map((result) => String(result?.error)).join(), /blocking other writes/);
    t.strictSame(await takeRows(), [1, 2]);
  });
}

/** Forwards a write that the follower has not checked, as if it ran another release. */
function sendUnchecked(text: string): Promise<string | undefined> {
  return outcomeOf(
    follower.datastore.write({ ...sqlWrite([text]), traits: [] }, new Deadline(systemClock, DEADLINE_MS)),
  );
}

t.test("a write that the leader finds invalid affects no other", async (t) => {
  const outcomes = await Promise.all([insert(1), "COMMIT", insert(2)].map(sendUnchecked));
  t.strictSame(outcomes, ["changed", "transaction-control", "changed"]);
  t.strictSame(await takeRows(), [1, 2]);
});

t.test("large results split a batch, and every write still gets its own", async (t) => {
  const texts = [1, 2, 3, 4, 5].map((value) => `${insert(value)} RETURNING zeroblob(900000)`);
  t.strictSame(await runAll(follower, texts), Array(5).fill("rows"));
  t.strictSame(await takeRows(), [1, 2, 3, 4, 5]);
});

t.test(
  "after a lost response, a batch that was applied in part is completed, and nothing is applied twice",
  async (t) => {
    trio.answersToLose = 1;
    const texts = [insert(1), `${insert(2)} RETURNING zeroblob(5000)`, "CREATE TABLE later (a)", insert(3)];
    // The leader ends the first entry before the schema change.
    t.strictSame(await Promise.all(texts.map(sendUnchecked)), [
      "changed",
      "answer-too-large",
      "changed",
      "changed",
    ]);
    t.strictSame(await takeRows(), [1, 2, 3]);
  },
);

t.test("a client cannot name the session in which a node forwards its batches", async (t) => {
  await run(follower, insert(1));
  const { id, sequence } = lastSession();
  t.ok(id < 0, "the API takes only positive ids");
  const session = { id: -id, sequence: sequence + 1 };
  await t.rejects(leader.sql.execute([statement(insert(2))], { ...OPTIONS, session }), {
    code: "session-expired",
  });
  t.equal(await run(follower, insert(3)), "changed");
  t.strictSame(await takeRows(), [1, 3]);
});

t.test("during a handover, a write that shares its batch with a retry waits for a leader", async (t) => {
  for (const node of [leader, follower]) {
    const options = { ...OPTIONS, session: { id: await node.sql.openSession(OPTIONS), sequence: 1 } };
    const send = () => outcomeOf(node.sql.execute([statement(insert(1))], options));
    await send();
    let refusals = 20;
    leader.replica.proposer.refuseWrites(() => (refusals-- > 0 ? notLeader() : null));
    t.strictSame(await Promise.all([send(), run(node, insert(2))]), ["changed", "changed"]);
    t.strictSame(await takeRows(), [1, 2]);
  }
});

t.test(
  "a client's retry does not get the error of a node's session that carried its first attempt",
  async (t) => {
    await run(follower, insert(1));
    const stale = lastSession();
    await run(follower, insert(2));
    const session = { id: await leader.sql.openSession(OPTIONS), sequence: 1 };
    const writes = [checkProposal({ ...sqlWrite(["INSERT INTO t SELECT 3"]), session })];
    const propose = (session: SessionGuard | null) =>
      leader.replica.proposer
        .propose({ kind: "batch", session, of: "sql", writes }, new Deadline(systemClock, DEADLINE_MS))
        .then(({ result }) => result);
    const outcomes = await Promise.all([propose(stale), propose(null)].map(outcomeOf));
    t.strictSame(outcomes, ["session-stale", "batch"]);
    t.strictSame(await takeRows(), [1, 2, 3]);
  },
);

t.test("a short deadline at a follower does not cost the other writes their large results", async (t) => {
  leader.replica.pauseStoring();
  const hasty = run(follower, insert(1), 300);
  const patient = run(follower, `${insert(2)} RETURNING zeroblob(5000)`);
  t.equal(await hasty, "timeout");
  leader.replica.resumeStoring();
  t.equal(await patient, "rows");
  await takeRows();
});

t.test(
  "a write does not enter the log after its deadline, although the rest of its batch does",
  async (t) => {
    for (const node of [leader, follower]) {
      leader.replica.pauseStoring();
      // Writes that need a dry run wait outside the log until this one is applied.
      const first = run(leader, insert(1));
      await until(
        "it is in the log",
        DEADLINE_MS,
        async () => leader.replica.proposer.hasPendingProposals || null,
      );
      const hasty = run(node, "INSERT INTO t SELECT 2", 300);
      const patient = run(node, "INSERT INTO t SELECT 3");
      t.equal(await hasty, node === leader ? "store-busy" : "timeout");
      // Let the deadline pass on the leader too, which received the write slightly later.
      await run(leader, "INSERT INTO t SELECT 4", 300);
      leader.replica.resumeStoring();
      t.strictSame(await Promise.all([first, patient]), ["changed", "changed"]);
      t.strictSame(await takeRows(), [1, 3]);
    }
  },
);
