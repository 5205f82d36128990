import assert from "node:assert/strict";
import { copyFile, cp, mkdir, readdir, readFile, rm, stat, writeFile } from "node:fs/promises";
import { basename, join } from "node:path";
import { DatabaseSync } from "node:sqlite";
import sqlite from "node-sqlite3-wasm";
import { t } from "tap";
import { PageSums, pageSum } from "../../../agent/core/store/engine/page-sums.ts";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { operate } from "../../harness/key-cluster.ts";
import { ownProblems, problemsIn } from "../../harness/problems.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { loseLastBatches } from "../../harness/store/lose-batches.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

/** Enough rows that the databases have pages to damage, and the log can be damaged in the middle. */
const WRITES = 30;
const ROWS_PER_WRITE = 10;
const TEXT = "x".repeat(500);
/** Small enough that every log is compacted, so the databases cannot be rebuilt from the log alone. */
const RETAIN_BYTES = 64 * 1024;

const REPLACED = /differed from the other replicas, and was replaced/;

/** A node goes on reporting that its replica was replaced. */
function isRepaired(status) {
  return ownProblems(status).every((problem) => REPLACED.test(problem));
}

t.test("damaged data is repaired automatically", async (t) => {
  const cluster = await TestCluster.start(3, ["--log-retain", String(RETAIN_BYTES)]);
  t.teardown(() => cluster.end());
  const [first] = cluster.agents;
  await first?.execute(["CREATE TABLE kept (id INTEGER NOT NULL, body TEXT NOT NULL)"]);
  let lastId = 0;
  /** Writes `count` entries of several rows each. */
  const write = async (agent: AgentProcess, count: number): Promise<void> => {
    for (let nth = 0; nth < count; nth++) {
      const rows = Array.from({ length: ROWS_PER_WRITE }, () => [
        "INSERT INTO kept VALUES (?, ?)",
        ++lastId,
        TEXT,
      ]);
      t.match(await agent.execute(rows), { status: 200 });
    }
  };
  if (first !== undefined) await write(first, WRITES);
  await cluster.untilEqual();

  /** Waits until all nodes have the same rows, see three reachable voters, and report no problems. */
  const untilHealthy = async (): Promise<void> => {
    for (const agent of cluster.agents) {
      // Nodes may first have to rejoin as new members, one at a time.
      await until(`${agent.name}: three voters, no problems`, DEADLINE_MS, async () => {
        const status = await agent.status().catch(() => null);
        return status?.cluster.votersReachable === 3 && status.members.length === 3 && isRepaired(status)
          ? true
          : null;
      });
    }
    await cluster.untilEqual();
    for (const agent of cluster.agents) {
      t.strictSame(await agent.rows("SELECT count(*), max(id) FROM kept"), [[lastId, lastId]], agent.name);
    }
  };

  for (const who of ["a follower", "the leader"] as const) {
    await t.test(`a bit flips in the middle of the log of ${who}`, async (t) => {
      const leader = await cluster.untilLed();
      const victim = who === "the leader" ? leader : other(cluster, [leader]);
      const witness = other(cluster, [victim]);
      const { memberId, id } = (await victim.status()).node;
      await victim.kill();
      await flipInLog(victim.directory);
      const damaged = await readLog(victim.directory);
      victim.start();
      const anew = await victim.untilStatus(
        "is a voter again, as a new member",
        ({ node, members }) =>
          node.memberId !== memberId &&
          members.some((member) => member.memberId === node.memberId && member.role === "voter"),
      );
      t.equal(anew.node.id, id, "on the same node");
      await write(victim, 3);
      await untilHealthy();
      const { members } = await witness.status();
      t.notOk(
        members.some((member) => member.memberId === memberId),
        "the old member has been removed",
      );
      const [slot = ""] = await quarantineOf(victim);
      t.strictSame(
        await readLog(join(victim.directory, "quarantine", slot)),
        damaged,
        "the damaged log is quarantined",
      );
    });
  }

  await t.test("a log has lost its last writes, which only the databases reveal", async (t) => {
    const leader = await cluster.untilLed();
    const victim = other(cluster, [leader]);
    const { memberId } = (await victim.status()).node;
    await write(leader, 3);
    await cluster.untilEqual();
    t.equal(await victim.stop(), 0);
    // Drop the clean-shutdown record and these writes. One of the batches may be a base record.
    await loseLastBatches(join(victim.directory, "raft"), 4);
    const damaged = await readLog(victim.directory);
    victim.start();
    await victim.untilStatus("is a voter again, as a new member", ({ node, members }) =>
      members.some((member) => member.memberId === node.memberId && member.memberId !== memberId),
    );
    await untilHealthy();
    t.ok(
      victim.lines.some((line) => /applied entry \d+ of term \d+, but the log lacks that entry/.test(line)),
    );
    const [slot = ""] = await quarantineOf(victim);
    t.strictSame(
      await readLog(join(victim.directory, "quarantine", slot)),
      damaged,
      "the rest of the log is quarantined",
    );
  });

  await t.test(
    "a power cut loses writes that the SD card had acknowledged, which only the leader can detect",
    async (t) => {
      const leader = await cluster.untilLed();
      const victim = other(cluster, [leader]);
      const { memberId } = (await victim.status()).node;
      t.equal(await victim.stop(), 0);
      // SQLite syncs nothing until a checkpoint, so these files are what such a power cut leaves of the databases.
      const databases = (await readdir(victim.directory)).filter((name) => /^(app|state)\.db/.test(name));
      const saved = join(cluster.directory, "saved");
      await copyFiles(databases, victim.directory, saved);
      victim.start();
      await untilHealthy();
      await write(leader, 3);
      await cluster.untilEqual();
      await victim.kill();
      await copyFiles(databases, saved, victim.directory);
      await loseLastBatches(join(victim.directory, "raft"), 2);
      victim.start();
      const { pid } = victim;
      await victim.untilStatus("is a voter again, as a new member", ({ node, members }) =>
        members.some((member) => member.memberId === node.memberId && member.memberId !== memberId),
      );
      await untilHealthy();
      t.equal(victim.pid, pid, "in the same process");
      t.ok(victim.lines.some((line) => /acknowledged entry \d+, but its log ends at \d+/.test(line)));
      const [slot = ""] = await quarantineOf(victim);
      t.ok((await readdir(join(victim.directory, "quarantine", slot))).includes("log-lost.txt"));
    },
  );

  for (const kept of ["others", "own"] as const) {
    await t.test(
      `an SD card loses acknowledged writes, and two nodes continue without them: ${kept}`,
      async (t) => {
        const leader = await cluster.untilLed();
        const loser = other(cluster, [leader]);
        const behind = kept === "own" ? leader : other(cluster, [leader, loser]);
        const holder = other(cluster, [loser, behind]);
        assert.equal(await loser.stop(), 0);
        const saved = join(cluster.directory, `before ${kept}`);
        const data = (await readdir(loser.directory)).filter((name) => /^(raft$|app|state)/.test(name));
        for (const name of data)
          await cp(join(loser.directory, name), join(saved, name), { recursive: true });
        loser.start();
        await untilHealthy();
        await behind.kill();
        const before = lastId;
        await write(holder, 5);
        await Promise.all([loser.kill(), holder.kill()]);
        for (const name of data) {
          await rm(join(loser.directory, name), { recursive: true });
          await cp(join(saved, name), join(loser.directory, name), { recursive: true });
        }
        const held = lastId;
        lastId = before;
        loser.start();
        behind.start();
        await cluster.untilLed();
        await write(behind, 1);
        /** Runs `trivet node salvage`, and returns the number of rows in its file. */
        const salvage = async (name: string, ...flags: readonly string[]) => {
          const path = join(cluster.directory, name);
          t.match(await runTrivet(["node", "salvage", path, ...flags]), { code: 0 });
          using database = new DatabaseSync(path, { readOnly: true });
          return database.prepare("SELECT count(*) AS count FROM kept").get()?.count;
        };
        if (kept === "others") {
          t.equal(await salvage("card.db", "--from", holder.directory), held, "a dead box's card has all");
          await behind.untilStatus("says that writes may be missing", ({ problems }) =>
            problemsIn(problems).includes(`may be missing. Only ${holder.name} can tell`),
          );
        }
        holder.start();
        await holder.untilStatus("reports the problem", (status) =>
          ownProblems(status).some((problem) =>
            /committed entries that the leader does not have/.test(problem),
          ),
        );
        // To save its data, the node restarts its member, which then knows of no conflict until it next hears from a leader.
        await behind.untilStatus("the node has saved its data", ({ problems }) =>
          problemsIn(problems).includes(`${holder.name} has returned with writes that the site lacks`),
        );
        await holder.untilStatus("knows of the conflict again", ({ raft }) => raft.replicaFault === "forked");
        await behind.untilStatus("the others report it too", ({ cluster, problems }) => {
          return (
            problemsIn(problems).includes(`${holder.name} has a log that conflicts`) &&
            cluster.failuresTolerated === 0
          );
        });
        await write(behind, 1);
        await loser.kill();
        const onOneDisk = await behind.execute(["UPDATE kept SET id = id WHERE id = 1"], "?timeout=2s");
        t.not(onOneDisk.status, 200);
        await behind.untilStatus("there is no quorum", ({ cluster }) => cluster.failuresTolerated === -1);
        loser.start();
        await cluster.untilLed();
        // The cluster may have written entries of its own before the power cut.
        const { lastIndex } = (await holder.status()).raft;
        // This node is outside the election, and learns its result only from the leader's next announcement.
        const refusal = await until("it has heard of the leader", DEADLINE_MS, async () => {
          const answer = await holder.administer("/cluster/recover");
          return String(answer.error).includes("have no leader") ? null : answer;
        });
        t.match(refusal, {
          status: 409,
          code: "two-histories",
          error: new RegExp(
            `is at entry ${lastIndex}, .*leader \\((${behind.name}|${loser.name})\\) is at entry`,
          ),
        });
        await until("an operator has chosen", DEADLINE_MS, async () => {
          const answer = await holder.administer(`/cluster/recover?keep=${kept}`);
          return answer.status === 200 ? answer : null;
        });
        if (kept === "own") lastId = held;
        else {
          await behind.untilStatus("still reports the loss", ({ problems }) =>
            problemsIn(problems).includes(`${holder.name} has returned with writes that the site lacks`),
          );
          t.equal(await salvage("saved.db", ...holder.adminFlags), held, "so has the box that returned");
          const again = ["node", "salvage", join(cluster.directory, "saved.db"), ...holder.adminFlags];
          t.match(await runTrivet(again), { code: 1, stderr: /exists/ });
          await operate(behind, "node", "dismiss", holder.name);
        }
        await untilHealthy();
      },
    );
  }

  await t.test("the database of a node is damaged, its log is not", async (t) => {
    const victim = other(cluster, [await cluster.untilLed()]);
    const { memberId } = (await victim.status()).node;
    const before = await quarantineOf(victim);
    t.ok((await victim.status()).raft.firstIndex > 1, "the databases cannot be rebuilt from its log");
    t.equal(await victim.stop(), 0);
    await spoil(join(victim.directory, "app.db"));
    await write(other(cluster, [victim]), 3);
    victim.start();
    await untilHealthy();
    t.equal((await victim.status()).node.memberId, memberId, "it is the same member");
    t.not((await quarantineOf(victim))[0], before[0], "the damaged database is quarantined");
  });

  await t.test("one node is dead, and a power cut damages the database of another", async (t) => {
    const victim = await cluster.untilLed();
    const sound = other(cluster, [victim]);
    const dead = other(cluster, [victim, sound]);
    const { memberId } = (await victim.status()).node;
    await dead.kill();
    await write(victim, 3);
    // A write is in flight, so the victim's log is the longer one, and the sound node cannot be elected.
    await sound.kill();
    t.not((await victim.execute(["UPDATE kept SET id = id WHERE id = 1"], "?timeout=1s")).status, 200);
    await victim.kill();
    await spoilAfterCrash(victim.directory);
    sound.start();
    victim.start();
    await victim.untilStatus("has a replica and a leader", (status) => {
      return status.raft.leader !== null && isRepaired(status);
    });
    await write(sound, 1);
    t.equal((await victim.status()).node.memberId, memberId, "it is the same member");
    dead.start();
    await untilHealthy();
  });

  await t.test("one node's log and another node's database are damaged: both are repaired", async (t) => {
    const sound = await cluster.untilLed();
    const badLog = other(cluster, [sound]);
    const badDatabase = other(cluster, [sound, badLog]);
    const { memberId } = (await badDatabase.status()).node;
    // A log that starts at a recent snapshot has too few entries to damage.
    await write(sound, 3);
    await cluster.untilEqual();
    await Promise.all(cluster.agents.map((agent) => agent.stop()));
    await flipInLog(badLog.directory);
    await spoil(join(badDatabase.directory, "app.db"));
    for (const agent of cluster.agents) agent.start();
    await untilHealthy();
    t.equal((await badDatabase.status()).node.memberId, memberId, "an intact log keeps its member");
  });

  await t.test("the only sound database lacks acknowledged writes: the site waits", async (t) => {
    const victim = await cluster.untilLed();
    const behind = other(cluster, [victim]);
    const dead = other(cluster, [victim, behind]);
    const known = lastId;
    const { lastIndex } = (await behind.status()).raft;
    await behind.kill();
    while ((await victim.status()).raft.firstIndex < lastIndex + 10) await write(victim, 5);
    await dead.kill();
    t.equal(await victim.stop(), 0);
    await spoil(join(victim.directory, "app.db"));
    const slot = (await quarantineOf(victim))[0];
    behind.start();
    victim.start();
    const waiting = await behind.untilStatus(
      "says what is missing",
      ({ cluster, problems }) =>
        // A node may hear of the other's problem before it has opened its own log.
        cluster.voters > 0 && problems.some(({ id }) => id === "no-node-can-send-a-snapshot"),
    );
    t.match(waiting.cluster, { health: "no quorum: 2 of 3 voters, 1 of them without a database" });
    t.not((await behind.execute(["DELETE FROM kept WHERE id = 0"], "?timeout=3s")).status, 200);
    t.not((await quarantineOf(victim))[0], slot, "the damaged database is kept");

    await until("an operator has given up the missing writes", DEADLINE_MS, async () => {
      const answer = await behind.administer("/cluster/recover");
      return answer.status === 200 ? answer : null;
    });
    lastId = known;
    dead.start();
    await untilHealthy();
  });

  await t.test("a query hits a damaged page that was not checked at startup", async (t) => {
    const victim = other(cluster, [await cluster.untilLed()]);
    const { memberId } = (await victim.status()).node;
    const before = await quarantineOf(victim);
    // After a clean shutdown, the next start does not check the databases.
    t.equal(await victim.stop(), 0);
    await spoilTable(join(victim.directory, "app.db"), "kept");
    // Stale checksums might reveal the damage first, and missing checksums would trigger a full check at startup.
    await acceptPages(join(victim.directory, "app.db"));
    victim.start();
    const { pid } = victim;
    await victim.untilStatus(
      "serves as if nothing were wrong",
      ({ raft, node, problems }) =>
        raft.leader !== null && raft.role === "follower" && isRepaired({ node, problems }),
    );
    t.match(await victim.query("SELECT count(*) FROM kept"), { status: 503, code: "store-damaged" });
    await untilHealthy();
    await write(victim, 3);
    await untilHealthy();
    t.equal((await victim.status()).node.memberId, memberId, "it is the same member");
    t.equal(victim.pid, pid, "in the same process");
    t.ok(victim.isRunning);
    const [slot = ""] = await quarantineOf(victim);
    t.not(slot, before[0], "the damaged database is quarantined");
    const kept = await readdir(join(victim.directory, "quarantine", slot));
    t.strictSame(
      ["app.db", "state.db", "databases-damaged.txt"].filter((name) => !kept.includes(name)),
      [],
      "with the reason",
    );
  });

  await t.test(
    "a row is missing from one replica: the digest reveals it, and the node fetches a snapshot",
    async (t) => {
      const victim = other(cluster, [await cluster.untilLed()]);
      const witness = other(cluster, [victim]);
      t.equal(await victim.stop(), 0);
      deleteRow(join(victim.directory, "app.db"), 1);
      // Otherwise the page checksums would reveal the change first.
      await rm(join(victim.directory, "app.db-sums"));
      victim.start();
      await victim.untilStatus("follows", ({ raft }) => raft.role === "follower" && raft.leader !== null);
      // This updates one row on the other nodes, but none on the victim.
      const update = [["UPDATE kept SET body = ? WHERE id = ?", "after", 1]];
      t.match(await witness.execute(update), { status: 200, results: [{ rows_affected: 1 }] });
      const found = await until("the row is back", DEADLINE_MS, async () => {
        const answer = await victim.query("SELECT body FROM kept WHERE id = 1");
        return (answer.results?.[0]?.values?.length ?? 0) > 0 ? answer : null;
      });
      t.match(found, { results: [{ values: [["after"]] }] });
      await untilHealthy();
      t.match(ownProblems(await victim.status()).join(), REPLACED);
      t.ok(victim.lines.some((line) => line.includes("differ from the leader's for the same log entry")));
    },
  );

  await t.test("a node that has lost everything but its key rejoins as a new member", async (t) => {
    const victim = other(cluster, [await cluster.untilLed()]);
    const { memberId, id } = (await victim.status()).node;
    await victim.kill();
    for (const name of await readdir(victim.directory)) {
      if (name !== "identity.key") await rm(join(victim.directory, name), { recursive: true });
    }
    victim.start();
    const anew = await victim.untilStatus("is a voter", ({ node, members }) =>
      members.some((member) => member.memberId === node.memberId && member.role === "voter"),
    );
    t.equal(anew.node.id, id);
    t.not(anew.node.memberId, memberId);
    await untilHealthy();
  });

  await t.test("the logs of two nodes are damaged: both wait and change nothing", async (t) => {
    const leader = await cluster.untilLed();
    const victims = cluster.agents.filter((agent) => agent !== leader);
    const [restored, repaired] = victims;
    if (!restored || !repaired) throw new Error("two victims");
    // A log that starts at a recent snapshot has too few entries to damage.
    await write(leader, 3);
    await cluster.untilEqual();
    await Promise.all(cluster.agents.map((agent) => agent.stop()));
    const backup = join(cluster.directory, "backup");
    await copyData(restored.directory, backup);
    for (const slot of ["1", "2", "3"])
      await mkdir(join(repaired.directory, "quarantine", slot), { recursive: true });
    const slots = await Promise.all(victims.map(quarantineOf));
    await flipInLog(restored.directory);
    await flipInLog(repaired.directory);
    const readLogs = () => Promise.all(victims.map(({ directory }) => readLog(directory)));
    const logs = await readLogs();
    for (const agent of cluster.agents) agent.start();
    for (const victim of victims) {
      const waiting = await victim.untilStatus("waits for a quorum", (status) =>
        ownProblems(status).some((problem) => /enough other nodes confirm/.test(problem)),
      );
      t.match(waiting.cluster.health, /^damaged: /);
      t.match(ownProblems(waiting).join(), /corrupt.*restore the files and restart/s);
      t.match(await victim.query("SELECT 1"), { status: 503, code: "damaged" });
    }
    await leader.untilStatus(
      "sees both, and counts neither",
      ({ problems, cluster: { votersReachable, failuresTolerated } }) =>
        victims.every(({ name }) => problems.some(({ text }) => text === `${name} has corrupt data.`)) &&
        votersReachable === 1 &&
        failuresTolerated === -1,
    );
    t.strictSame(await readLogs(), logs);
    t.strictSame(await Promise.all(victims.map(quarantineOf)), slots, "nothing was quarantined");

    // An operator restores one of them. The other then recovers automatically.
    t.equal(await restored.stop(), 0);
    await rm(restored.directory, { recursive: true });
    await copyData(backup, restored.directory);
    restored.start();
    await cluster.agents[0]?.untilStatus("has a leader", ({ raft }) => raft.leader !== null);
    await untilHealthy();
    await write(repaired, 3);
    await untilHealthy();
    await until("old data is removed now that the replica is intact", DEADLINE_MS, async () =>
      (await quarantineOf(repaired)).length === 2 ? true : null,
    );
  });
});

/** Returns an agent that is not in `others`. */
function other(cluster: TestCluster, others: readonly AgentProcess[]): AgentProcess {
  const found = cluster.agents.find((agent) => !others.includes(agent));
  if (found === undefined) throw new Error("there is no other agent");
  return found;
}

/** Flips a bit in the middle of the data of the newest non-empty segment. */
async function flipInLog(directory: string): Promise<void> {
  for (const name of (await readdir(join(directory, "raft"))).sort().reverse()) {
    const path = join(directory, "raft", name);
    const bytes = await readFile(path);
    const end = bytes.findLastIndex((byte) => byte !== 0) + 1;
    if (end < 1_000) continue;
    const at = Math.floor(end / 2);
    bytes.writeUInt8(bytes.readUInt8(at) ^ 0x10, at);
    return writeFile(path, bytes);
  }
  throw new Error(`no segment to damage in ${directory}`);
}

/** Zeroes the header of every page but the first. SQLite reads a page's header before anything else. */
async function spoil(path: string): Promise<void> {
  const bytes = await readFile(path);
  const pageBytes = bytes.readUInt16BE(16);
  for (let at = pageBytes; at < bytes.length; at += pageBytes) bytes.fill(0, at, at + 16);
  await writeFile(path, bytes);
}

/** Like `spoil`, for a node that was killed. Its write-ahead log goes too, because that could hold newer copies of the pages. */
async function spoilAfterCrash(directory: string): Promise<void> {
  await rm(join(directory, "app.db-wal"), { force: true });
  await rm(join(directory, "app.db-sums"), { force: true });
  await spoil(join(directory, "app.db"));
}

/** Damages only the first page of one table, so the damage goes unnoticed until that table is read. */
async function spoilTable(path: string, table: string): Promise<void> {
  const database = new sqlite.Database(path);
  let rootPage: unknown;
  try {
    database.exec("PRAGMA locking_mode = EXCLUSIVE");
    rootPage = database.get("SELECT rootpage FROM sqlite_schema WHERE name = ?", [table])?.["rootpage"];
  } finally {
    database.close();
  }
  const bytes = await readFile(path);
  const pageBytes = bytes.readUInt16BE(16);
  const at = (Number(rootPage) - 1) * pageBytes;
  await writeFile(path, bytes.fill(0xaa, at, at + pageBytes));
}

/** Recomputes all page checksums, as if the damage had happened before the pages were written. */
async function acceptPages(path: string): Promise<void> {
  const bytes = await readFile(path);
  const sums = new PageSums(`${path}-sums`);
  const pageBytes = bytes.length / sums.table.pageCount;
  for (let page = 1; page <= sums.table.pageCount; page += 1)
    sums.table.set(page, pageSum(bytes.subarray((page - 1) * pageBytes, page * pageBytes)));
  sums.save();
}

/** Deletes a row directly in the database file. The agent must be stopped. */
function deleteRow(path: string, id: number): void {
  const database = new sqlite.Database(path);
  try {
    // The database cannot be opened in any other locking mode: see `DatabaseFile`.
    database.exec("PRAGMA locking_mode = EXCLUSIVE");
    database.run("DELETE FROM kept WHERE id = ?", [id]);
    database.exec("PRAGMA wal_checkpoint(TRUNCATE)");
  } finally {
    database.close();
  }
}

/** The non-empty log files, by name. */
async function readLog(directory: string): Promise<Readonly<Record<string, string>>> {
  const log: Record<string, string> = {};
  for (const name of await readdir(join(directory, "raft"))) {
    const bytes = await readFile(join(directory, "raft", name));
    if (bytes.some((byte) => byte !== 0)) log[name] = bytes.toString("base64");
  }
  return log;
}

async function quarantineOf(agent: AgentProcess): Promise<readonly string[]> {
  const path = join(agent.directory, "quarantine");
  const isThere = await stat(path).catch(() => null);
  if (isThere === null) return [];
  // Skip data that an operator has abandoned: it is never cleaned up.
  const slots = (await readdir(path)).filter((slot) => !slot.endsWith("-left"));
  return slots.sort((a, b) => Number(b) - Number(a));
}

async function copyFiles(names: readonly string[], from: string, to: string): Promise<void> {
  await mkdir(to, { recursive: true });
  for (const name of names) await copyFile(join(from, name), join(to, name));
}

/** Copies everything except the lock, which is a socket. */
function copyData(from: string, to: string): Promise<void> {
  return cp(from, to, { recursive: true, filter: (path) => basename(path) !== "lock" });
}
