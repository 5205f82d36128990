import { setImmediate as turn } from "node:timers/promises";
import t, { type Test } from "tap";
import { WriteBatcher } from "../../../agent/core/datastore/client/write-batcher.ts";
import { BATCH_WEIGHT_MAX } from "../../../agent/core/replica/batch-weight.ts";
import { Deadline } from "../../../agent/core/replica/deadline.ts";
import type { Applied, Progress } from "../../../agent/core/replica/member/proposals.ts";
import { checkSubmission } from "../../../agent/core/replica/proposal.ts";
import { TrivetError } from "../../../agent/platform/trivet-error.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { scopeFor } from "../../harness/test-scope.ts";

/** Tests when batches are sent. The test plays the leader, and names each write by a letter. Capitals are a flow of their own. */

interface Sent {
  readonly names: string;
  readonly deadline: Deadline;
  readonly progress: Progress;
  /** Answers that the first `count` writes were applied. */
  readonly apply: (count?: number, refusals?: Applied["refusals"]) => void;
  readonly fail: (error: TrivetError) => void;
}

const BUSY = new TrivetError("store-busy", "Not applied.");

function setUp(t: Test, flowOf = (name: string): string => (/[A-Z]/.test(name) ? "range" : "")) {
  const clock = new ManualClock();
  const sent: Sent[] = [];
  const ends: Record<string, string> = {};
  const batcher = new WriteBatcher({
    scope: scopeFor(t, clock),
    clock,
    of: "kv",
    notStarted: () => BUSY,
    propose: ({ writes }, deadline, progress) =>
      new Promise((resolve, fail) => {
        const letters = writes.map((write) => (write.kind === "kv" ? (write.request[0] ?? 0) : 0));
        const apply: Sent["apply"] = (count = writes.length, refusals = undefined) => {
          const results = letters.slice(0, count).map((id) => [{ kind: "session", id }] as const);
          resolve({ position: { index: 1, term: 1 }, result: [{ kind: "batch", results }], refusals });
        };
        sent.push({ names: String.fromCharCode(...letters), deadline, progress, apply, fail });
      }),
  });
  const write = (names: string, timeoutMs = 10_000, bytes = 1): void => {
    for (const name of names)
      void batcher
        .write(
          {
            kind: "kv",
            method: "put",
            request: Buffer.alloc(bytes, name),
            scans: flowOf(name),
          },
          new Deadline(clock, timeoutMs),
        )
        .then(
          ([result]) => (result?.kind === "session" ? String.fromCharCode(result.id) : "?"),
          ({ code }: TrivetError) => code,
        )
        .then((end) => Object.assign(ends, { [name]: end }));
  };
  /** Lets `ms` pass, and returns the batches that were sent so far. */
  const after = async (ms: number): Promise<string> => {
    await turn();
    clock.advance(ms);
    await turn();
    return sent.map(({ names }) => names).join(" ");
  };
  return { clock, sent, ends, write, after };
}

t.test("a lone write never waits, and sets no timer", async (t) => {
  const { clock, sent, write, after } = setUp(t);
  for (const names of ["a", "a b", "a b c"]) {
    write(names.slice(-1));
    t.equal(await after(0), names);
    t.equal(clock.timers, 0);
    sent.at(-1)?.apply();
    await after(0);
  }
});

t.test("writes that wait for a batch share the next one, and each gets its own result", async (t) => {
  const { sent, ends, write, after } = setUp(t);
  write("a");
  await after(1);
  write("b");
  await after(1);
  write("c");
  t.equal(await after(1), "a");
  sent[0]?.apply();
  t.equal(await after(0), "a bc");
  sent[1]?.apply();
  await after(0);
  t.strictSame(ends, { a: "a", b: "b", c: "c" });
});

t.test("after a round with four writers, the next waits up to 2 ms for as many", async (t) => {
  const { sent, write, after } = setUp(t);
  write("abcd");
  await after(0);
  sent[0]?.apply();
  await after(0);
  write("efg");
  t.equal(await after(1), "abcd");
  write("h");
  t.equal(await after(0), "abcd efgh");
  sent[1]?.apply();
  await after(0);
  write("i");
  t.equal(await after(1.9), "abcd efgh");
  t.equal(await after(0.1), "abcd efgh i");
});

t.test("a batch is limited by its size, but a large write is sent alone", async (t) => {
  const { sent, write, after } = setUp(t);
  write("abc", 10_000, BATCH_WEIGHT_MAX / 2);
  write("d", 10_000, 2 * BATCH_WEIGHT_MAX);
  write("e".repeat(257));
  for (let round = 0; round < 5; round++) await after(2).then(() => sent[round]?.apply());
  t.equal(await after(2), `ab c d ${"e".repeat(256)} e`);
});

t.test("the leader takes no more of a forwarded batch than its sender should have sent", async (t) => {
  const writes = Array(10_000).fill({ kind: "sql", session: null, transaction: false, statements: [] });
  const taken = checkSubmission({ kind: "batch", session: null, of: "sql", writes }, undefined);
  t.equal(taken.kind === "batch" && taken.writes.length, 256);
});

t.test(
  "a slow batch is overtaken, up to a limit, and a write that cannot start fails at its deadline",
  async (t) => {
    const { ends, write, after } = setUp(t);
    write("a");
    await after(0);
    write("b");
    t.equal(await after(49), "a");
    t.equal(await after(1), "a b");
    for (const name of "12") await after(50).then(() => write(name));
    const full = await after(50);
    t.equal(full, "a b 1 2");
    write("c", 500);
    await after(499);
    t.strictSame(ends, {});
    t.equal(await after(1), full);
    t.strictSame(ends, { c: "store-busy" });
  },
);

t.test("the writes that the leader has neither applied nor refused are sent again", async (t) => {
  const { sent, ends, write, after } = setUp(t);
  write("abcd");
  await after(0);
  // After a lost response, the stored results can cover a write that the leader would now refuse.
  sent[0]?.apply(1, [BUSY, null, BUSY, null]);
  t.equal(await after(0), "abcd bd");
  t.strictSame(ends, { a: "a", c: "store-busy" });
});

t.test(
  "each write of a batch fails at its own deadline, and learns whether it may have been applied",
  async (t) => {
    const { sent, ends, write, after } = setUp(t);
    write("a", 100);
    write("b", 300);
    write("c", 200);
    await after(100);
    t.equal(sent[0]?.deadline.atMs, 300);
    t.strictSame(ends, { a: "store-busy" });
    Object.assign(sent[0]?.progress ?? {}, { mayBeApplied: true });
    await after(100);
    sent[0]?.apply();
    t.equal(await after(0), "abc");
    t.strictSame(ends, { a: "store-busy", b: "b", c: "timeout" });
  },
);

t.test("once a batch is cut short or slow, each flow has batches of its own", async (t) => {
  const { sent, write, after } = setUp(t);
  write("ABaC");
  t.equal(await after(0), "ABaC");
  sent[0]?.apply(1);
  t.equal(await after(0), "ABaC BC a");
  sent[2]?.apply();
  for (const name of "DEF") {
    write(name);
    await after(50);
  }
  write("Gb");
  t.equal(await after(50), "ABaC BC a D E F b", "a flow that has reached its limit holds up no other");
  sent[1]?.apply();
  t.match(await after(50), / b G$/);
});

t.test("many slow flows leave room for one that has been fast", async (t) => {
  const { sent, write, after } = setUp(t, (name) => name);
  write("S");
  await after(0);
  sent[0]?.apply();
  await after(0);
  write("abcdefghijklm");
  await after(0);
  sent[1]?.apply(1);
  t.match(await after(300), /m b c d e f g h i$/);
  write("S");
  t.match(await after(50), / i S$/);
  for (const nth of [2, 10]) sent[nth]?.apply();
  t.match(await after(50), / i S j$/);
});
