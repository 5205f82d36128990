import { randomBytes } from "node:crypto";
import { t } from "tap";
import {
  ReliableStream,
  SEGMENT_BYTES_MAX,
  type Segment,
  SILENCE_MS,
  WINDOW,
} from "../../../agent/protocol/tunnel/reliable-stream.ts";
import { fc } from "../../harness/fast-check.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { testScope } from "../../harness/test-scope.ts";
import { lossyLink, runUntil } from "./lossy-link.ts";

type Fates = readonly (readonly number[])[];

function connect(there: Fates = [], back: Fates = []) {
  const clock = new ManualClock();
  const scopes = [testScope(clock), testScope(clock)] as const;
  const one: ReliableStream = new ReliableStream({
    scope: scopes[0],
    send: lossyLink(clock, there, (segment: Segment) => other.receive(segment)),
  });
  const other: ReliableStream = new ReliableStream({
    scope: scopes[1],
    send: lossyLink(clock, back, (segment: Segment) => one.receive(segment)),
  });
  return { clock, one, other, scopes };
}

function collect(stream: ReliableStream): () => Buffer {
  const chunks: Buffer[] = [];
  stream.on("data", (chunk) => chunks.push(chunk));
  return () => Buffer.concat(chunks);
}

t.test("both directions arrive intact when messages are lost, repeated and reordered", async () => {
  const fates = fc.array(fc.array(fc.nat(3_000), { maxLength: 3 }), { maxLength: 60, size: "max" });
  const sizes = fc.array(fc.integer({ min: 1, max: 5 * SEGMENT_BYTES_MAX }), { minLength: 1, maxLength: 6 });
  const property = fc.property(fates, fates, sizes, async (there, back, sizes) => {
    const { clock, one, other, scopes } = connect(there, back);
    const pieces = sizes.map((size) => randomBytes(size));
    const all = Buffer.concat(pieces);
    const echoed = collect(one);
    other.pipe(other);
    for (const piece of pieces) one.write(piece);
    await runUntil(clock, () => echoed().length >= all.length);
    await Promise.all(scopes.map((scope) => scope.close()));
    return echoed().equals(all);
  });
  await fc.assert(property, { numRuns: 60 });
});

t.test("a reader that pauses stops the writer, for longer than the timeout, and loses nothing", async (t) => {
  const { clock, one, other, scopes } = connect();
  const all = randomBytes(100 * SEGMENT_BYTES_MAX);
  other.read(0);
  one.write(all, () => one.destroy());
  await runUntil(clock, () => clock.nowMs() > 3 * SILENCE_MS);
  t.ok(other.readableLength <= other.readableHighWaterMark + SEGMENT_BYTES_MAX);
  t.equal(one.writableLength, all.length);
  const read = collect(other);
  await runUntil(clock, () => other.readableEnded);
  t.ok(read().equals(all), "destroy() has delivered the last segments");
  t.strictSame([scopes[0].isClosed, scopes[1].isClosed, clock.timers], [true, true, 0]);
});

t.test("a stream whose peer is silent sends one window, and then fails", async (t) => {
  const clock = new ManualClock();
  const sent = new Set<number>();
  const stream = new ReliableStream({ scope: testScope(clock), send: ({ number }) => sent.add(number) });
  stream.on("error", () => undefined).write(randomBytes(100 * SEGMENT_BYTES_MAX));
  await runUntil(clock, () => stream.destroyed);
  t.match(stream.errored, { code: "tunnel-failed" });
  t.strictSame([sent.size, clock.nowMs(), clock.timers], [WINDOW, SILENCE_MS, 0]);
});

t.test("forged segments cannot make a stream throw, or hold more than a window", async () => {
  const count = fc.oneof(fc.nat(2 * WINDOW), fc.maxSafeNat());
  const data = fc
    .constantFrom(0, 1, SEGMENT_BYTES_MAX, SEGMENT_BYTES_MAX + 1)
    .map((size) => Buffer.alloc(size));
  const segment = fc.record({ ack: count, number: count, data, isClosed: fc.nat(50).map((n) => n === 0) });
  const property = fc.property(fc.array(segment, { maxLength: 100, size: "max" }), async (segments) => {
    const clock = new ManualClock();
    const scope = testScope(clock);
    const stream = new ReliableStream({ scope, send: () => undefined }).on("error", () => undefined);
    stream.write(Buffer.alloc(20 * SEGMENT_BYTES_MAX));
    for (const each of segments) {
      stream.receive(each);
      await null;
    }
    const read = collect(stream);
    await runUntil(clock, () => scope.isClosed);
    return read().length <= WINDOW * SEGMENT_BYTES_MAX;
  });
  await fc.assert(property, { numRuns: 100 });
});
