import { readdir, readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import t, { type Test } from "tap";
import { PINNED_WAL_FRAMES_MIN } from "../../../agent/core/store/data/limits.ts";
import { contradicts, type SnapshotManifest } from "../../../agent/core/store/data/snapshot.ts";
import { openSqliteStore } from "../../../agent/core/store/worker/sqlite-store.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { NodeDirectory } from "../../../agent/platform/files/node-directory.ts";
import { interceptedDirectory } from "../../harness/intercepted-directory.ts";
import { copySnapshot, sha256, transfer } from "../../harness/store/copy-snapshot.ts";
import { runQuery } from "../../harness/store/query.ts";
import { configurationEntry, ENDLESS, entry, StoreNode } from "../../harness/store/store-node.ts";

const BIG = "INSERT INTO t SELECT hex(randomblob(400)) FROM (VALUES (1), (2), (3), (4), (5), (6), (7), (8))";
const GONE = { code: "snapshot-gone" };

async function createNode(t: Test, rows = 20): Promise<StoreNode> {
  const node = await StoreNode.create();
  t.teardown(() => node.remove());
  await node.execute(["CREATE TABLE t (a)"]);
  for (let nth = 0; nth < rows; nth += 1) await node.execute([BIG]);
  return node;
}

async function hashes(node: StoreNode): Promise<SnapshotManifest["files"]> {
  const files = [];
  for (const name of ["app.db", "state.db"] as const) {
    const bytes = await readFile(join(node.directory, name));
    files.push({ name, bytes: bytes.byteLength, sha256: sha256(bytes) });
  }
  return files;
}

async function stagedFiles({ directory }: StoreNode): Promise<readonly string[]> {
  return (await readdir(directory)).filter((name) => name.startsWith("snapshot"));
}

t.test("a snapshot knows the term of an entry that the log has compacted", async (t) => {
  const node = await StoreNode.create();
  t.teardown(() => node.remove());
  const noop = (index: number, term: number) => ({ index, term, command: null });
  await node.store.apply([noop(1, 2), noop(2, 2), noop(3, 5)]);
  await node.reopen();
  await node.store.apply([noop(4, 5), noop(5, 9), noop(6, 9)]);
  const { position, configuration, files, terms, close } = await node.store.openSnapshot();
  const manifest = { position, configuration, files, ...(terms && { terms }) };
  t.strictSame(terms, [
    { index: 1, term: 2 },
    { index: 3, term: 5 },
    { index: 5, term: 9 },
  ]);
  for (const [index, term] of [2, 2, 5, 5, 9, 9].entries()) {
    for (const other of [1, 2, 5, 7, 9])
      t.equal(contradicts(manifest, { index: index + 1, term: other }), other !== term);
  }
  t.notOk(contradicts(manifest, { index: 7, term: 12 }), "that entry is after the snapshot");
  const later = { ...manifest, terms: [{ index: 5, term: 9 }] };
  t.notOk(contradicts(later, { index: 3, term: 7 }), "the term is unknown");
  t.ok(contradicts(later, { index: 3, term: 12 }), "terms never decrease");
  await close();
});

t.test("openSnapshot()", async (t) => {
  const node = await createNode(t);

  t.test("a snapshot equals the state at its position, despite concurrent writes", async (t) => {
    const other = await StoreNode.create();
    t.teardown(() => other.remove());
    const position = node.store.applied;
    const before = await node.dump();
    let steps = 0;
    const snapshot = await node.store.openSnapshot(() => steps++);
    t.ok(steps >= 3, "a checkpoint, and a pass over each file");
    t.same(snapshot.position, position);
    t.same(snapshot.files, await hashes(node));
    const receiver = await other.store.receiveSnapshot(snapshot);
    await copySnapshot(snapshot, receiver, async () => {
      await node.execute([BIG]);
      await node.commit();
    });
    t.ok(node.store.applied.index > position.index + 10, `writes continued to ${node.store.applied.index}`);
    t.same(await node.store.checkpoint(), position, "a checkpoint waits");
    t.same(await hashes(node), snapshot.files, "the files have not changed");
    await snapshot.close();
    await receiver.install();
    t.same(other.store.applied, position);
    t.same(other.store.pendingInstall, position);
    t.same(await other.dump(), before);
    t.same(await node.store.checkpoint(), node.store.applied, "checkpoints resume");
    await t.rejects(snapshot.read("app.db", 0, 1), GONE);
  });

  t.test("is unchanged when the worker is replaced", async (t) => {
    const snapshot = await node.store.openSnapshot();
    await node.execute([BIG]);
    await t.rejects(runQuery(node.store, [ENDLESS], { timeoutMs: 1 }), { code: "query-timeout" });
    await node.execute([BIG]);
    t.same(await node.store.checkpoint(), snapshot.position);
    t.same(await hashes(node), snapshot.files);
    await snapshot.close();
  });

  t.test("readers share one position until the last has closed", async (t) => {
    const first = await node.store.openSnapshot();
    await node.execute([BIG]);
    const second = await node.store.openSnapshot();
    t.same(second.position, first.position);
    await first.close();
    await first.close();
    await t.rejects(first.read("app.db", 0, 100), GONE);
    t.equal((await second.read("app.db", 0, 100)).byteLength, 100);
    const end = second.files.find(({ name }) => name === "app.db")?.bytes ?? 0;
    t.equal((await second.read("app.db", end - 10, 100)).byteLength, 10);
    await second.close();
    const third = await node.store.openSnapshot();
    t.same(third.position, node.store.applied);
    await third.close();
  });

  t.test("ends when the write-ahead log has become too long", async (t) => {
    const snapshot = await node.store.openSnapshot();
    const large = `INSERT INTO t WITH RECURSIVE c (x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c LIMIT ${PINNED_WAL_FRAMES_MIN / 16}) SELECT zeroblob(4000) FROM c`;
    const writeLarge = async () => {
      await node.execute([large]);
      await node.commit();
    };
    await writeLarge();
    t.equal((await snapshot.read("app.db", 0, 100)).byteLength, 100);
    for (let nth = 0; nth < 16; nth += 1) await writeLarge();
    await t.rejects(snapshot.read("app.db", 0, 100), {
      code: "snapshot-gone",
      message: /too much data was written/,
    });
    t.same(await node.store.checkpoint(), node.store.applied);
    await snapshot.close();
    await node.execute(["DELETE FROM t WHERE length(a) = 4000"]);
  });
});

t.test("close() ends a snapshot and a receiver, and removes the received data", async (t) => {
  const node = await createNode(t);
  const snapshot = await node.store.openSnapshot();
  const receiver = await node.store.receiveSnapshot(snapshot);
  await receiver.write("app.db", 0, await snapshot.read("app.db", 0, 1000));
  await node.store.close();
  await t.rejects(snapshot.read("app.db", 0, 1), GONE);
  await t.rejects(receiver.write("app.db", 0, new Uint8Array(1)), GONE);
  await t.rejects(node.store.openSnapshot(), { code: "store-closed" });
  t.same(await stagedFiles(node), []);
});

t.test("close() ends a receiver that is still opening", async (t) => {
  const node = await createNode(t);
  const snapshot = await node.store.openSnapshot();
  const receiving = node.store.receiveSnapshot(snapshot);
  await Promise.all([t.rejects(receiving, GONE), node.store.close()]);
  t.same(await stagedFiles(node), []);
});

t.test("a partial snapshot from a killed process is removed at the next start", async (t) => {
  const node = await createNode(t);
  await node.store.close();
  for (const name of ["snapshot-app.db", "snapshot-state.db"]) {
    await writeFile(join(node.directory, name), "half of a database");
  }
  await node.reopen();
  t.same(await stagedFiles(node), []);
  t.equal(node.store.pendingInstall, null);
});

t.test("receiveSnapshot()", async (t) => {
  const source = await createNode(t);
  const target = await createNode(t, 2);
  const before = await target.dump();

  t.test("rejects data that does not match the manifest, and changes nothing", async (t) => {
    const snapshot = await source.store.openSnapshot();
    const [app, state] = snapshot.files;
    if (app === undefined || state === undefined) throw new Error("two files");
    const { position } = snapshot;
    await t.rejects(target.store.receiveSnapshot({ ...snapshot, files: [app] }), {
      code: "failed",
      message: /snapshot was not installed/,
    });
    await t.rejects(target.store.receiveSnapshot({ ...snapshot, files: [app, app] }), {
      code: "failed",
      message: /snapshot was not installed/,
    });
    const wrong: [string, SnapshotManifest, RegExp][] = [
      ["position", { ...snapshot, position: { ...position, index: position.index + 1 } }, /is at log entry/],
      ["hash", { ...snapshot, files: [app, { ...state, sha256: app.sha256 }] }, /SHA-256 of state.db/],
      ["size", { ...snapshot, files: [app, { ...state, bytes: state.bytes + 1 }] }, /instead of/],
    ];
    for (const [what, manifest, message] of wrong) {
      const receiver = await target.store.receiveSnapshot(manifest);
      await copySnapshot(snapshot, receiver);
      await t.rejects(receiver.install(), { code: "failed", message }, what);
      await t.rejects(receiver.install(), GONE);
    }
    const receiver = await target.store.receiveSnapshot(snapshot);
    await t.rejects(target.store.receiveSnapshot(snapshot), { code: "store-busy" });
    await t.rejects(receiver.write("app.db", app.bytes, new Uint8Array(1)), {
      code: "failed",
      message: /snapshot was not installed/,
    });
    await receiver.discard();
    await t.rejects(receiver.write("app.db", 0, new Uint8Array(1)), GONE);
    t.same(await target.dump(), before);
    t.same(await stagedFiles(target), []);
    await snapshot.close();
  });

  t.test("rejects files that are at different entries", async (t) => {
    const node = await createNode(t, 2);
    const earlier = await node.store.openSnapshot();
    const { position } = earlier;
    const app = await readFile(join(node.directory, "app.db"));
    await earlier.close();
    await node.execute([BIG]);
    const later = await node.store.openSnapshot();
    const old = { name: "app.db", bytes: app.byteLength, sha256: sha256(app) } as const;
    const files = later.files.map((file) => (file.name === "app.db" ? old : file));
    const receiver = await target.store.receiveSnapshot({ ...later, position, files });
    await receiver.write("app.db", 0, app);
    await receiver.write("state.db", 0, await readFile(join(node.directory, "state.db")));
    await t.rejects(receiver.install(), {
      code: "failed",
      message: /state.db is at log entry 4, expected 3/,
    });
    await later.close();
    t.same(await target.dump(), before);
  });

  t.test("rejects a file that has the right hash but is not a valid Trivet database", async (t) => {
    const damaged = await createNode(t, 40);
    const snapshot = await damaged.store.openSnapshot();
    for (const [change, message] of [
      [(bytes: Buffer) => bytes.fill(0xa5, 4 * 4096, 5 * 4096), /malformed/],
      [(bytes: Buffer) => bytes.fill(0xa5, 0, 100), /not a database/],
      [(bytes: Buffer) => bytes.fill(0), /not a database/],
    ] as const) {
      const bytes = await readFile(join(damaged.directory, "app.db"));
      change(bytes);
      const hash = sha256(bytes);
      const files = snapshot.files.map((file) => (file.name === "app.db" ? { ...file, sha256: hash } : file));
      const receiver = await target.store.receiveSnapshot({ ...snapshot, files });
      await copySnapshot(snapshot, receiver);
      await receiver.write("app.db", 0, bytes);
      await t.rejects(receiver.install(), { code: "failed", message });
    }
    await snapshot.close();
    t.same(await target.dump(), before);
  });

  t.test(
    "install() answers queued queries from the new state, and pendingInstall survives a restart",
    async (t) => {
      const index = source.store.applied.index + 1;
      await source.store.apply([configurationEntry(index, "three members")]);
      const snapshot = await source.store.openSnapshot();
      t.equal(snapshot.configuration?.index, index);
      t.equal(Buffer.from(snapshot.configuration?.bytes ?? []).toString(), "three members");
      const receiver = await target.store.receiveSnapshot(snapshot);
      await copySnapshot(snapshot, receiver);
      await snapshot.close();
      const expected = await source.dump();
      const count = await source.rows("SELECT count(*) FROM t");
      const installed = receiver.install();
      const seen = new Set<unknown>();
      let isInstalled = false;
      const counting = (async () => {
        while (!isInstalled) seen.add((await target.rows("SELECT count(*) FROM t"))[0]?.[0]);
      })();
      await installed;
      isInstalled = true;
      await counting;
      t.same(await target.rows("SELECT count(*) FROM t"), count);
      for (const rows of seen) t.ok(rows === 16 || rows === count[0]?.[0], `${rows} rows`);
      t.same(await target.dump(), expected);
      t.same(target.store.applied, source.store.applied);
      t.same(target.store.configuration, source.store.configuration);
      t.same(target.store.digest, source.store.digest);
      t.same(target.store.configuration, source.store.configuration);
      t.same(target.store.digest, source.store.digest);
      await target.reopen();
      t.same(target.store.pendingInstall, snapshot.position);
      await target.store.finishInstall();
      await target.store.finishInstall();
      t.equal(target.store.pendingInstall, null);
      t.same(await stagedFiles(target), []);
      await target.reopen();
      t.equal(target.store.pendingInstall, null);
      const next = entry(target.store.applied.index + 1, [BIG]);
      t.same(await target.store.apply([next]), await source.store.apply([next]));
      t.same(await target.dump(), await source.dump());
    },
  );
});

t.test(
  "openSnapshot() rejects with snapshot-failed on a disk error, and leaves nothing pinned",
  async (t) => {
    const node = await createNode(t);
    await node.store.close();
    const { directory } = node;
    let isFailing = false;
    let closed = 0;
    const failing = interceptedDirectory(await NodeDirectory.open(directory), (operation) => {
      if (operation === "close") closed += 1;
      if (operation !== "read" || !isFailing) return;
      throw Object.assign(new Error("EIO: told to fail"), { code: "EIO" });
    });
    const options = { directory, logger: { log: () => undefined }, clock: systemClock, files: failing };
    const store = await openSqliteStore(options);
    const snapshot = await store.openSnapshot();
    isFailing = true;
    const failed = { code: "snapshot-failed", message: /EIO/ };
    await t.rejects(snapshot.read("app.db", 0, 100), failed);
    t.same(await store.checkpoint(), snapshot.position);
    await snapshot.close();
    await Promise.all([t.rejects(store.openSnapshot(), failed), t.rejects(store.openSnapshot(), failed)]);
    await store.apply([entry(store.applied.index + 1, [BIG])]);
    t.same(await store.checkpoint(), store.applied, "checkpoints resume");
    isFailing = false;
    const again = await store.openSnapshot();
    t.same(again.position, store.applied);
    await again.close();
    await store.close();
    t.equal(
      closed,
      5,
      "every file that was opened is closed: two for each snapshot, one where the first read failed",
    );
  },
);

t.test("a snapshot that is being served ends when its node installs another", async (t) => {
  const node = await createNode(t);
  const other = await createNode(t, 3);
  const snapshot = await node.store.openSnapshot();
  await transfer(other.store, node.store);
  await t.rejects(snapshot.read("app.db", 0, 1), GONE);
  t.same(await node.dump(), await other.dump());
});
