import { rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { t } from "tap";
import { TrivetError } from "../../../agent/platform/trivet-error.ts";
import { runQuery } from "../../harness/store/query.ts";
import { ServiceTrio } from "../../harness/store/service-trio.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

/** Clients do not notice a failure of the leader's store as long as another node can serve their request. */

const OPTIONS = { transaction: false, timeoutMs: DEADLINE_MS } as const;
const faultyWorker = new URL("../../harness/store/faulty-worker.ts", import.meta.url);

/** Too large for the page cache, so its dry run writes to the disk. */
const LARGE = "INSERT INTO t (a, b) VALUES (10, zeroblob(9000000))";

t.test("if the disk of the leader fails during a dry run, the next leader runs the write", async (t) => {
  const trio = await ServiceTrio.start(t, { faultyWorker });
  const leader = trio.get(0);
  const follower = trio.get(1);
  const execute = (sql: string) => follower.sql.execute([{ sql, parameters: [] }], OPTIONS);
  await execute("CREATE TABLE t (a, b)");

  await writeFile(join(leader.directory, "faults"), "writeSync EIO");
  t.match(await execute("INSERT INTO t (a) VALUES (1)"), [{ kind: "changed" }], "the log has it");
  t.match(await execute(LARGE), [{ kind: "changed", rowsAffected: 1 }]);

  const read = { sql: "SELECT a FROM t ORDER BY a", parameters: [] };
  const rows = await runQuery(follower.sql, [read], { level: "linearizable", timeoutMs: DEADLINE_MS });
  t.match(rows, [{ values: [[1], [10]] }]);
  t.not(follower.replica.leadership.leader, leader.replica.raft.id);
});

t.test("a leader with a full disk reports it, even while its store is waiting for free space", async (t) => {
  // The clock's timers do not keep a process alive.
  const awake = setInterval(() => undefined, 1_000);
  t.teardown(() => clearInterval(awake));
  const trio = await ServiceTrio.start(t, { faultyWorker });
  const leader = trio.get(0);
  const insert = [{ sql: "INSERT INTO t VALUES (1)", parameters: [] }];
  await leader.sql.execute([{ sql: "CREATE TABLE t (a)", parameters: [] }], OPTIONS);
  const session = { id: await leader.sql.openSession(OPTIONS), sequence: 1 };

  const faults = join(leader.directory, "faults");
  await writeFile(faults, "writeSync ENOSPC");
  const { lastIndex } = leader.replica.raft;
  const taken = leader.sql.execute(insert, OPTIONS);
  await until("the log has it", DEADLINE_MS, async () => leader.replica.raft.lastIndex > lastIndex || null);
  leader.replica.proposer.refuseWrites(() => new TrivetError("disk-full", "Nothing was done: no room."));
  const answers = [
    leader.sql.execute(insert, { ...OPTIONS, session }),
    leader.sql.execute([{ sql: "UPDATE t SET a = 2", parameters: [] }], OPTIONS),
  ];
  await Promise.all(answers.map((answer) => t.rejects(answer, { code: "disk-full" })));

  await rm(faults);
  t.match(await taken, [{ kind: "changed" }]);
});
