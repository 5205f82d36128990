import assert from "node:assert/strict";
import { t } from "tap";
import { READER_BYTES_MAX, STREAM_AGE_MS, STREAM_LIMITS } from "../../../agent/core/store/data/limits.ts";
import {
  type Account,
  HEAD_OFFICE,
  type NewMessage,
  type StreamLimits,
  type StreamStep,
} from "../../../agent/core/store/data/stream.ts";
import { fc } from "../../harness/fast-check.ts";
import { batchOf, commandEntry, type StoreNode, timeOf } from "../../harness/store/store-node.ts";
import { capturing, messagesOf, streamEntry } from "../../harness/store/stream-node.ts";
import { DEADLINE_MS } from "../../harness/until.ts";

const WEEK_MS = 7 * 24 * 3_600_000;
const READ = { timeoutMs: DEADLINE_MS };

/** Applies the steps `laterMs` after the usual time, and returns their outcomes, each with the limit that it has reached. */
async function step(node: StoreNode, laterMs: number, ...steps: readonly StreamStep[]): Promise<string> {
  const writes = steps.map((step) => ({ kind: "stream", request: { kind: "step", step } }) as const);
  const results = await node.applyNext((index) =>
    commandEntry(index, batchOf(index, writes, timeOf(index) + laterMs)),
  );
  return results
    .map((result) => {
      if (result.kind !== "step") return JSON.stringify(result);
      const { outcome, exceeded } = result;
      return exceeded ? `${outcome} ${exceeded.isShare ? "own" : "all"} ${exceeded.quota}` : outcome;
    })
    .join();
}

function configure(node: StoreNode, limits: Partial<StreamLimits>): Promise<unknown> {
  return node.applyNext(streamEntry({ kind: "configure", tables: null, ...STREAM_LIMITS, ...limits }));
}

const FRIDGE = { name: "fridge", share: 25 } as const;
const KITCHEN = { name: "kitchen", share: 25 } as const;
const ANYONE = { name: "", share: 100 } as const;
const as = (account: Account, step: StreamStep): StreamStep => ({ ...step, account }) as StreamStep;

function message(topic: string, bytes = 1, isRetained = false): NewMessage {
  return { topic, payload: Buffer.alloc(bytes, "x"), details: Buffer.alloc(0), isRetained };
}

const publish = (...messages: readonly NewMessage[]): StreamStep => ({
  kind: "commit",
  reader: null,
  messages,
});
const open = (name: string, lifeMs: number | null = null): StreamStep => ({
  kind: "open",
  name,
  isFresh: false,
  position: 0,
  lifeMs,
});
const openOffice = (...topics: readonly string[]) => ({ ...open(HEAD_OFFICE), topics }) as StreamStep;
const confirm = (
  name: string,
  owner: number,
  position: number,
  ...messages: readonly NewMessage[]
): StreamStep => ({
  kind: "commit",
  reader: { name, owner, position, lifeMs: null },
  messages,
});

/** Returns the ids of the site's own messages after the id `after`, and the newest such id that was deleted. */
async function ownAfter(node: StoreNode, after: number): Promise<{ ids: number[]; deleted: number }> {
  const { changes, last, deleted } = await node.store.readState({ kind: "own", after }, READ);
  const rest = last < node.store.stream.revision ? (await ownAfter(node, last)).ids : [];
  return { ids: [...changes.map(({ revision }) => revision), ...rest], deleted };
}

t.test("only the newest owner can write a reader, or publish for it", async (t) => {
  const node = await capturing(t, ["SELECT 1"]);
  t.equal(await step(node, 0, open("a"), open("a")), "done,resumed");
  t.equal(
    await step(node, 0, confirm("a", 1, 9, message("old")), confirm("a", 2, 1, message("new"))),
    "fenced,done",
  );
  await node.reopen();
  t.match(await messagesOf(node), [{ id: 1, topic: "new" }]);
  t.match(await node.store.readState({ kind: "reader", name: "a" }, READ), { reader: { position: 1 } });
  t.equal(
    await step(
      node,
      0,
      { kind: "open", name: "a", isFresh: true, position: 0, lifeMs: 0 },
      confirm("a", 2, 1),
    ),
    "done,fenced",
  );
  t.match(await node.store.readState({ kind: "reader", name: null }, READ), { reader: null });
});

t.test("old messages are kept for a reader until it confirms them or expires", async (t) => {
  const node = await capturing(t, ["SELECT 1"]);
  const first = () => node.store.stream.compactedRevision;
  await step(
    node,
    0,
    open("office"),
    open("session", 3 * STREAM_AGE_MS),
    publish(...Array.from({ length: 9 }, () => message("t"))),
  );
  await step(node, 2 * STREAM_AGE_MS, publish(message("t")));
  t.equal(first(), 1);
  await step(node, 2 * STREAM_AGE_MS, confirm("office", 1, 4));
  t.equal(first(), 1, "the session still needs them");
  t.match(await node.store.readState({ kind: "reader", name: null }, READ), { reader: { name: "session" } });
  await node.reopen();
  await step(node, 4 * STREAM_AGE_MS, publish(message("t")));
  t.equal(first(), 5, "the session has expired");
});

t.test("a week offline stays within the limit", async (t) => {
  const node = await capturing(t, ["SELECT 1"]);
  const limitBytes = 1024 * 1024;
  await configure(node, { limitBytes });
  await step(node, 0, open("office"));
  const sizes: number[] = [];
  for (let laterMs = 0; laterMs < WEEK_MS; laterMs += STREAM_AGE_MS) {
    await step(node, laterMs, publish(message("t", 10_000)));
    sizes.push(node.store.stream.bytes);
    if (sizes.length === 100)
      t.equal(node.store.stream.compactedRevision, 1, "nothing is deleted while there is space");
  }
  t.ok(Math.max(...sizes) <= limitBytes && Number(sizes.at(-1)) > 0.9 * limitBytes, `${sizes.at(-1)} bytes`);
  await configure(node, { limitBytes: limitBytes / 4 });
  for (let nth = 0; nth < 3; nth++) await step(node, WEEK_MS, { kind: "sweep", brokers: [], revoked: [] });
  t.ok(node.store.stream.bytes <= limitBytes / 4, "a lower limit is reached within a few commands");
});

t.test("no device's message pushes an unsent sale out of the stream", async (t) => {
  const limitBytes = 200_000;
  const action = fc.oneof(
    {
      weight: 6,
      arbitrary: fc.record({ account: fc.constantFrom(FRIDGE, KITCHEN, ANYONE), bytes: fc.nat(40_000) }),
    },
    { weight: 3, arbitrary: fc.record({ saleBytes: fc.nat(40_000) }) },
    { weight: 1, arbitrary: fc.record({ confirmed: fc.double({ min: 0, max: 1, noNaN: true }) }) },
    { weight: 1, arbitrary: fc.record({ restarts: fc.constant(true) }) },
  );
  const property = fc.property(fc.array(action, { minLength: 60, maxLength: 60 }), async (actions) => {
    const node = await capturing(t, ["SELECT 1"]);
    await configure(node, { limitBytes });
    await step(node, 0, openOffice("d"));
    /** The size of each message by id, or 0 for a device's message. */
    const sales: number[] = [];
    let position = 0;
    const sum = (sizes: readonly number[]): number => sizes.reduce((total, size) => total + size, 0);
    let deleted = 0;
    for (const each of actions) {
      if ("restarts" in each) await node.reopen();
      else if ("confirmed" in each) {
        position = Math.round(each.confirmed * sales.length);
        await step(node, 0, confirm(HEAD_OFFICE, 1, position));
      } else if ("saleBytes" in each) {
        sales.push(each.saleBytes + 21);
        await step(node, 0, publish(message("s", each.saleBytes)));
      } else {
        sales.push(0);
        assert.match(await step(node, 0, as(each.account, publish(message("d", each.bytes)))), /^done/);
      }
      const { unsentBytes, outboxBytes, bytes, compactedRevision, revision } = node.store.stream;
      const from = Math.max(position, deleted);
      const own = await ownAfter(node, position);
      if (own.deleted > from) assert.ok(sum(sales.slice(from)) > limitBytes, "a sale was displaced");
      deleted = own.deleted;
      const kept = sales.flatMap((size, nth) =>
        size > 0 && nth >= Math.max(position, deleted) ? nth + 1 : [],
      );
      assert.deepEqual(own.ids, kept);
      assert.equal(unsentBytes, sum(sales.slice(Math.max(position, deleted))));
      assert.ok(Math.max(bytes, unsentBytes, 2 * outboxBytes) <= limitBytes);
      const count = revision && revision - compactedRevision + 1;
      assert.equal((await messagesOf(node)).length, count, "the other readers see no gaps");
    }
  });
  await t.resolves(fc.assert(property, { numRuns: 3, endOnFailure: true }));
});

t.test(
  "the outbox takes only the topics that are sent, and drops a token's oldest when it is full",
  async (t) => {
    const node = await capturing(t, ["SELECT 1"]);
    const send = (account: Account, topic: string, bytes = 4_000) =>
      step(node, 0, as(account, publish(message(topic, bytes))));
    const forward = async (bytes: number) => {
      const { revision } = node.store.stream;
      await step(node, 0, { kind: "forward", bytes });
      return (await messagesOf(node, revision)).map(
        ({ topic, payload }) => topic + payload.replace(/^x+$/, ""),
      );
    };
    await configure(node, { limitBytes: 80_000 });
    await send(FRIDGE, "d/early");
    await step(node, 0, openOffice("d/#"));
    await send(KITCHEN, "order");
    t.equal(node.store.stream.outboxBytes, 0);
    t.strictSame(
      [
        await send(FRIDGE, "d/1"),
        await send(FRIDGE, "d/2"),
        await send(FRIDGE, "d/3"),
        await send(KITCHEN, "d/4", 1),
      ],
      ["done", "done", "done own outbox", "done"],
    );
    await node.reopen();
    t.strictSame(
      await forward(100),
      ['$outbox/$lost{"token":"fridge","count":1}', "$outbox/d/2", "$outbox/d/4"],
      "the token with the smaller backlog does not wait for the other",
    );
    t.equal(await send(ANYONE, "d/5", 30_000), "done");
    t.equal(await send(KITCHEN, "d/6", 9_000), "done all outbox");
    t.strictSame(await forward(20_000), [
      '$outbox/$lost{"token":"","count":1}',
      "$outbox/d/3",
      "$outbox/d/6",
    ]);
    await send(FRIDGE, "d/7");
    await step(node, 0, { kind: "open", name: HEAD_OFFICE, isFresh: true, position: 0, lifeMs: 0 });
    t.match(node.store.stream, { outboxBytes: 0, unsentBytes: 0 }, "a site that stops sending keeps nothing");
    t.strictSame(await forward(20_000), []);
  },
);

t.test("a will that cannot be retained is still published, and removes the old value", async (t) => {
  const node = await capturing(t, ["SELECT 1"]);
  const holder = { broker: "A", connection: 1 };
  const will = { ...holder, message: message("state", 2_000, true), graceMs: 0 };
  await configure(node, { retainedBytesMax: 4_000 });
  await step(
    node,
    0,
    { kind: "open", name: "screen", isFresh: true, position: 0, lifeMs: WEEK_MS, account: KITCHEN, will },
    as(KITCHEN, publish(message("state", 1, true))),
    { kind: "release", name: "screen", afterMs: 0, ...holder },
  );
  t.strictSame(
    (await messagesOf(node)).map(({ payload }) => payload.length),
    [1, 2_000],
  );
  const ranges = [{ from: "state", to: "state" }];
  t.strictSame((await node.store.readState({ kind: "retained", ranges }, READ)).changes, []);
});

t.test("retained messages have a limit, and can always be replaced or removed", async (t) => {
  const node = await capturing(t, ["SELECT 1"]);
  const retain = (account: Account, ...messages: readonly (readonly [topic: string, bytes: number])[]) =>
    step(node, 0, as(account, publish(...messages.map(([topic, bytes]) => message(topic, bytes, true)))));
  const topics = async () =>
    (await node.store.readState({ kind: "retained", ranges: [{ from: "", to: "z" }] }, READ)).changes
      .map(({ key }) => Buffer.from(key))
      .join("");
  await configure(node, { retainedBytesMax: 4_000 });
  t.equal(await retain(FRIDGE, ["a", 450], ["b", 450]), "done");
  t.equal(await retain(FRIDGE, ["c", 1], ["d", 450]), "refused own retained");
  t.equal(node.store.stream.revision, 2, "a step is refused as a whole");
  t.equal(await retain(ANYONE, ["e", 3_000]), "done");
  t.equal(await retain(KITCHEN, ["f", 100]), "refused all retained");
  await node.reopen();
  t.equal(await retain(FRIDGE, ["a", 450], ["b", 0], ["c", 450]), "done");
  t.equal(await topics(), "ace");

  await step(node, 0, { kind: "sweep", brokers: [], revoked: ["fridge"] });
  t.equal(await topics(), "e", "a revoked token's messages are deleted");
  await step(node, 0, as(KITCHEN, publish({ ...message("f", 900, true), lifeMs: 60_000 })));
  const { dueMs, accounts } = await node.store.readState({ kind: "agenda" }, READ);
  t.strictSame(accounts, ["", "kitchen"]);
  t.ok(Number(dueMs) >= timeOf(1) + 60_000 && Number(dueMs) < timeOf(100) + 70_000);
  await step(node, 0, { kind: "sweep", brokers: [], revoked: [] });
  t.equal(await topics(), "ef");
  await step(node, 100_000, { kind: "sweep", brokers: [], revoked: [] });
  t.equal(await topics(), "e", "so is an expired message");
  t.match(await node.store.readState({ kind: "agenda" }, READ), { dueMs: null });
  t.equal(await retain(KITCHEN, ["g", 900]), "done");
});

t.test("readers have limits, and reaching them locks nobody out", async (t) => {
  const node = await capturing(t, ["SELECT 1"]);
  const save = (account: Account, name: string, owner: number, bytes: number): StreamStep => ({
    kind: "commit",
    account,
    messages: [],
    reader: { name, owner, position: 0, lifeMs: WEEK_MS + owner, isAbsent: true, state: Buffer.alloc(bytes) },
  });
  const enter = (account: Account, ...names: readonly string[]) =>
    step(node, 0, ...names.map((name) => as(account, open(name, WEEK_MS))));
  const exists = async (name: string) =>
    (await node.store.readState({ kind: "reader", name }, READ)).reader !== null;
  await configure(node, { readersMax: 8 });
  await enter(KITCHEN, "kitchen");
  await enter(FRIDGE, "a", "b");
  const large = READER_BYTES_MAX / 4;
  t.equal(
    await step(
      node,
      0,
      save(FRIDGE, "a", 2, large),
      save(FRIDGE, "b", 3, 2_000),
      save(FRIDGE, "b", 3, 100),
      save(FRIDGE, "a", 2, large),
    ),
    "done,refused own states,done,done",
    "a state that is small, or does not grow, is always accepted",
  );
  t.equal(await enter(FRIDGE, "c"), "done own readers");
  t.strictSame([await exists("a"), await exists("b"), await exists("kitchen")], [false, true, true]);
  t.equal(
    await step(node, 0, save(FRIDGE, "b", 3, large)),
    "done",
    "the evicted session's state no longer counts",
  );
  await step(node, 0, as(FRIDGE, open("soon", 600_000)));
  t.equal(await enter(FRIDGE, "d"), "done own readers");
  t.ok(await exists("soon"), "the session that was seen last stays, although it expires first");
  await enter(ANYONE, "1", "2", "3", "4", "5");
  t.equal(await enter(KITCHEN, "screen"), "done all readers");
  t.strictSame(
    [await exists("1"), await exists("kitchen")],
    [false, true],
    "the account with most sessions loses one",
  );
});

t.test("a will is published once, unless its client comes back in time", async (t) => {
  const node = await capturing(t, ["SELECT 1"]);
  const connect = (
    name: string,
    broker: string,
    brokers: readonly string[],
    isFresh = false,
  ): StreamStep => ({
    kind: "open",
    name,
    isFresh,
    position: 0,
    lifeMs: WEEK_MS,
    account: FRIDGE,
    brokers,
    will: { broker, connection: 1, message: message(name), graceMs: 60_000 },
  });
  const release = (name: string, broker: string, afterMs: number | null): StreamStep => ({
    kind: "release",
    name,
    broker,
    connection: 1,
    afterMs,
  });
  const sweep = (laterMs: number, ...brokers: readonly string[]) =>
    step(node, laterMs, { kind: "sweep", brokers, revoked: [] });
  let seen = 0;
  const published = async (): Promise<string> => {
    const messages = await messagesOf(node, seen);
    seen += messages.length;
    return messages.map(({ topic }) => topic).join();
  };

  await step(node, 0, ...["dead", "back", "polite", "quick"].map((name) => connect(name, "A", ["A", "B"])));
  t.equal(await step(node, 0, connect("quick", "B", ["A", "B"])), "held");
  t.equal(await step(node, 0, release("quick", "A", 0), connect("quick", "B", ["A", "B"])), "done,resumed");
  await step(node, 0, release("quick", "A", 0), release("polite", "A", null));
  t.equal(await published(), "quick");

  await sweep(0, "B");
  await sweep(50_000, "A", "B");
  await sweep(100_000, "B");
  await node.reopen();
  await sweep(150_000, "B");
  t.equal(await published(), "", "the grace period starts again if the broker returns");
  t.equal(await step(node, 150_000, connect("back", "B", ["A", "B"], true)), "done");
  for (const laterMs of [170_000, 180_000]) await sweep(laterMs, "B");
  t.equal(await published(), "dead");
  t.equal(await step(node, 180_000, confirm("dead", 1, 0)), "fenced");

  await step(node, 180_000, release("quick", "B", 30_000), release("back", "B", 30_000));
  await step(node, 180_000, connect("quick", "B", ["B"]), connect("back", "B", ["B"], true));
  t.equal(await published(), "back", "a delayed will is published early only if its session ends");
  await step(node, 180_000, { kind: "sweep", brokers: [], revoked: ["fridge"] });
  t.match(await node.store.readState({ kind: "agenda" }, READ), { dueMs: null, brokers: { length: 0 } });
});
