import { copyFile, cp, readdir, readFile, rm } from "node:fs/promises";
import { join } from "node:path";
import { t } from "tap";
import { ALL_KEYS, type KvMethod } from "../../../agent/core/store/data/kv.ts";
import {
  DELETE_RANGE_REQUEST,
  type KeyRange,
  LEASE_GRANT_REQUEST,
  PUT_REQUEST,
  RANGE_REQUEST,
  RANGE_RESPONSE,
} from "../../../agent/core/store/data/kv-messages.ts";
import type { StoreEntry } from "../../../agent/core/store/data/types.ts";
import { withUnjournaled } from "../../../agent/core/store/engine/sqlite-connection.ts";
import { loadSqliteWasm } from "../../../agent/core/store/engine/sqlite-wasm.ts";
import type { BackupPart } from "../../../agent/core/store/store.ts";
import { cleanUpLoad, prepareLoad, readParts } from "../../../agent/core/store/worker/prepare-load.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { transfer } from "../../harness/store/copy-snapshot.ts";
import { batchOf, commandEntry, StoreNode, sessionEntry, timeOf } from "../../harness/store/store-node.ts";
import { DEADLINE_MS } from "../../harness/until.ts";

const LONG_TIMEOUT = { timeoutMs: DEADLINE_MS } as const;
const DATABASE = { format: "database", leaveBytes: 0 } as const;
const STEP = 1_000_000_000;
const LEASE = 2n ** 62n + 1n;
const directory = t.testdir();

async function createNode(): Promise<StoreNode> {
  const node = await StoreNode.create();
  t.teardown(() => node.remove());
  return node;
}

const write = (node: StoreNode, method: KvMethod, request: Uint8Array) =>
  node.applyNext((index) => commandEntry(index, batchOf(index, [{ kind: "kv", method, request }])));
const put = (node: StoreNode, key: string, value: string, lease: bigint | number = 0) =>
  write(
    node,
    "put",
    PUT_REQUEST.encode({ key: Buffer.from(key, "latin1"), value: Buffer.from(value), lease }),
  );

/** Gives the node a table, a lease and a key that the backup does not have. */
async function stray(node: StoreNode): Promise<void> {
  await node.execute(["CREATE TABLE stray (a)"]);
  await write(node, "lease-grant", LEASE_GRANT_REQUEST.encode({ id: 7, ttl: 5 }));
  await put(node, "stray", "", 7);
}

async function contentOf(node: StoreNode) {
  const { response } = await node.store.readState(
    { kind: "kv-range", request: RANGE_REQUEST.encode(ALL_KEYS) },
    LONG_TIMEOUT,
  );
  const { leases } = await node.store.readState({ kind: "kv-leases", id: 0 }, LONG_TIMEOUT);
  const etcd = { keys: RANGE_RESPONSE.decode(response).kvs, leases: leases.map(({ id, ttl }) => [id, ttl]) };
  // The schema has page numbers, which may differ.
  const sql = Object.entries(await node.dump()).filter(([table]) => table !== "sqlite_schema");
  return { sql, etcd };
}

type Step = (index: number) => StoreEntry;

/** Opens a session on the node, and returns the entries that restore the backup in it. */
async function planRestore(
  node: StoreNode,
  only?: BackupPart,
  keptKeys: readonly KeyRange[] = [],
): Promise<readonly Step[]> {
  const path = join(directory, "sent");
  await copyFile(backup, path);
  await node.applyNext(sessionEntry);
  const id = node.store.applied.index;
  const steps: Step[] = [];
  const { parts } = await prepareLoad(path, systemClock, { leaveBytes: 0, only });
  for await (const chunks of readParts(path, parts)) {
    const session = { id, sequence: steps.length + 1 };
    steps.push((index) =>
      commandEntry(index, { kind: "load", timeMs: timeOf(index), session, keptKeys, ...chunks }),
    );
  }
  await cleanUpLoad(path);
  return steps;
}

function run({ store }: StoreNode, steps: readonly Step[]) {
  return store.apply(steps.map((step, nth) => step(store.applied.index + 1 + nth)));
}

const backup = join(directory, "backup");
const source = await createNode();
await source.execute(["CREATE TABLE sale (a)", "INSERT INTO sale VALUES (1)"]);
await write(source, "lease-grant", LEASE_GRANT_REQUEST.encode({ id: LEASE, ttl: 60 }));
await put(source, "secret", "revoked-password");
await put(source, "secret", "present-password");
await put(source, "\0\xff", "", LEASE);
await source.store.backUp(backup, DATABASE);
const saved = await contentOf(source);
const node = await createNode();

await t.test("a restore brings back keys and leases at a revision above both histories", async (t) => {
  t.notOk((await readFile(backup)).includes("revoked-password"), "the backup has no history");
  for (const revision of [4 + STEP, 5 + 2 * STEP]) {
    await stray(node);
    const steps = await planRestore(node);
    await run(node, steps);
    const leaseEndMs = timeOf(node.store.applied.index) + 60_000;
    t.match(await run(node, steps.slice(-1)), [[{ rowsAffected: 1 }, { rowsAffected: 2 }]], "sent twice");
    t.strictSame(await contentOf(node), saved);
    t.match(node.store.kv, { revision, compactedRevision: revision, leaseEndMs });
  }
});

await t.test("a part that is not restored stays as it is", async (t) => {
  for (const only of ["sql", "etcd"] as const) {
    await stray(node);
    const before = await contentOf(node);
    await run(node, await planRestore(node, only));
    t.strictSame(await contentOf(node), { ...before, [only]: saved[only] }, only);
  }
});

await t.test("kept keys stay as they are, whether they exist or not", async (t) => {
  await stray(node);
  for (const key of ["secret", "sale"]) await put(node, key, "newer");
  const range = (key: string, end: string) => ({ key: Buffer.from(key), rangeEnd: Buffer.from(end) });
  await run(node, await planRestore(node, "etcd", [range("secret", ""), range("st", "su")]));
  const valuesOf = async () => (await contentOf(node)).etcd.keys.map(({ value }) => `${Buffer.from(value)}`);
  t.strictSame(await valuesOf(), ["", "newer"], "a key goes with its lease");
  await write(node, "delete-range", DELETE_RANGE_REQUEST.encode(ALL_KEYS));
  await run(node, await planRestore(node, "etcd", [range("secret", "")]));
  t.strictSame(await valuesOf(), [""]);
});

await t.test("after a crash at any entry of a restore, either file may be ahead", async (t) => {
  await stray(node);
  const steps = await planRestore(node);
  const filesAt = (done: number): string => join(directory, `after-${done}`);
  const keep = (done: number) =>
    node.reopenAfter(() => cp(node.directory, filesAt(done), { recursive: true }));
  for (const [done, step] of steps.entries()) {
    await keep(done);
    await node.applyNext(step);
  }
  const { digest, kv } = node.store;
  for (const behind of ["app.db", "state.db"]) {
    for (const done of steps.keys()) {
      await node.reopenAfter(async () => {
        const namesIn = async (path: string) =>
          (await readdir(path)).filter((name) => name.startsWith(behind));
        for (const name of await namesIn(node.directory)) await rm(join(node.directory, name));
        for (const name of await namesIn(filesAt(done)))
          await copyFile(join(filesAt(done), name), join(node.directory, name));
      });
      await run(node, steps.slice(done));
      t.strictSame(
        [await contentOf(node), node.store.digest, node.store.kv.revision],
        [saved, digest, kv.revision],
        `${behind} had ${done} of ${steps.length} entries`,
      );
    }
  }
});

await t.test("a snapshot includes the chunks of a restore in progress", async (t) => {
  await stray(node);
  const steps = await planRestore(node);
  await run(node, steps.slice(0, -1));
  const late = await createNode();
  await transfer(node.store, late.store);
  await run(late, steps.slice(-1));
  t.strictSame(await contentOf(late), saved);
});

await t.test("a second load that starts meanwhile never leaves a partial restore", async (t) => {
  for (const only of ["etcd", "sql"] as const) {
    await stray(node);
    const before = await contentOf(node);
    const steps = await planRestore(node);
    const other = await planRestore(node, only);
    await run(node, [...steps.slice(0, -1), ...other.slice(0, 1), ...steps.slice(-1)]);
    t.strictSame(await contentOf(node), only === "etcd" ? before : saved);
  }
});

await t.test("prepareLoad() rejects a key space that was edited into an invalid state", async (t) => {
  const wasm = await loadSqliteWasm();
  const path = join(directory, "edited");
  for (const sql of [
    "DELETE FROM _trivet_etcd_leases",
    "DROP TABLE _trivet_etcd_keys",
    "UPDATE _trivet_etcd SET revision = 2",
    "UPDATE _trivet_etcd SET revision = 1 << 50",
  ]) {
    await copyFile(backup, path);
    withUnjournaled(wasm, path, (draft) => {
      draft.run("PRAGMA ignore_check_constraints = ON");
      draft.run(sql);
    });
    await t.rejects(prepareLoad(path, systemClock, { leaveBytes: 0 }), { code: "not-loadable" }, sql);
    await cleanUpLoad(path);
  }
});
