import { spawn } from "node:child_process";
import { EventEmitter, once } from "node:events";
import { mkdtemp, readdir, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { fileURLToPath } from "node:url";
import t from "tap";
import { CLOSE_TIMEOUT_MS, QUERIES_MAX, WORKER_RESTARTS_MAX } from "../../../agent/core/store/data/limits.ts";
import { sumsName } from "../../../agent/core/store/data/snapshot.ts";
import { openSqliteStore } from "../../../agent/core/store/worker/sqlite-store.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { runQuery } from "../../harness/store/query.ts";
import {
  applyAll,
  ENDLESS,
  ENDLESS_WRITE,
  entry,
  StoreNode,
  statement,
} from "../../harness/store/store-node.ts";
import { DEADLINE_MS } from "../../harness/until.ts";
import { addsRow, crashEntry } from "./crash-log.ts";
import { listObjects } from "./read-objects.ts";

const faultyWorker = new URL("../../harness/store/faulty-worker.ts", import.meta.url);
const COUNT = "SELECT count(*) FROM t";

t.test("query deadlines", async (t) => {
  const node = await StoreNode.create();
  t.teardown(() => node.remove());
  await node.execute(["CREATE TABLE t (a)"]);

  t.test(
    "query() is cancelled at its deadline, and every apply() before and after takes effect once",
    async (t) => {
      const applied = [1, 2, 3].map((a) =>
        applyAll(node.store, [entry(node.store.applied.index + a, [`INSERT INTO t VALUES (${a})`])]),
      );
      const cut = t.rejects(runQuery(node.store, [ENDLESS], { timeoutMs: 500 }), {
        code: "query-timeout",
        message: /timed out after 500 ms\./,
      });
      const after = [5, 6, 7].map((index) =>
        applyAll(node.store, [entry(index, [`INSERT INTO t VALUES (${index})`])]),
      );
      const other = node.rows("SELECT count(*) FROM t");
      const results = (await Promise.all([...applied, ...after])).flat(2);
      await cut;
      t.same(
        results.map((result) => result.kind === "changed" && result.lastInsertId),
        [1, 2, 3, 4, 5, 6],
      );
      t.same(await other, [[6]], "a query that was queued after the cancelled one is answered");
      t.same(await node.rows("SELECT a FROM t"), [[1], [2], [3], [5], [6], [7]]);
      t.same(node.store.applied, { index: 7, term: 1 });
    },
  );

  t.test("an abandoned query() blocks no other work", async (t) => {
    const caller = new AbortController();
    const query = runQuery(node.store, [ENDLESS], { timeoutMs: 60_000, signal: caller.signal });
    const cut = t.rejects(query, { code: "query-timeout" });
    caller.abort();
    t.same(await node.rows(COUNT), [[6]]);
    await cut;
  });

  t.test("query() that is queued for too long times out without interrupting other work", async (t) => {
    const slow = node.execute([
      "INSERT INTO t WITH RECURSIVE c (x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c LIMIT 400000) SELECT x FROM c",
    ]);
    await t.rejects(runQuery(node.store, [statement(COUNT)], { timeoutMs: 0.0625 }), {
      code: "query-timeout",
      message: /after 0 ms in the queue/,
    });
    t.match(await slow, [{ kind: "changed", rowsAffected: 400_000 }]);
    await node.execute(["DELETE FROM t WHERE rowid > 6"]);
  });

  t.test("query() rejects with store-busy when too many wait", async (t) => {
    const statements = [statement("SELECT 1")];
    const waiting = Array.from({ length: QUERIES_MAX }, () =>
      runQuery(node.store, statements, { timeoutMs: DEADLINE_MS }),
    );
    await t.rejects(runQuery(node.store, statements, { timeoutMs: DEADLINE_MS }), {
      code: "store-busy",
      message: /queries \(limit: 1024/,
    });
    t.equal((await Promise.all(waiting)).length, QUERIES_MAX);
    t.match(await runQuery(node.store, statements, { timeoutMs: DEADLINE_MS }), [{ values: [[1]] }]);
  });

  t.test("query() cancelled ten times in a row loses nothing", async (t) => {
    for (let nth = 0; nth < 10; nth += 1) {
      const applied = node.execute([`INSERT INTO t VALUES ('cut ${nth}')`]);
      await t.rejects(runQuery(node.store, [ENDLESS], { timeoutMs: 1 + nth }), {
        code: "query-timeout",
      });
      t.match(await applied, [{ rowsAffected: 1 }]);
    }
    t.same(await node.rows("SELECT count(*), count(DISTINCT a) FROM t WHERE a LIKE 'cut%'"), [[10, 10]]);
  });

  t.test("query() that SQLite cannot run affects nothing else", async (t) => {
    const greedy =
      "WITH RECURSIVE c (x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c LIMIT 40) SELECT count(DISTINCT randomblob(x + 9000000)) FROM c";
    await t.rejects(node.queryOne(greedy), { code: "query-failed", message: /out of memory/ });
    t.same(await node.rows("SELECT count(*) FROM t WHERE a LIKE 'cut%'"), [[10]]);
  });
});

t.test("close() ends an endless apply() at its deadline, and nothing before it is lost", async (t) => {
  const messages: string[] = [];
  const node = await StoreNode.create({ logger: { log: (_level, message) => messages.push(message) } });
  t.teardown(() => node.remove());
  await node.execute(["CREATE TABLE t (a)"]);
  await node.execute(["INSERT INTO t VALUES (1)"]);
  const endless = t.rejects(node.execute([ENDLESS_WRITE]), { code: "store-closed" });
  const behind = [
    t.rejects(node.store.apply([entry(4, ["INSERT INTO t VALUES (2)"])]), { code: "store-closed" }),
    t.rejects(node.queryOne(COUNT), { code: "store-closed" }),
    t.rejects(node.store.checkpoint(), { code: "store-closed" }),
  ];
  const start = systemClock.nowMs();
  await node.store.close();
  const tookMs = systemClock.nowMs() - start;
  t.ok(tookMs >= CLOSE_TIMEOUT_MS - 1, `closed after ${tookMs} ms`);
  await Promise.all([endless, ...behind]);
  t.same(messages, ["Timed out closing the database. Terminated its worker."]);

  await node.reopen();
  const log = [entry(1, ["CREATE TABLE t (a)"]), entry(2, ["INSERT INTO t VALUES (1)"])];
  await node.store.apply(log.slice(node.store.applied.index));
  t.same(await node.rows("SELECT a FROM t"), [[1]]);
});

t.test(
  "apply() fails permanently on a statement that commits, which the request check keeps out of the log",
  async (t) => {
    const node = await StoreNode.create();
    t.teardown(() => node.remove());
    await t.rejects(node.execute(["CREATE TABLE t (a)", "COMMIT"]), {
      code: "store-failed",
      message: /committed what is not its own/,
    });
  },
);

t.test("the store fails with a reason if its thread cannot be started", async (t) => {
  await t.rejects(StoreNode.create({ workerUrl: new URL("http://localhost/") }), { code: "store-failed" });
});

t.test("a failing disk", async (t) => {
  for (const [fault, code] of [
    ["writeSync", "EIO"],
    ["fsyncSync", "EIO"],
  ] as const) {
    t.test(
      `apply() and checkpoint() fail for good on ${code} in ${fault}, and nothing is recorded`,
      async (t) => {
        const node = await StoreNode.create({ workerUrl: faultyWorker });
        t.teardown(() => rm(node.directory, { recursive: true }));
        await node.execute(["CREATE TABLE t (a)"]);
        await node.execute(["INSERT INTO t VALUES (1)"]);
        await node.store.checkpoint();
        await writeFile(join(node.directory, "faults"), `${fault} ${code}`);
        const applied = node.execute(["INSERT INTO t VALUES (2)"]);
        await t.rejects(node.store.checkpoint(), { code: "store-failed", message: /disk I\/O error/ });
        t.match(await applied, [{ kind: "changed" }], "the entry is in the log, so the result stands");
        await t.rejects(node.execute(["INSERT INTO t VALUES (3)"]), { code: "store-failed" });
        await t.rejects(node.queryOne(COUNT), { code: "store-failed" });
        await t.resolves(node.store.close());

        await rm(join(node.directory, "faults"));
        const store = await openSqliteStore({
          directory: node.directory,
          logger: { log: () => undefined },
          clock: systemClock,
        });
        const again = Array.from({ length: 3 - store.applied.index }, (_, nth) =>
          entry(store.applied.index + 1 + nth, ["INSERT INTO t VALUES (2)"]),
        );
        await store.apply(again);
        t.match(await runQuery(store, [statement("SELECT a FROM t")], { timeoutMs: DEADLINE_MS }), [
          { values: [[1], [2]] },
        ]);
        await store.close();
      },
    );
  }

  t.test("the store waits out a full disk: nothing fails, and nothing is lost", async (t) => {
    // While no worker is running, the store does not keep the process alive.
    const alive = setInterval(() => undefined, 1_000);
    t.teardown(() => clearInterval(alive));
    const messages: string[] = [];
    const log = (_level: string, message: string): void => {
      messages.push(message);
    };
    const node = await StoreNode.create({ workerUrl: faultyWorker, logger: { log } });
    t.teardown(() => node.remove());
    await node.execute(["CREATE TABLE t (a)"]);
    await node.store.checkpoint();
    const faults = join(node.directory, "faults");
    await writeFile(faults, "writeSync ENOSPC");
    t.match(await node.execute(["INSERT INTO t VALUES (1)"]), [{ kind: "changed" }]);
    const durable = node.store.checkpoint();
    // Wait longer than one retry takes. A query in the meantime times out and does no harm.
    await t.rejects(runQuery(node.store, [statement(COUNT)], { timeoutMs: 1_500 }), {
      code: "query-timeout",
    });
    t.equal(messages.filter((message) => message.includes("Disk full")).length, 1, "logged once");
    await rm(faults);
    t.equal((await durable).index, 2);
    t.match(await node.execute(["INSERT INTO t VALUES (2)"]), [{ kind: "changed" }]);
    t.same(await node.rows("SELECT a FROM t"), [[1], [2]]);
    t.ok(messages.includes("The database has resumed."));
    t.notOk((await readdir(node.directory)).includes("space-probe"));
  });

  t.test("close() does not wait for free space", async (t) => {
    const alive = setInterval(() => undefined, 1_000);
    t.teardown(() => clearInterval(alive));
    const node = await StoreNode.create({ workerUrl: faultyWorker });
    t.teardown(() => rm(node.directory, { recursive: true }));
    await node.execute(["CREATE TABLE t (a)"]);
    await node.store.checkpoint();
    await writeFile(join(node.directory, "faults"), "writeSync ENOSPC");
    await node.execute(["INSERT INTO t VALUES (1)"]);
    const durable = t.rejects(node.store.checkpoint(), { code: "store-closed" });
    await node.store.close();
    await durable;
  });

  t.test("checkpoint() syncs the write-ahead log and then the file, of both databases", async (t) => {
    const node = await StoreNode.create({ workerUrl: faultyWorker });
    t.teardown(() => node.remove());
    await node.execute(["CREATE TABLE t (a)"]);
    await node.store.checkpoint();
    await node.execute(["INSERT INTO t VALUES (1)"]);
    await writeFile(join(node.directory, "syncs"), "");
    await node.store.checkpoint();
    const synced = (await readFile(join(node.directory, "syncs"), "utf8"))
      .split("\n")
      .filter((line) => line !== "");
    for (const name of ["app.db", "state.db"]) {
      const ofFile = synced.filter((path) => path.startsWith(join(node.directory, name)));
      t.ok(
        ofFile.lastIndexOf(join(node.directory, name)) >
          ofFile.lastIndexOf(join(node.directory, `${name}-wal`)),
        synced.join(" "),
      );
      t.ok(ofFile.includes(join(node.directory, `${name}-wal`)), name);
    }
  });
});

t.test("apply() does not reapply an entry to the file that is ahead of the other", async (t) => {
  const node = await StoreNode.create();
  t.teardown(() => node.remove());
  const insert = (index: number) => entry(index, [`INSERT INTO t VALUES (${index})`]);
  await node.store.apply([entry(1, ["CREATE TABLE t (a)"]), insert(2)]);
  for (const [ahead, behind] of [
    ["app.db", "state.db"],
    ["state.db", "app.db"],
  ] as const) {
    await node.store.checkpoint();
    const position = node.store.applied;
    const names = [behind, sumsName(behind)].map((name) => join(node.directory, name));
    const old = await Promise.all(names.map(async (path) => [path, await readFile(path)] as const));
    const next = [insert(position.index + 1), insert(position.index + 2)];
    await node.store.apply(next);
    await node.reopenAfter(async () => {
      for (const [path, bytes] of old) await writeFile(path, bytes);
    });
    t.same(node.store.applied, position, `${ahead} is ahead`);
    const newest = { index: position.index + 2, term: 1 };
    t.same(node.store.newest, newest);
    // A snapshot would mix two positions, and its membership would match no position in the receiver's log.
    await t.rejects(node.store.openSnapshot(), { code: "snapshot-not-ready" });
    const results = await applyAll(node.store, next);
    t.same(node.store.newest, newest);
    await (await node.store.openSnapshot()).close();
    t.equal(
      results.flat().length,
      ahead === "app.db" ? 0 : 2,
      "entries that were already applied have no results",
    );
  }
  t.same(await node.rows("SELECT a FROM t"), [[2], [3], [4], [5], [6]]);
});

t.test("a worker that exits is replaced, but not indefinitely", async (t) => {
  const messages: string[] = [];
  const node = await StoreNode.create({
    workerUrl: faultyWorker,
    logger: { log: (_level, message) => messages.push(message) },
  });
  t.teardown(() => node.remove());
  const faults = join(node.directory, "faults");
  await node.execute(["CREATE TABLE t (a)"]);
  await node.execute(["INSERT INTO t VALUES (1)"]);
  await writeFile(faults, "exit");
  const failed = t.rejects(node.store.checkpoint(), { code: "store-failed", message: /the worker exited/ });
  await failed;
  t.equal(
    messages.filter((message) => message === "The database worker exited unexpectedly.").length,
    WORKER_RESTARTS_MAX + 1,
  );
});

t.test("a worker whose memory has grown a lot is replaced once it is idle, but not repeatedly", async (t) => {
  const renewals = new EventEmitter();
  let renewed = 0;
  const log = (_level: string, message: string) => {
    if (!message.includes("to release memory")) return;
    renewed += 1;
    renewals.emit("renewed");
  };
  // The clock stands still, so that the sort stays on the store's thread however slow the machine is.
  const node = await StoreNode.create({ logger: { log }, clock: new ManualClock() });
  t.teardown(() => node.remove());
  await node.execute(["CREATE TABLE t (a)", "INSERT INTO t VALUES (1)"]);
  // This sort holds about 90 MiB.
  const large =
    "WITH RECURSIVE c (x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c LIMIT 9) SELECT count(DISTINCT randomblob(x + 9000000)) FROM c";
  const renewal = once(renewals, "renewed");
  t.same(await node.rows(large), [[9]]);
  await renewal;
  t.same(await node.rows("SELECT a FROM t"), [[1]], "nothing is lost");
  await node.execute(["INSERT INTO t VALUES (2)"]);
  t.same(await node.rows(large), [[9]]);
  t.same(await node.rows("SELECT a FROM t"), [[1], [2]]);
  t.equal(renewed, 1);
});

t.test("after a kill at any point, every entry is applied exactly once", async (t) => {
  const directory = await mkdtemp(join(tmpdir(), "trivet-store-"));
  t.teardown(() => rm(directory, { recursive: true }));
  const script = fileURLToPath(new URL("./crash-child.ts", import.meta.url));
  let acknowledged = 0;
  // The child's pattern of batches and checkpoints repeats after 16. Each round kills it at a different point in that pattern.
  for (let round = 0; round < 8; round += 1) {
    const child = spawn(process.execPath, [script, directory], { stdio: ["ignore", "pipe", "inherit"] });
    const exited = once(child, "exit");
    let lines = 0;
    for await (const line of createInterface(child.stdout)) {
      const [event, index] = line.split(" ");
      if (event === "opened")
        t.ok(Number(index) <= acknowledged, `round ${round}: ${line}, acknowledged ${acknowledged}`);
      acknowledged = Math.max(acknowledged, Number(index));
      lines += 1;
      if (lines === 2 + ((round * 7) % 16)) child.kill("SIGKILL");
    }
    await exited;
  }

  const store = await openSqliteStore({ directory, logger: { log: () => undefined }, clock: systemClock });
  const missing = Array.from({ length: Math.max(0, acknowledged - store.applied.index) }, (_, nth) =>
    crashEntry(store.applied.index + 1 + nth),
  );
  await store.apply(missing);
  const last = store.applied.index;
  const rows = "SELECT * FROM log ORDER BY rowid";
  const objects = { kind: "crash", limit: 10, timeoutMs: DEADLINE_MS };
  const after = await runQuery(store, [statement(rows)], { timeoutMs: DEADLINE_MS });
  const { digest, configuration } = store;
  const objectsAfter = await listObjects(store, objects);
  await store.close();

  const never = await StoreNode.create();
  t.teardown(() => never.remove());
  await never.store.apply(Array.from({ length: last }, (_, nth) => crashEntry(nth + 1)));
  t.same(after, [await never.queryOne(rows)]);
  const added = Array.from({ length: last }, (_, nth) => nth + 1).filter(addsRow);
  t.match(after, [{ values: { length: added.length } }], "duplicates were applied once");
  t.match(after, [{ values: added.map((index) => [index]) }]);
  t.same(objectsAfter, await listObjects(never.store, objects));
  t.equal(objectsAfter.objects.length, 5);
  t.same(digest, never.store.digest);
  t.equal(digest.index, last);
  t.same(configuration, never.store.configuration);
  t.equal(configuration?.index, last - ((last - 6) % 7));
});
