import { t } from "tap";
import {
  READER_BYTES_MAX,
  READERS_MAX,
  RETAINED_BYTES_MAX,
  STREAM_AGE_MS,
} from "../../../agent/core/store/data/limits.ts";
import { type NewMessage, STEP_OUTCOMES, type StreamStep } from "../../../agent/core/store/data/stream.ts";
import { DEADLINE_MS } from "../../harness/until.ts";
import { commandEntry, type StoreNode, timeOf } from "./store-node.ts";
import { capturing, messagesOf, streamEntry } from "./stream-node.ts";

const WEEK_MS = 7 * 24 * 3_600_000;
const READ = { timeoutMs: DEADLINE_MS };

/** Applies the steps `laterMs` after the usual time, and returns their outcomes. */
async function step(node: StoreNode, laterMs: number, ...steps: readonly StreamStep[]): Promise<string> {
  const request = { kind: "steps", steps } as const;
  const [result] = await node.applyNext((index) =>
    commandEntry(index, { kind: "stream", timeMs: timeOf(index) + laterMs, session: null, request }),
  );
  return result?.kind === "rows"
    ? result.values.map(([nth]) => STEP_OUTCOMES[Number(nth)]).join()
    : JSON.stringify(result);
}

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
  await node.applyNext(streamEntry({ kind: "configure", tables: null, limitBytes }));
  await step(node, 0, open("office"));
  const sizes: number[] = [];
  for (let laterMs = 0; laterMs < WEEK_MS; laterMs += STREAM_AGE_MS) {
    await step(node, laterMs, publish(message("t", 10_000)));
    sizes.push(node.store.stream.bytes);
    if (sizes.length === 100)
      t.equal(node.store.stream.compactedRevision, 1, "nothing is deleted while there is space");
  }
  t.ok(Math.max(...sizes) <= limitBytes && Number(sizes.at(-1)) > 0.9 * limitBytes, `${sizes.at(-1)} bytes`);
  await node.applyNext(streamEntry({ kind: "configure", tables: null, limitBytes: limitBytes / 4 }));
  for (let nth = 0; nth < 3; nth++) await step(node, WEEK_MS);
  t.ok(node.store.stream.bytes <= limitBytes / 4, "a lower limit is reached within a few commands");
});

t.test("retained messages have a limit, and can always be replaced or removed", async (t) => {
  const node = await capturing(t, ["SELECT 1"]);
  const bytes = RETAINED_BYTES_MAX / 4 - 100;
  for (const topic of "abcd") t.equal(await step(node, 0, publish(message(topic, bytes, true))), "done");
  t.equal(await step(node, 0, publish(message("plain"), message("e", 1_000, true))), "full");
  t.equal(node.store.stream.revision, 4, "a step is refused as a whole");
  t.equal(
    await step(
      node,
      0,
      publish(message("a", bytes, true)),
      publish(message("b", 0, true), message("e", 1_000, true)),
    ),
    "done,done",
  );
  const { changes } = await node.store.readState({ kind: "retained", from: "a\u0001", to: "c" }, READ);
  t.strictSame(
    changes.map(({ key }) => Buffer.from(key).toString()),
    ["c"],
  );
});

t.test("readers have limits, and reaching them locks nobody out", async (t) => {
  const node = await capturing(t, ["SELECT 1"]);
  const state = Buffer.alloc(READER_BYTES_MAX / 2);
  const grow = (name: string, owner: number): StreamStep => ({
    kind: "commit",
    reader: { name, owner, position: 0, lifeMs: WEEK_MS + owner, state },
    messages: [],
  });
  t.equal(await step(node, 0, open("office"), open("a"), open("b"), open("c")), "done,done,done,done");
  for (const [nth, outcome] of ["done", "done", "full"].entries())
    t.equal(await step(node, 0, grow("abc"[nth] ?? "", nth + 2)), outcome);
  const small = { name: "c", owner: 4, position: 0, lifeMs: WEEK_MS + 4, state: Buffer.alloc(100) };
  t.equal(
    await step(node, 0, { kind: "commit", reader: small, messages: [] }, grow("b", 3)),
    "done,done",
    "a state that does not grow is accepted above the limit",
  );
  for (let count = 4; count < READERS_MAX; count += 2_499)
    await step(node, 0, ...Array.from({ length: 2_499 }, (_, nth) => open(`${count + nth}`, WEEK_MS)));
  t.equal(
    await step(node, 0, open("new"), confirm("a", 2, 0), confirm("office", 1, 0)),
    "done,fenced,done",
    "the absent session that expires first is evicted",
  );
});
