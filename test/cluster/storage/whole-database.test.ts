import { mkdtemp, readdir, readFile, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { buffer } from "node:stream/consumers";
import { gunzipSync } from "node:zlib";
import { BackupApiClient } from "rqlite-js";
import { type Test, t } from "tap";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

/** About 20 MiB, which takes dozens of entries. */
const ROWS = 40_000;
const FILL = `WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 10000)
  INSERT INTO sale (what) SELECT hex(randomblob(250)) FROM n`;

const SUMS = "SELECT count(*), sum(id), min(what), max(what) FROM sale";

/** Checks that every node returns `expected`, and that none has detected a divergence. */
async function requireSame(t: Test, cluster: TestCluster, expected: unknown): Promise<void> {
  await cluster.untilEqual();
  for (const agent of cluster.agents) {
    t.strictSame(await agent.rows(SUMS), expected, agent.name);
    t.match(await agent.status(), { raft: { replicaFault: null, replicaDamage: null } });
  }
}

async function post(agent: AgentProcess, path: string, body: Uint8Array): Promise<object> {
  const response = await fetch(`${agent.url}${path}`, {
    method: "POST",
    body,
    headers: agent.adminHeaders("POST", path),
  });
  return { status: response.status, ...((await response.json()) as object) };
}

t.test("the whole database can be backed up and restored", async (t) => {
  const directory = await mkdtemp(join(tmpdir(), "trivet-backups-"));
  t.teardown(() => rm(directory, { recursive: true }));
  const cluster = await TestCluster.start(3, ["--backup-dir", directory, "--http-admin", "on"]);
  t.teardown(() => cluster.end());
  const [first, second, third] = cluster.agents;
  if (first === undefined || second === undefined || third === undefined) throw new Error("three agents");
  // A node makes one backup at a time, so wait for those that the nodes make when they start.
  const names = await until("a backup of each node", DEADLINE_MS, async () => {
    const found = (await readdir(directory)).filter((name) => name.endsWith(".db"));
    return found.length >= 3 ? found : null;
  });
  await first.execute(["CREATE TABLE sale (id INTEGER PRIMARY KEY, what TEXT)"]);

  // This client gives up after 30 seconds. With the large database, it would test the speed of the machine.
  await t.test("rqlite's client makes and restores a backup", async (t) => {
    const client = new BackupApiClient([third.url]);
    await third.execute(["INSERT INTO sale VALUES (1, 'tea')"]);
    const small = await buffer(await client.backup());
    await third.execute(["DELETE FROM sale"]);
    t.match(await buffer(await client.load(small, "dump")), /rows_affected/);
    await requireSame(t, cluster, [[1, 1, "tea", "tea"]]);
    await third.execute(["DELETE FROM sale"]);
  });

  for (let rows = 0; rows < ROWS; rows += 10_000) {
    t.match(await first.executeSlow([FILL], "?timeout=60s"), { results: [{ rows_affected: 10_000 }] });
  }
  await cluster.untilEqual();
  const sums = await first.rows(SUMS);
  const backup = Buffer.from(await (await fetch(`${third.url}/db/backup`)).arrayBuffer());
  t.equal(backup.toString("latin1", 0, 15), "SQLite format 3");

  await t.test("backups are available compressed and as SQL", async (t) => {
    const packed = await fetch(`${second.url}/db/backup?compress&vacuum`);
    t.equal(gunzipSync(await packed.arrayBuffer()).toString("latin1", 0, 15), "SQLite format 3");
    const text = await (await fetch(`${second.url}/db/backup?fmt=sql`)).text();
    t.match(text, /^PRAGMA foreign_keys=OFF;\nBEGIN TRANSACTION;\nCREATE TABLE sale/);
    t.equal(text.match(/^INSERT INTO "sale"/gm)?.length, ROWS);
  });

  await t.test("a restore replaces the data on every node", async (t) => {
    await second.execute(["DELETE FROM sale WHERE id > 5", "CREATE TABLE later (a)"]);
    t.match(await post(third, "/db/load", backup), { status: 200, results: [{ rows_affected: ROWS }] });
    await requireSame(t, cluster, sums);
    t.match(await second.query("SELECT * FROM later"), { results: [{ error: /no such table/ }] });
  });

  await t.test("loading SQL adds to the data atomically", async (t) => {
    const script = "BEGIN;\nCREATE TABLE more (a);\nINSERT INTO more VALUES (';');\nCOMMIT;\n";
    const added = await post(first, "/db/load", Buffer.from(script));
    t.match(added, { status: 200, results: [{ error: undefined }, { rows_affected: 1 }] });
    const more = (): Promise<object> => first.query("SELECT a FROM more", "linearizable");
    t.match(await more(), { results: [{ values: [[";"]] }] });
    const again = Buffer.from(`INSERT INTO more VALUES (2); ${script}`);
    t.match(await post(first, "/db/load", again), {
      results: [{ rows_affected: 1 }, { error: /already exists/ }],
    });
    t.match(await more(), { results: [{ values: [[";"]] }] });
  });

  await t.test("a dump of any size is loaded atomically", async (t) => {
    const till = "CREATE TABLE till (id INTEGER PRIMARY KEY)";
    const sold = "CREATE TABLE sold (id INTEGER PRIMARY KEY, till REFERENCES till, what TEXT)";
    const rows = Array.from(
      { length: ROWS },
      (_, nth) => `INSERT INTO sold VALUES(${nth},${nth % 9},'${"tea;".repeat(20)}');`,
    );
    const tills = Array.from({ length: 9 }, (_, nth) => `INSERT INTO till VALUES(${nth});`);
    const trigger = "CREATE TRIGGER counts AFTER INSERT ON sold BEGIN DELETE FROM till WHERE id = 77; END";
    // Rows precede the rows that they reference, as in Python's dumps.
    const dump = ["BEGIN TRANSACTION;", `${sold};`, ...rows, `${till};`, ...tills, `${trigger};`, "COMMIT;"];
    const send = (lines: readonly string[]) =>
      runTrivet(["sql", "--api", second.url], { input: lines.join("\n"), timeoutMs: 2 * DEADLINE_MS });
    const wrong = dump.with(ROWS - 1, "INSERT INTO sold VALUES(1,1,'twice');");
    t.match(await send(wrong), {
      code: 1,
      stderr: new RegExp(`Near line ${ROWS}: UNIQUE constraint failed: sold.id.*transaction was not applied`),
    });
    t.match(await send(dump.toSpliced(-4, 1)), { code: 1, stderr: /nothing was changed.*FOREIGN KEY/ });
    t.match(await send(dump.slice(0, -1)), { code: 1, stderr: /without COMMIT.*not applied/ });
    t.match(await first.query("SELECT * FROM sold"), { results: [{ error: /no such table/ }] });
    t.match(await send(dump), { code: 0, stdout: `${ROWS + 9} rows affected\n`, stderr: "" });
    const count = "SELECT (SELECT count(*) FROM sold), (SELECT count(*) FROM till)";
    t.match(await first.query(count, "linearizable"), { results: [{ values: [[ROWS, 9]] }] });
    t.match(await send(dump), { code: 1, stderr: /nothing was changed. table sold already exists/ });
    await requireSame(t, cluster, sums);
  });

  await t.test("a file that is not a database changes nothing", async (t) => {
    const torn = backup.subarray(0, backup.length - 100_000);
    t.match(await post(second, "/db/load", torn), { status: 400, code: "not-a-database" });
    t.match(await post(second, "/boot", Buffer.from("SELECT 1")), { status: 400, code: "not-a-database" });
    await requireSame(t, cluster, sums);
  });

  await t.test("the leader is killed during a restore", async (t) => {
    await first.execute(["DELETE FROM sale WHERE id > 7"]);
    const leader = await cluster.untilLed();
    const [asked] = cluster.agents.filter((agent) => agent !== leader);
    if (asked === undefined) throw new Error("a follower");
    const { lastIndex } = (await leader.status()).raft;
    const loading = post(asked, "/db/load", backup);
    await until("some chunks are in the log", DEADLINE_MS, async () =>
      (await leader.status()).raft.lastIndex > lastIndex + 5 ? true : null,
    );
    await leader.kill();
    t.match(await loading, { status: 200 });
    leader.start();
    await cluster.untilLed();
    await requireSame(t, cluster, sums);
  });

  await t.test("a backup, including an automatic one, can seed a new cluster", async (t) => {
    t.match(names.sort()[0], /^trivet-n1-\d{8}T\d{6}Z\.db$/);
    const other = await TestCluster.start(1);
    t.teardown(() => other.end());
    const [alone] = other.agents;
    if (alone === undefined) throw new Error("one agent");
    t.match(await post(alone, "/boot", await readFile(join(directory, names[0] ?? ""))), { status: 200 });
    t.match(await post(alone, "/boot", backup), { status: 200 });
    await requireSame(t, other, sums);
    await alone.kill();
    alone.start();
    await other.untilLed();
    await requireSame(t, other, sums);
  });
});

t.test("a quarantined database can be loaded as it is", async (t) => {
  const cluster = await TestCluster.start(1);
  t.teardown(() => cluster.end());
  const agent = await cluster.untilLed();
  await agent.execute(["CREATE TABLE sale (id INTEGER PRIMARY KEY)", "INSERT INTO sale VALUES (1), (2)"]);
  await agent.stop();
  const [app, state] = await Promise.all(
    ["app.db", "state.db"].map((name) => readFile(join(agent.directory, name))),
  );
  agent.start();
  await cluster.untilLed();
  await agent.execute(["DROP TABLE sale"]);
  t.match(await post(agent, "/boot", app ?? Buffer.of()), { status: 200 });
  t.match(
    await post(agent, "/boot", state ?? Buffer.of()),
    { error: /reserved/ },
    "it contains no user data",
  );
  t.strictSame(await agent.rows("SELECT id FROM sale"), [[1], [2]]);
});
