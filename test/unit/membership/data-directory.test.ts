import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdir, mkdtemp, readdir, readFile, rename, rm, stat, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { type Test, t } from "tap";
import { DataDirectory } from "../../../agent/core/membership/data/data-directory.ts";
import { openIdentity } from "../../../agent/core/membership/data/identity.ts";
import { lockDirectory } from "../../../agent/core/membership/data/instance-lock.ts";
import {
  type NodeRecord,
  readNodeRecord,
  writeNodeRecord,
} from "../../../agent/core/membership/data/node-record.ts";
import { moveToQuarantine, pruneQuarantine } from "../../../agent/core/membership/data/quarantine.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { readWholeFile } from "../../../agent/platform/files/atomic-file.ts";
import { NodeDirectory } from "../../../agent/platform/files/node-directory.ts";
import { MemoryDirectory } from "../../harness/memory-directory.ts";
import { testRandom } from "../../harness/test-random.ts";

async function newPath(t: Test): Promise<string> {
  const parent = await mkdtemp(join(tmpdir(), "trivet-test-"));
  t.teardown(() => rm(parent, { recursive: true, force: true }));
  return join(parent, "data");
}

const open = (path: string): Promise<DataDirectory> => DataDirectory.open(path, testRandom, systemClock);

/** Creates a segment, as the log does when it is first opened. */
const makeLog = (path: string): Promise<void> => writeFile(join(path, "raft", "segment"), "x");

async function loseRecord(path: string): Promise<void> {
  for (const name of ["node.json", "node.json.copy"]) await rm(join(path, name));
}

t.test("open() creates the identity once, and a new epoch each time", async (t) => {
  const path = await newPath(t);
  const first = await open(path);
  await makeLog(path);
  await first.joinCluster("c", true);
  await first.close();
  const second = await open(path);
  t.equal(second.identity.nodeId, first.identity.nodeId);
  t.match(first.identity.nodeId, /^[0-9a-f]{32}$/);
  t.equal(second.memberId, first.memberId);
  t.equal(second.clusterId, "c");
  t.ok(second.epoch > first.epoch);
  const { mode } = await stat(join(path, "identity.key"));
  t.equal(mode & 0o777, 0o600, "only the owner may read the key");
  await second.close();
});

t.test("open() refuses a directory that is in use, until it is released", async (t) => {
  const path = await newPath(t);
  const first = await open(path);
  await t.rejects(open(path), { code: "data-locked", message: /--data/ });
  await first.close();
  await (await open(path)).close();
});

/** JavaScript for another process: a promise of the opened directory. */
function openerOf(path: string): string {
  const [data, random, clock] = [
    "core/membership/data/data-directory",
    "platform/random",
    "platform/clock",
  ].map((name) => JSON.stringify(new URL(`../../../agent/${name}.ts`, import.meta.url)));
  return `Promise.all([import(${data}), import(${random}), import(${clock})]).then(([d, r, c]) =>
    d.DataDirectory.open(${JSON.stringify(path)}, r.systemRandom, c.systemClock))`;
}

t.test("the lock is released however its process exits", async (t) => {
  const path = await newPath(t);
  const script = `await (${openerOf(path)}); console.log("open"); setInterval(() => undefined, 1_000);`;
  const child = spawn(process.execPath, ["--input-type=module", "-e", script], {
    stdio: ["ignore", "pipe", "inherit"],
  });
  await once(child.stdout, "data");
  await t.rejects(open(path), { code: "data-locked" });
  child.kill("SIGKILL");
  await once(child, "exit");
  await (await open(path)).close();
});

t.test("a member that has lost its log or its record cannot continue as the same member", async (t) => {
  const path = await newPath(t);
  const first = await open(path);
  await makeLog(path);
  await first.joinCluster("c", true);
  t.equal(first.lostLog, null);
  await first.close();
  const log = join(path, "raft", "segment");
  await rm(log);
  const second = await open(path);
  t.match(second.lostLog, { code: "log-lost", message: /the log in raft\/ is missing/ });
  await second.close();
  const again = await open(path);
  t.match(again.lostLog, { code: "log-lost" }, "also after a restart");
  await again.close();
  await makeLog(path);
  await loseRecord(path);
  await t.rejects(open(path), { code: "log-lost", message: /no node\.json/ });
  t.equal(await readFile(log, "utf8"), "x", "the log is left alone");
});

t.test("beginIncarnation() quarantines the damaged data and gives the node a new member ID", async (t) => {
  const path = await newPath(t);
  const first = await open(path);
  await makeLog(path);
  await writeFile(join(path, "app.db"), "a");
  await writeFile(join(path, "app.db-wal"), "w");
  await first.joinCluster("c", true);
  await first.promiseTo("f".repeat(32));
  const old = first.memberId;
  const slot = await first.beginIncarnation(testRandom);
  t.not(first.memberId, old);
  t.equal(first.promisedTo, null, "the old member's promise does not prevent the new one from being named");
  t.equal(first.memberId.slice(0, 32), old.slice(0, 32), "on the same node");
  t.ok(first.isRejoining && first.mayBeBlank);
  t.equal(await readFile(join(slot, "raft", "segment"), "utf8"), "x");
  t.equal(await readFile(join(slot, "app.db"), "utf8"), "a");
  t.equal(await readFile(join(slot, "app.db-wal"), "utf8"), "w");
  t.strictSame(await readdir(join(path, "raft")), []);
  const anew = first.memberId;
  await first.close();

  const second = await open(path);
  t.equal(second.lostLog, null, "it has sent nothing yet, so it may recreate its log");
  t.equal(second.memberId, anew);
  await makeLog(path);
  await second.beganLog();
  t.notOk(second.mayBeBlank);
  await second.close();
  await rm(join(path, "raft", "segment"));
  const third = await open(path);
  t.match(third.lostLog, { code: "log-lost" }, "from then on, losing the log loses the member");
  t.ok(third.isRejoining);
  await third.finishRejoin();
  t.notOk(third.isRejoining);
  await third.close();
});

t.test("an interrupted move to quarantine is finished at the next start", async (t) => {
  const path = await newPath(t);
  const first = await open(path);
  await makeLog(path);
  await writeFile(join(path, "app.db"), "a");
  await first.joinCluster("c", true);
  await first.close();
  // Simulate a crash: the record is written, but only one of the two has been moved.
  const directory = await NodeDirectory.open(path);
  const record = await readNodeRecord(directory);
  if (record === null) throw new Error("there is no record");
  const rejoin = { slot: 7, stage: "emptying", isKept: true } as const;
  await writeNodeRecord(directory, { ...record, incarnation: "00000002", rejoin });
  const slot = join(path, "quarantine", "7-left");
  await mkdir(slot, { recursive: true });
  await rename(join(path, "raft"), join(slot, "raft"));
  // Crash again, just before the start that finished the move has recorded it.
  await mkdir(join(path, "raft"));
  const second = await open(path);
  t.match(second.memberId, /\.00000002$/);
  t.equal(second.lostLog, null);
  t.ok(second.mayBeBlank);
  t.strictSame((await readdir(slot)).sort(), ["app.db", "raft"], "where it is kept for good");
  t.strictSame(await readdir(join(slot, "raft")), ["segment"]);
  t.notOk((await readdir(path)).includes("app.db"));
  await second.close();
});

t.test(
  "the quarantine keeps everything until the replica is intact, then only the two newest slots",
  async (t) => {
    const path = await newPath(t);
    await mkdir(path);
    await pruneQuarantine(path);
    for (const slot of [9, 10, 11]) {
      await writeFile(join(path, "app.db"), String(slot));
      await moveToQuarantine(path, slot, ["app.db", "state.db"]);
    }
    t.equal((await readdir(join(path, "quarantine"))).length, 3, "any of them may be the last copy");
    await pruneQuarantine(path);
    t.strictSame((await readdir(join(path, "quarantine"))).sort(), ["10", "11"]);
    t.equal(await readFile(join(path, "quarantine", "11", "app.db"), "utf8"), "11");
  },
);

t.test("the data of a cluster that a node has left for another is kept permanently", async (t) => {
  const path = await newPath(t);
  const data = await open(path);
  const left: string[] = [];
  for (const clusterId of ["a", "b"]) {
    await makeLog(path);
    await data.joinCluster(clusterId, false);
    left.push(await data.beginIncarnation(testRandom, { leavesCluster: true, follows: "c" }));
  }
  for (const slot of [1, 2, 3]) await moveToQuarantine(path, slot, []);
  await pruneQuarantine(path);
  t.equal((await readdir(join(path, "quarantine"))).length, 4, "besides the two newest");
  for (const each of left) t.strictSame(await readdir(join(each, "raft")), ["segment"]);
  await data.close();
});

t.test("an unfinished founding is forgotten, because it was never announced", async (t) => {
  const path = await newPath(t);
  const first = await open(path);
  await makeLog(path);
  await first.promiseTo("f".repeat(32));
  await first.close();
  const second = await open(path);
  t.equal(second.memberId, first.memberId, "so the member can be named under the same ID");
  t.equal(second.promisedTo, "f".repeat(32), "by the founder that it was promised to");
  await t.rejects(stat(join(path, "raft", "segment")), { code: "ENOENT" });
  await second.close();
});

t.test(
  "a node that has lost all but its key is accepted again, because its epoch number still increases",
  async (t) => {
    const path = await newPath(t);
    const first = await open(path);
    await first.close();
    await loseRecord(path);
    const clock = { ...systemClock, wallMs: () => first.epoch + 5_000 };
    const second = await DataDirectory.open(path, testRandom, clock);
    t.equal(second.identity.nodeId, first.identity.nodeId);
    t.ok(second.epoch > first.epoch);
    await second.close();
    // If node.json exists, even a clock that went back by years does no harm.
    const third = await DataDirectory.open(path, testRandom, { ...systemClock, wallMs: () => 0 });
    t.ok(third.epoch > second.epoch);
    await third.close();
  },
);

t.test("bindTo() keeps the name of the cluster, and refuses another one", async (t) => {
  const path = await newPath(t);
  const first = await open(path);
  await first.bindTo("shop");
  await first.bindTo("store");
  await makeLog(path);
  await first.joinCluster("c", true);
  await t.rejects(first.bindTo("shop"), { code: "cannot-start", message: /"store", not "shop"/ });
  await first.close();

  const second = await open(path);
  await t.rejects(
    second.bindTo("shop"),
    { code: "cannot-start", message: /"store", not "shop"/ },
    "also after a restart",
  );
  await second.close();
});

t.test("takeEpoch() is durable: the next start gets an even newer epoch", async (t) => {
  const path = await newPath(t);
  const first = await open(path);
  const taken = first.epoch + 1_000_000_000;
  await first.takeEpoch(taken);
  await first.close();
  const second = await open(path);
  t.ok(second.epoch > taken);
  await second.close();
});

t.test("joinCluster() is durable despite concurrent writes", async (t) => {
  const path = await newPath(t);
  const first = await open(path);
  await makeLog(path);
  await Promise.all([
    first.promiseTo("a".repeat(32)),
    first.joinCluster("c", true),
    first.promiseTo("b".repeat(32)),
  ]);
  await first.close();
  const second = await open(path);
  t.equal(second.clusterId, "c");
  t.equal(second.promisedTo, "b".repeat(32));
  await second.close();
});

t.test("open() refuses data whose key was lost or swapped: the member is bound to it", async (t) => {
  const path = await newPath(t);
  await (await open(path)).close();
  for (const name of ["identity.key", "identity.key.copy"]) await rm(join(path, name));
  await t.rejects(open(path), { code: "cannot-start", message: /identity\.key and node\.json/ });
});

t.test("open() reports a directory that cannot be created", async (t) => {
  // The kernel returns ENOENT here, although /proc exists.
  await t.rejects(open("/proc/trivet-test"), {
    code: "cannot-start",
    message: /\/proc\/trivet-test.*ENOENT/,
  });
});

t.test("lockDirectory() names the caller's flag in its error", async (t) => {
  const user = { program: "installer", flag: "--state" };
  // The kernel does not allow creating files in /proc.
  await t.rejects(lockDirectory("/proc", user), { code: "cannot-start", message: /with --state\.$/ });
});

t.test("a path that is too long for a socket can still be locked", async (t) => {
  const path = join(await newPath(t), "d".repeat(120), "data");
  const first = await open(path);
  await t.rejects(open(path), { code: "data-locked" });
  await first.close();
});

t.test(
  "the critical files are stored twice, and a damaged or missing one is repaired at startup",
  async (t) => {
    const files = ["node.json", "identity.key"];
    const path = await newPath(t);
    const first = await open(path);
    await makeLog(path);
    await first.joinCluster("c", true);
    await first.close();
    for (const lost of files.flatMap((name) => [name, `${name}.copy`])) {
      const file = join(path, lost);
      const bytes = await readFile(file);
      const flipped = Uint8Array.from(bytes, (byte, at) => (at === 60 ? byte ^ 1 : byte));
      for (const damaged of [flipped, bytes.subarray(0, 40), Buffer.alloc(0), null]) {
        await (damaged === null ? rm(file) : writeFile(file, damaged));
        const next = await open(path);
        t.strictSame([next.memberId, next.clusterId, next.lostLog], [first.memberId, "c", null], lost);
        await next.close();
        for (const name of files)
          t.strictSame(
            await readFile(join(path, name)),
            await readFile(join(path, `${name}.copy`)),
            "mended",
          );
      }
    }
  },
);

t.test("NodeDirectory.open() creates parent directories, even if several agents do so at once", async (t) => {
  for (let round = 0; round < 10; round++) {
    const parent = join(await newPath(t), "a", "b", "c");
    await Promise.all(["1", "2", "3"].map((name) => NodeDirectory.open(join(parent, name))));
    t.strictSame(await readdir(parent), ["1", "2", "3"]);
  }
});

t.test("openIdentity() finds the right key whichever byte of its file or backup is corrupt", async (t) => {
  const directory = new MemoryDirectory();
  const { nodeId } = await openIdentity(directory);
  for (const name of ["identity.key", "identity.key.copy"]) {
    const bytes = await readWholeFile(directory, name);
    if (bytes === null) throw new Error("it is there");
    for (let at = 0; at < bytes.length; at++) {
      const file = await directory.open(name);
      await file.write(at, Buffer.of((bytes[at] ?? 0) ^ 1));
      if ((await openIdentity(directory, nodeId)).nodeId !== nodeId) t.fail(`${name}, byte ${at}`);
    }
  }
});

t.test("if node.json is in an unreadable block, its backup is used", async (t) => {
  const record: NodeRecord = {
    nodeId: "n",
    incarnation: "00000001",
    clusterId: "c",
    follows: null,
    promisedTo: null,
    epoch: 1,
    clusterName: null,
    hasOtherMembers: true,
    isRecovering: false,
    rejoin: null,
  };
  const lost = async (...names: readonly string[]): Promise<NodeRecord | null> => {
    const directory = new MemoryDirectory();
    await writeNodeRecord(directory, record);
    directory.onCall = ({ operation, name }) =>
      operation === "read" && names.includes(name) ? "EIO" : undefined;
    return readNodeRecord(directory);
  };
  t.strictSame(await lost("node.json"), record);
  t.strictSame(await lost("node.json.copy"), record);
  await t.rejects(lost("node.json", "node.json.copy"), {
    code: "cannot-start",
    message: /node\.json and its copy/,
  });
});

t.test("damaged files get a clear error and are left alone", async (t) => {
  for (const file of ["identity.key", "node.json"]) {
    const path = await newPath(t);
    await (await open(path)).close();
    await rm(join(path, `${file}.copy`));
    for (const content of ["", "{", '{"format":2}', "-----BEGIN PRIVATE KEY-----"]) {
      await writeFile(join(path, file), content);
      await t.rejects(
        open(path),
        { code: "cannot-start", message: new RegExp(file.replace(".", "\\.")) },
        `${file}: ${content}`,
      );
      t.equal(await readFile(join(path, file), "utf8"), content);
    }
  }
});
