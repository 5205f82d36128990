import { deepEqual, equal } from "node:assert/strict";
import { stat } from "node:fs/promises";
import { join } from "node:path";
import { t } from "tap";
import { checkKvRequest, type KvChange, KvError, type KvMethod } from "../../../agent/core/store/data/kv.ts";
import {
  COMPACTION_REQUEST,
  DELETE_RANGE_REQUEST,
  DELETE_RANGE_RESPONSE,
  type KeyValue,
  KV_EVENT,
  LEASE_GRANT_REQUEST,
  LEASE_GRANT_RESPONSE,
  LEASE_REQUEST,
  PUT_REQUEST,
  RANGE_REQUEST,
  RANGE_RESPONSE,
  type RangeRequest,
  type RequestOp,
  TXN_REQUEST,
  TXN_RESPONSE,
} from "../../../agent/core/store/data/kv-messages.ts";
import { QUERY_MEMORY_MAX } from "../../../agent/core/store/data/limits.ts";
import type { StateResponse } from "../../../agent/core/store/data/types.ts";
import { parameter } from "../../harness/parameter.ts";
import {
  bytesOf,
  describeEvents,
  EMPTY_KV,
  type KvInput,
  type KvOutput,
  modelEventOf,
  stepKv,
} from "../../harness/store/kv-model.ts";
import { askKv, kvViewOf } from "../../harness/store/kv-model-answers.ts";
import { drawKeyRange, KvRequests, NO_OPERATION } from "../../harness/store/kv-requests.ts";
import { batchOf, commandEntry, StoreNode, timeOf } from "../../harness/store/store-node.ts";
import { DEADLINE_MS } from "../../harness/until.ts";
import { describeOperation } from "../../linearizability/key-space.ts";
import { SimRandom } from "../../sim/model/sim-random.ts";
import { killWorker } from "./incidents.ts";

const LONG_TIMEOUT = { timeoutMs: DEADLINE_MS } as const;
const textOf = (found: Uint8Array): string => Buffer.from(found).toString("latin1");
const ALL = { key: bytesOf("\0"), rangeEnd: bytesOf("\0") };

async function write(node: StoreNode, method: KvMethod, request: Uint8Array, timeMs?: number) {
  const [result] = await node.applyNext((index) =>
    commandEntry(index, batchOf(index, [{ kind: "kv", method, request }], timeMs)),
  );
  return result;
}

const expire = (node: StoreNode, timeMs?: number) => write(node, "lease-expire", new Uint8Array(0), timeMs);
const grant = (node: StoreNode, id: number) =>
  write(node, "lease-grant", LEASE_GRANT_REQUEST.encode({ id, ttl: 1 }));
const put = (node: StoreNode, key: string, value: string, lease = 0) =>
  write(node, "put", PUT_REQUEST.encode({ key: bytesOf(key), value: bytesOf(value), lease }));
const remove = (node: StoreNode, key: string, rangeEnd = "") =>
  write(
    node,
    "delete-range",
    DELETE_RANGE_REQUEST.encode({ key: bytesOf(key), rangeEnd: bytesOf(rangeEnd) }),
  );

async function range(node: StoreNode, request: Partial<RangeRequest>) {
  const found = await node.store.readState(
    { kind: "kv-range", request: RANGE_REQUEST.encode(request) },
    LONG_TIMEOUT,
  );
  if (found.kind !== "kv-range") throw new Error("answered as asked");
  return { ...RANGE_RESPONSE.decode(found.response), revision: found.revision };
}

/** `key=value` with its revisions: `a=1 @3 from 2, version 2`. */
function inShort({ key, value, modRevision, createRevision, version }: KeyValue): string {
  return `${textOf(key)}=${textOf(value)} @${modRevision} from ${createRevision}, version ${version}`;
}

t.test("the store returns the same responses and changes as the model", async (t) => {
  const node = await StoreNode.create();
  t.teardown(() => node.remove());
  const random = new SimRandom(7);
  const requests = new KvRequests(random, 60);
  const reported: KvChange[] = [];
  node.store.onApplied((changes) => reported.push(...(changes?.kv ?? [])));
  const outcomes = new Set<string>();
  let model = EMPTY_KV;
  for (let step = 1; step <= parameter("STEPS", 2_000); step++) {
    const input: KvInput = random.isTrue(0.03)
      ? { method: "lease-expire", request: new Uint8Array(0) }
      : requests.draw();
    const { state, output, events } = stepKv(model, input, timeOf(node.store.applied.index + 1));
    equal(describeOperation(input, await send(node, input)), describeOperation(input, output));
    equal(describeChanges(reported.splice(0)), describeEvents(events));
    equal(node.store.kv.leaseEndMs, kvViewOf(state).leaseEndMs);
    model = state;
    requests.answered(input, output);
    outcomes.add(
      typeof output === "string" ? output : `${input.method}${events.length > 1 ? " of several keys" : ""}`,
    );
    if (step % 900 === 0) await killWorker(node);
    if (step % 10 !== 0) continue;
    const revision = model.compactedRevision + random.below(model.revision + 2 - model.compactedRevision);
    for (const request of [
      {
        kind: "history",
        space: "kv",
        range: drawKeyRange(random),
        revision,
        limits: { limit: 4, bytesMax: 1e6 },
      },
      { kind: "kv-leases", id: random.pick([0, ...model.leases.map(({ id }) => id)]) },
    ] as const)
      deepEqual(
        comparable(await node.store.readState(request, LONG_TIMEOUT)),
        comparable(askKv(model, request)),
      );
  }
  for (const method of ["txn", "delete-range", "lease-revoke", "lease-expire"])
    t.ok(outcomes.has(`${method} of several keys`), method);
  for (const code of ["kv-compacted", "kv-future-revision", "kv-key-not-found", "kv-lease-not-found"])
    t.ok(outcomes.has(code), code);
});

async function send(node: StoreNode, { method, request }: KvInput): Promise<KvOutput> {
  if (method === "range")
    return node.store
      .readState({ kind: "kv-range", request }, LONG_TIMEOUT)
      .catch((error: KvError) => error.code);
  checkKvRequest(method, request);
  const result = await write(node, method, request);
  if (result?.kind === "kv") return result;
  if (result?.kind === "error") return result.code as KvError["code"];
  throw new Error(`${method} was answered with ${result?.kind}`);
}

function describeChanges(changes: readonly KvChange[]): string {
  return describeEvents(changes.map(({ event }) => modelEventOf(KV_EVENT.decode(event))));
}

function comparable(answer: StateResponse): object {
  if (answer.kind === "history") return { ...answer, changes: describeChanges(answer.changes) };
  if (answer.kind !== "kv-leases") return answer;
  return { ...answer, leases: answer.leases.map((lease) => ({ ...lease, keys: lease.keys.map(textOf) })) };
}

t.test("a transaction does all of one branch, or nothing", async (t) => {
  const node = await StoreNode.create();
  t.teardown(() => node.remove());
  const putOf = (key: string, value: string, lease = 0): RequestOp => ({
    ...NO_OPERATION,
    put: { ...PUT_REQUEST.decode(new Uint8Array(0)), key: bytesOf(key), value: bytesOf(value), lease },
  });
  const compare = {
    ...TXN_REQUEST.decode(Buffer.from("0a00", "hex")).compare[0],
    key: bytesOf("a"),
    target: 1,
    result: 0,
  };
  const txn = (success: readonly RequestOp[], failure: readonly RequestOp[] = []): Uint8Array =>
    TXN_REQUEST.encode({ compare: [compare as never], success, failure });
  const read = { ...NO_OPERATION, range: { ...RANGE_REQUEST.decode(new Uint8Array(0)), ...ALL } };

  const created = await write(node, "txn", txn([putOf("a", "1"), putOf("b", "1")]));
  t.match(created, { kind: "kv", revision: 2 });
  const lost = await write(node, "txn", txn([putOf("a", "2")], [read]));
  if (lost?.kind !== "kv") throw new Error("carried out");
  const { succeeded, responses } = TXN_RESPONSE.decode(lost.response);
  t.strictSame([succeeded, lost.revision, responses[0]?.range?.kvs.length], [false, 2, 2]);
  const endless = { ...NO_OPERATION, range: { ...read.range, limit: 2n ** 63n - 1n } };
  t.match(await write(node, "txn", txn([], [endless])), { kind: "kv", revision: 2 }, "any limit will do");
  // The second write fails after the first has been applied.
  const failed = await write(node, "txn", txn([], [putOf("a", "3"), putOf("c", "1", 99)]));
  t.match(failed, { kind: "error", code: "kv-lease-not-found" });
  t.strictSame((await range(node, ALL)).kvs.map(inShort), [
    "a=1 @2 from 2, version 1",
    "b=1 @2 from 2, version 1",
  ]);
  t.match(await put(node, "d", "1"), { revision: 3 }, "no revision is skipped");
});

t.test("no number in a request can crash a node", async (t) => {
  const node = await StoreNode.create();
  t.teardown(() => node.remove());
  const random = new SimRandom(11);
  const any = () => random.pick([0, 1, 2, 3, 5, -1, 2 ** 31, 2n ** 53n, 2n ** 63n - 1n, -(2n ** 63n)]);
  const rare = () => random.pick([0, 0, 0, any()]);
  const key = (): Uint8Array => bytesOf(random.pick(["a", "b", "c"]));
  const rangeEnd = (): Uint8Array => bytesOf(random.pick(["", "\0", "c"]));
  const answers = new Set<string>();
  for (let step = 0; step < 600; step++) {
    const range = {
      ...RANGE_REQUEST.decode(new Uint8Array(0)),
      key: key(),
      rangeEnd: rangeEnd(),
      limit: any(),
      revision: rare(),
      sortOrder: rare(),
      sortTarget: rare(),
      minModRevision: rare(),
      maxCreateRevision: rare(),
    };
    const put = { ...PUT_REQUEST.decode(new Uint8Array(0)), key: key(), lease: rare() };
    const compare = {
      key: key(),
      rangeEnd: rangeEnd(),
      result: any(),
      target: any(),
      value: key(),
      version: any(),
      createRevision: any(),
      modRevision: any(),
      lease: any(),
    };
    const both = [
      { ...NO_OPERATION, range },
      { ...NO_OPERATION, put },
    ];
    const [method, request] = random.pick<readonly [KvMethod, Uint8Array]>([
      ["txn", TXN_REQUEST.encode({ compare: [compare], success: both, failure: both })],
      ["lease-grant", LEASE_GRANT_REQUEST.encode({ id: any(), ttl: any() })],
      ["lease-revoke", LEASE_GRANT_REQUEST.encode({ id: any() })],
      ["compact", COMPACTION_REQUEST.encode({ revision: any() })],
    ]);
    try {
      checkKvRequest(method, request);
    } catch (error) {
      answers.add(error instanceof KvError ? error.code : String(error));
      continue;
    }
    const result = await write(node, method, request);
    answers.add(result?.kind === "error" ? result.code : "done");
  }
  t.ok(answers.has("done"));
  t.strictSame(
    [...answers].filter((answer) => !/^(done|kv-)/.test(answer)),
    [],
  );
});

t.test("an invalid request is rejected before it enters the log", async (t) => {
  const codeOf = (method: KvMethod, request: Uint8Array): string | null => {
    try {
      checkKvRequest(method, request);
      return null;
    } catch (error) {
      return error instanceof KvError ? error.code : String(error);
    }
  };
  const operation = (key: string): RequestOp => ({
    ...NO_OPERATION,
    put: { ...PUT_REQUEST.decode(new Uint8Array(0)), key: bytesOf(key) },
  });
  const deletion: RequestOp = {
    ...NO_OPERATION,
    deleteRange: { key: bytesOf("a"), rangeEnd: bytesOf("z"), prevKv: false },
  };
  const txn = (...success: readonly RequestOp[]): Uint8Array => TXN_REQUEST.encode({ success });
  const inner = {
    ...NO_OPERATION,
    txn: { compare: [], success: [operation("a")], failure: [operation("b")] },
  };
  t.equal(codeOf("put", new Uint8Array(0)), "kv-no-key");
  t.equal(
    codeOf("put", PUT_REQUEST.encode({ key: bytesOf("a"), value: new Uint8Array(2_000_000) })),
    "kv-too-large",
  );
  t.equal(codeOf("txn", txn(operation("a"), operation("b"))), null);
  t.equal(codeOf("txn", txn(operation("a"), operation("a"))), "kv-duplicate-key");
  t.equal(codeOf("txn", txn(operation("c"), deletion)), "kv-duplicate-key");
  t.equal(codeOf("txn", txn(operation("b"), inner)), "kv-duplicate-key");
  t.equal(codeOf("txn", txn(operation("c"), inner)), null);
  const many = Array.from({ length: 129 }, (_, nth) => operation(`k${nth}`));
  t.equal(codeOf("txn", txn(...many)), "kv-too-many-operations");
  t.equal(
    codeOf("lease-grant", LEASE_GRANT_REQUEST.encode({ ttl: 10_000_000_000 })),
    "kv-lease-ttl-too-large",
  );
});

t.test(
  "an ended lease deletes its keys in batches, and the revision survives when all are gone",
  async (t) => {
    const node = await StoreNode.create();
    t.teardown(() => node.remove());
    await grant(node, 7);
    t.match(await grant(node, 7), {
      code: "kv-lease-exists",
    });
    for (let nth = 0; nth < 600; nth++) await put(node, `k${nth}`, "x", 7);
    const left = async (): Promise<unknown> => (await range(node, { ...ALL, countOnly: true })).count;
    t.ok(node.store.kv.leaseEndMs !== null);
    await expire(node);
    t.equal(await left(), 100);
    await expire(node);
    t.strictSame([await left(), node.store.kv.leaseEndMs], [0, null]);
    const { revision } = node.store.kv;
    // After this, no row in the tables carries the revision.
    await write(node, "compact", COMPACTION_REQUEST.encode({ revision }));
    for (let nth = 0; nth < 3; nth++) await expire(node);
    await node.reopen();
    t.equal(node.store.kv.revision, revision);
    t.match(await put(node, "a", "1"), { revision: revision + 1 });
  },
);

t.test(
  "more than 64 MiB: old pages are read, a transaction cannot read it all, and its lease ends",
  async (t) => {
    const node = await StoreNode.create();
    t.teardown(() => node.remove());
    await grant(node, 7);
    const large = "x".repeat(1_400_000);
    for (let nth = 0; nth < 50; nth++) await put(node, `k${nth}`, large, 7);
    const page = await range(node, { ...ALL, revision: 50, limit: 1 });
    t.strictSame([page.kvs.length, page.count, page.more], [1, 49, true]);
    const read = {
      ...NO_OPERATION,
      range: { ...RANGE_REQUEST.decode(new Uint8Array(0)), key: bytesOf("k0") },
    };
    const outcomeOf = async (txn: Parameters<typeof TXN_REQUEST.encode>[0]) => {
      const result = await write(node, "txn", TXN_REQUEST.encode(txn));
      return result?.kind === "error" ? result.code : "done";
    };
    const outcomes = async () => [
      await outcomeOf({ compare: Array(50).fill({ key: bytesOf("k0"), target: 3, result: 3 }) }),
      await outcomeOf({ success: Array(3).fill(read) }),
      await outcomeOf({ success: [{ ...read, range: { ...read.range, ...ALL, keysOnly: true } }] }),
    ];
    t.strictSame(await outcomes(), ["kv-write-too-large", "kv-write-too-large", "done"]);
    const revoked = await write(node, "lease-revoke", LEASE_REQUEST.encode({ id: 7 }));
    t.match([revoked, await remove(node, "k1", "k3")], Array(2).fill({ code: "kv-write-too-large" }));
    for (let nth = 0; nth < 5; nth++) await expire(node);
    t.equal((await range(node, { ...ALL, countOnly: true })).count, 0);
  },
);

t.test("no request makes SQLite sort more values than a query has memory for", async (t) => {
  const node = await StoreNode.create();
  t.teardown(() => node.remove());
  await grant(node, 7);
  const value = "x".repeat(1_400_000);
  const count = Math.ceil(QUERY_MEMORY_MAX / value.length);
  for (let nth = 0; nth < count; nth++) await put(node, `k${nth}`, value, 7);
  const first = { ...RANGE_REQUEST.decode(new Uint8Array(0)), ...ALL, revision: count + 1, limit: 1 };
  const rssBefore = process.memoryUsage.rss();
  await expire(node);
  const grown = process.memoryUsage.rss() - rssBefore;
  t.ok(grown < QUERY_MEMORY_MAX * 0.75, `the end of a lease takes ${grown >> 20} MiB`);
  while (node.store.kv.leaseEndMs !== null) await expire(node);
  const page = await range(node, first);
  t.strictSame([page.count, page.kvs[0]?.value.length], [count, value.length]);
  const txn = TXN_REQUEST.encode({ success: [{ ...NO_OPERATION, range: { ...first, revision: 2 } }] });
  t.match(await write(node, "txn", txn), { code: "kv-write-too-large" }, "it would undo all those puts");
});

t.test("the keys that a transaction counts or undoes are limited, like those that it reads", async (t) => {
  const node = await StoreNode.create();
  t.teardown(() => node.remove());
  const txnOf = (success: readonly RequestOp[]) => ({ compare: [], success, failure: [] });
  const some = <T>(length: number, make: (nth: number) => T) => Array.from({ length }, (_, nth) => make(nth));
  const putOf = (key: string) => ({ ...PUT_REQUEST.decode(new Uint8Array(0)), key: bytesOf(key) });
  for (let batch = 0; batch < 24; batch++) {
    const puts = some(128, (nth) => ({ ...NO_OPERATION, put: putOf(`${batch}/${nth}`) }));
    await write(node, "txn", TXN_REQUEST.encode(txnOf(puts)));
  }
  for (const revision of [0, 2]) {
    const range = { ...RANGE_REQUEST.decode(new Uint8Array(0)), ...ALL, countOnly: true, revision };
    const counts = (length: number) => txnOf(some(length, () => ({ ...NO_OPERATION, range })));
    t.match(await write(node, "txn", TXN_REQUEST.encode(counts(2))), { kind: "kv" });
    const nested = txnOf(some(4, () => ({ ...NO_OPERATION, txn: counts(128) })));
    t.match(await write(node, "txn", TXN_REQUEST.encode(nested)), { code: "kv-write-too-large" });
  }
});

t.test("the largest deletion that is allowed is no more work than writing its keys was", async (t) => {
  const node = await StoreNode.create();
  t.teardown(() => node.remove());
  const count = 65_536;
  const value = new Uint8Array(240);
  const atStart = process.cpuUsage();
  for (let first = 0; first < count; first += 128) {
    // Write the keys out of order, so that each deletion changes a different page.
    const success = Array.from({ length: 128 }, (_, nth) => ({
      put: { key: bytesOf(`k${((first + nth) * 7_919) % count}`), value },
    }));
    await write(node, "txn", TXN_REQUEST.encode({ success } as never));
  }
  const writing = process.cpuUsage(atStart).user;
  await put(node, "l", "");
  t.match(await remove(node, "k", "m"), { code: "kv-write-too-large" });
  const before = process.cpuUsage();
  const deleted = await remove(node, "k", "l");
  // Measure CPU time, so that a busy machine does not matter. With a journal per statement the work was quadratic, and stalled all
  // nodes.
  const ratio = process.cpuUsage(before).user / writing;
  t.ok(ratio < 2, `${ratio.toFixed(1)} times the CPU`);
  t.equal(deleted?.kind === "kv" && DELETE_RANGE_RESPONSE.decode(deleted.response).deleted, count);
});

t.test("a lease keeps its remaining time when the leader's clock jumps", async (t) => {
  const node = await StoreNode.create();
  t.teardown(() => node.remove());
  const keysAt = async (timeMs: number) => {
    await expire(node, timeMs);
    return (await range(node, ALL)).kvs.map(({ key }) => textOf(key));
  };
  for (const [key, leapMs] of Object.entries({ forward: 7_200_000, backward: -7_200_000 })) {
    await write(node, "lease-grant", LEASE_GRANT_REQUEST.encode({ id: 7, ttl: 60 }));
    const endMs = timeOf(node.store.applied.index) + 60_000 + leapMs;
    await put(node, key, "1", 7);
    await node.applyNext((index) =>
      commandEntry(index, { kind: "clock-leap", timeMs: timeOf(index) + leapMs, leapMs }),
    );
    t.equal(node.store.kv.leaseEndMs, endMs, `${key}: the leader knows when to expire it`);
    t.strictSame(await keysAt(endMs - 1), [key], `${key}: its key does not vanish early`);
    t.strictSame(await keysAt(endMs), [], `${key}: its key does not linger`);
  }
});

t.test("a lease that has lost some of its keys cannot be revived", async (t) => {
  const node = await StoreNode.create();
  t.teardown(() => node.remove());
  await grant(node, 7);
  for (let nth = 0; nth < 600; nth++) await put(node, `k${nth}`, "x", 7);
  await expire(node);
  await node.reopen();
  const kept = await write(node, "lease-keep-alive", LEASE_REQUEST.encode({ id: 7 }));
  t.equal(kept?.kind === "kv" && LEASE_GRANT_RESPONSE.decode(kept.response).ttl, 0);
  t.match(await put(node, "lock", "x", 7), { code: "kv-lease-not-found" });
  t.match(await grant(node, 7), { code: "kv-lease-exists" }, "a new lease would inherit the keys");
  const options = { format: "database", leaveBytes: 0 } as const;
  await t.resolves(node.store.backUp(join(node.directory, "backup.db"), options));
  await expire(node);
  t.strictSame([(await range(node, ALL)).count, node.store.kv.leaseEndMs], [0, null]);
});

t.test(
  "a day of renewals leaves small files, and the revision continues after a full compaction and restart",
  async (t) => {
    const node = await StoreNode.create();
    t.teardown(() => node.remove());
    const mibOf = async (name: string): Promise<number> =>
      (await stat(join(node.directory, name))).size / 2 ** 20;
    const compact = () =>
      write(node, "compact", COMPACTION_REQUEST.encode({ revision: node.store.kv.revision }));
    // A kubelet renews its lease every 10 s.
    const request = PUT_REQUEST.encode({ key: bytesOf("/leases/node"), value: new Uint8Array(1_500) });
    let most = 0;
    for (let hour = 0; hour < 24; hour++) {
      const first = node.store.applied.index + 1;
      const command = batchOf(first, [{ kind: "kv", method: "put", request }]);
      await node.store.apply(Array.from({ length: 360 }, (_, nth) => commandEntry(first + nth, command)));
      await compact();
      most = Math.max(most, (await mibOf("state.db")) + (await mibOf("state.db-wal")));
    }
    t.ok(most < 8, `${most.toFixed(1)} MiB for 25 MiB of history`);
    await remove(node, "/leases/node");
    await compact();
    await node.reopen();
    t.match(await put(node, "a", "1"), { revision: 24 * 360 + 3 });
  },
);
