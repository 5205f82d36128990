import { mkdtemp, open, readFile, rm, stat, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { crc32 } from "node:zlib";
import t, { type Test } from "tap";
import { SCRUB_DELAY_MS, SNAPSHOT_REFUSAL_MS } from "../../../agent/core/store/data/limits.ts";
import { PageSums } from "../../../agent/core/store/engine/page-sums.ts";
import type { Store } from "../../../agent/core/store/store.ts";
import { openSqliteStore } from "../../../agent/core/store/worker/sqlite-store.ts";
import { type Clock, systemClock } from "../../../agent/platform/clock.ts";
import type { TrivetError } from "../../../agent/platform/trivet-error.ts";
import { transfer } from "../../harness/store/copy-snapshot.ts";
import { entry, StoreNode } from "../../harness/store/store-node.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const WRONG_PAGE = /app\.db: checksum mismatch on page \d+/;
const ROWS = 100;
const ENTRIES = [
  entry(1, ["CREATE TABLE t (a INTEGER PRIMARY KEY, b)"]),
  entry(
    2,
    Array.from({ length: ROWS }, (_, a) => `INSERT INTO t VALUES (${a}, 'row ${a} ' || hex(zeroblob(200)))`),
  ),
];

/** A clock that starts the scrub without delay. */
const eager: Clock = {
  ...systemClock,
  setTimer: (delayMs, callback) => systemClock.setTimer(delayMs === SCRUB_DELAY_MS ? 0 : delayMs, callback),
};

interface Opened {
  readonly store: Store;
  readonly lines: readonly string[];
  readonly failures: readonly TrivetError[];
}

/** A directory with the databases of a node that was stopped. */
async function makeFiles(t: Test): Promise<string> {
  const directory = await mkdtemp(join(tmpdir(), "trivet-silent-"));
  t.teardown(() => rm(directory, { recursive: true }));
  const node = await StoreNode.open(directory);
  await node.store.apply(ENTRIES);
  await node.store.close();
  return directory;
}

async function openFiles(
  t: Test,
  directory: string,
  options: { readonly clock?: Clock } = {},
): Promise<Opened> {
  const lines: string[] = [];
  const failures: TrivetError[] = [];
  const store = await openSqliteStore({
    directory,
    clock: systemClock,
    logger: { log: (level, message, fields) => lines.push(`${level} ${message} ${JSON.stringify(fields)}`) },
    onFailed: (error) => failures.push(error),
    ...options,
  });
  t.teardown(() => store.close());
  return { store, lines, failures };
}

/** Flips a bit in a row, leaving the B-tree valid. Resolves with its offset. */
async function flipInRow(directory: string): Promise<number> {
  const path = join(directory, "app.db");
  const offset = (await readFile(path)).indexOf("row 42 0000") + 9;
  await flipAt(path, offset);
  return offset;
}

async function flipAt(path: string, offset: number): Promise<void> {
  const file = await open(path, "r+");
  const byte = Buffer.alloc(1);
  await file.read(byte, 0, 1, offset);
  byte.writeUInt8(byte.readUInt8(0) ^ 0x01, 0);
  await file.write(byte, 0, 1, offset);
  await file.close();
}

const damageOf = (store: Store) => async () => store.toleratedDamage;
const oneOf = (items: readonly unknown[]) => async () => (items.length > 0 ? true : null);

t.test("a flipped bit is found in the background after a start", async (t) => {
  const directory = await makeFiles(t);
  await flipInRow(directory);
  const { store } = await openFiles(t, directory, { clock: eager });
  t.match(await until("it is found", DEADLINE_MS, damageOf(store)), WRONG_PAGE);
});

t.test("a snapshot with a flipped bit is never served", async (t) => {
  const directory = await makeFiles(t);
  const { store } = await openFiles(t, directory);
  await (await store.openSnapshot()).close();
  await flipInRow(directory);
  await t.rejects(store.openSnapshot(), { code: "snapshot-failed", message: WRONG_PAGE });
  t.match(store.toleratedDamage, WRONG_PAGE);
});

t.test(
  "after a snapshot has hit damage, snapshots are refused for an hour without another check",
  async (t) => {
    const directory = await makeFiles(t);
    const flippedAt = await flipInRow(directory);
    let laterMs = 0;
    const clock = { ...systemClock, nowMs: () => systemClock.nowMs() + laterMs };
    const { store } = await openFiles(t, directory, { clock });
    const refused = { code: "snapshot-failed", message: WRONG_PAGE };
    await t.rejects(store.openSnapshot(), refused);
    await flipAt(join(directory, "app.db"), flippedAt);
    await t.rejects(store.openSnapshot(), refused, "even though the damage is gone");
    laterMs = SNAPSHOT_REFUSAL_MS;
    await (await store.openSnapshot()).close();
  },
);

t.test("a page is verified before it is overwritten", async (t) => {
  const directory = await makeFiles(t);
  await flipInRow(directory);
  const { store } = await openFiles(t, directory);
  await store.apply([entry(3, ["UPDATE t SET b = b || '!' WHERE a BETWEEN 40 AND 45"])]);
  await store.checkpoint();
  t.match(await until("it is found", DEADLINE_MS, damageOf(store)), WRONG_PAGE);
  await store.close();
  const again = await openFiles(t, directory, { clock: eager });
  const found = await until("it is found again", DEADLINE_MS, damageOf(again.store));
  t.match(found, WRONG_PAGE, "although every page that was read has been rewritten");
});

t.test("a bit that flips in the write-ahead log is found before it gets into the database", async (t) => {
  const directory = await makeFiles(t);
  const { store } = await openFiles(t, directory);
  await store.apply([entry(3, ["UPDATE t SET b = b || '!' WHERE a BETWEEN 40 AND 45"])]);
  // Opening a snapshot commits, and holds back the checkpoint.
  const snapshot = await store.openSnapshot();
  await store.apply([entry(4, ["UPDATE t SET b = b || '?' WHERE a BETWEEN 40 AND 45"])]);
  await store.checkpoint();
  const wal = join(directory, "app.db-wal");
  await flipAt(wal, (await readFile(wal)).indexOf("row 42 0000") + 9);
  await snapshot.close();
  await store.checkpoint();
  const found = await until("it is found", DEADLINE_MS, damageOf(store));
  t.match(found, /write-ahead log is corrupt after frame \d+ of \d+/);
});

t.test("a snapshot from another node comes with its page checksums", async (t) => {
  const source = await makeFiles(t);
  const target = await mkdtemp(join(tmpdir(), "trivet-silent-"));
  t.teardown(() => rm(target, { recursive: true }));
  const from = await openFiles(t, source);
  const to = await openFiles(t, target);
  await transfer(from.store, to.store);
  const sums = new PageSums(join(target, "app.db-sums"));
  const pages = (await stat(join(target, "app.db"))).size / 4096;
  t.equal(sums.table.sums.filter((sum) => sum !== 0).length, pages);
  await to.store.close();
  await flipInRow(target);
  const again = await openFiles(t, target, { clock: eager });
  t.notOk(again.lines.some((line) => line.includes("being rebuilt")));
  t.match(await until("it is found", DEADLINE_MS, damageOf(again.store)), WRONG_PAGE);
});

t.test("databases with a flipped bit keep working, and leave the decision to the caller", async (t) => {
  const directory = await makeFiles(t);
  await flipInRow(directory);
  const { store, lines, failures } = await openFiles(t, directory, { clock: eager });
  await until("it is found", DEADLINE_MS, damageOf(store));
  t.ok(lines.some((line) => line.startsWith("error") && WRONG_PAGE.test(line)));
  await store.apply([entry(3, ["UPDATE t SET b = b || '!'"])]);
  t.match(await store.checkpoint(), { index: 3 });
  await t.rejects(store.openSnapshot(), { code: "snapshot-failed", message: WRONG_PAGE });
  t.match(store.toleratedDamage, WRONG_PAGE, "it is found again, whatever is written over it");
  t.strictSame(failures, []);
});

t.test("databases whose damage is accepted are served as snapshots unchanged", async (t) => {
  const directory = await makeFiles(t);
  await flipInRow(directory);
  const from = await openFiles(t, directory, { clock: eager });
  await t.rejects(from.store.openSnapshot(), { code: "snapshot-failed", message: WRONG_PAGE });
  await from.store.acceptDamage();
  t.equal(from.store.toleratedDamage, null);
  const target = await mkdtemp(join(tmpdir(), "trivet-silent-"));
  t.teardown(() => rm(target, { recursive: true }));
  const to = await openFiles(t, target);
  await transfer(from.store, to.store);
  t.strictSame(to.store.applied, from.store.applied);
  const pages = (await stat(join(directory, "app.db"))).size / 4096;
  await until("all pages have a checksum again", DEADLINE_MS, async () => {
    const sums = new PageSums(join(directory, "app.db-sums")).table.sums;
    return sums.length === pages && sums.every((sum) => sum !== 0) ? true : null;
  });
  await flipInRow(directory);
  await t.rejects(from.store.openSnapshot(), { code: "snapshot-failed", message: WRONG_PAGE }, "new damage");
});

t.test("damage is forgotten once the databases are replaced", async (t) => {
  const source = await makeFiles(t);
  const target = await makeFiles(t);
  await flipInRow(target);
  const from = await openFiles(t, source);
  await from.store.apply([entry(3, ["UPDATE t SET b = b || '!'"])]);
  const to = await openFiles(t, target, { clock: eager });
  t.match(await until("it is found", DEADLINE_MS, damageOf(to.store)), WRONG_PAGE);
  await transfer(from.store, to.store);
  t.equal(to.store.toleratedDamage, null);
  await (await to.store.openSnapshot()).close();
  t.strictSame(to.failures, []);
});

for (const [what, spoil] of [
  ["missing", (path: string) => rm(path)],
  ["foreign", async (path: string) => writeFile(path, await asFormat(path, 1))],
] as const)
  t.test(`the page checksums are ${what}: they are rebuilt, and this is logged`, async (t) => {
    const directory = await makeFiles(t);
    await spoil(join(directory, "app.db-sums"));
    const { store, lines, failures } = await openFiles(t, directory, { clock: eager });
    const pages = (await stat(join(directory, "app.db"))).size / 4096;
    await until("all pages have one", DEADLINE_MS, async () => {
      const sums = new PageSums(join(directory, "app.db-sums")).table.sums;
      return sums.length === pages && sums.every((sum) => sum !== 0) ? true : null;
    });
    await until("it is logged", DEADLINE_MS, oneOf(lines));
    t.match(lines, [
      new RegExp(
        `info .*app.db: the checksum file is ${what.replace("foreign", "incompatible")}, so .* being rebuilt`,
      ),
    ]);
    t.strictSame(failures, []);
    await store.close();
    await flipInRow(directory);
    const again = await openFiles(t, directory, { clock: eager });
    const found = await until("a flipped bit is found from then on", DEADLINE_MS, damageOf(again.store));
    t.match(found, WRONG_PAGE);
  });

t.test("if the page checksums are damaged, the replica counts as damaged", async (t) => {
  const directory = await makeFiles(t);
  await flipAt(join(directory, "app.db-sums"), 30);
  const { store } = await openFiles(t, directory, { clock: eager });
  t.match(await until("it is found", DEADLINE_MS, damageOf(store)), /the page checksums cannot be read/);
});

/** The file as another version might have written it. */
async function asFormat(path: string, format: number): Promise<Buffer> {
  const bytes = await readFile(path);
  bytes.writeUInt32LE(format, 8);
  bytes.writeUInt32LE(crc32(bytes.subarray(0, 12)), 12);
  return bytes;
}
