import { isDeepStrictEqual } from "node:util";
import { generate } from "mqtt-packet";
import t from "tap";
import { ReplayGuard, ReplayWindow } from "../../../agent/core/bus/datagrams/replay-window.ts";
import { ENVELOPE, type Envelope } from "../../../agent/core/bus/envelope.ts";
import {
  decodePublish,
  encodePublish,
  FrameGuard,
  PacketReader,
} from "../../../agent/core/bus/mqtt-frames.ts";
import { parseBrokerUrl } from "../../../agent/core/bus/open-broker-client.ts";
import { EPOCHS, PRESENCE, withSeenAddress } from "../../../agent/core/bus/presence.ts";
import { REPLY, REQUEST } from "../../../agent/core/bus/requests/messages.ts";
import { parseNodeTopic } from "../../../agent/core/bus/topics.ts";
import { nodeIdOf, presenceOf } from "../../harness/bus/bus-fixture.ts";
import { fc } from "../../harness/fast-check.ts";

const count = fc.maxSafeNat();
const bytes = fc.uint8Array({ maxLength: 300 }).map((value) => Buffer.from(value));
const fragment = fc.record({ messageId: count, index: count, count, totalBytes: count });

t.test("ENVELOPE", async (t) => {
  const envelope: fc.Arbitrary<Envelope> = fc.record({
    epoch: fc.nat({ max: EPOCHS - 1 }),
    seq: count,
    path: fc.option(count),
    heard: fc.array(count, { maxLength: 64 }),
    kind: fc.string({ maxLength: 8 }),
    body: bytes,
    fragment: fc.option(fragment),
  });
  const { encode, tryDecode } = ENVELOPE;

  await t.test("tryDecode() returns what encode() was given", async () => {
    await fc.assert(
      fc.property(envelope, (original) => {
        const decoded = tryDecode(encode(original));
        return decoded !== null && JSON.stringify(decoded) === JSON.stringify(original);
      }),
    );
  });

  await t.test("tryDecode() refuses every truncation, and anything appended", async () => {
    await fc.assert(
      fc.property(envelope, fc.nat(), (original, cut) => {
        const whole = encode(original);
        const longer = Buffer.concat([whole, Buffer.from([0])]);
        return tryDecode(whole.subarray(0, cut % whole.length)) === null && tryDecode(longer) === null;
      }),
    );
  });

  await t.test("tryDecode() never throws, whatever the bytes", async () => {
    await fc.assert(
      fc.property(fc.uint8Array({ maxLength: 200 }), (garbage) => tryDecode(garbage) === null),
      { numRuns: 2_000 },
    );
    const flips = fc.array(fc.tuple(fc.nat(), fc.integer({ min: 0, max: 255 })), { maxLength: 4 });
    await fc.assert(
      fc.property(envelope, flips, (original, changes) => {
        const mutated = Buffer.from(encode(original));
        for (const [at, value] of changes) mutated[at % mutated.length] = value;
        const decoded = tryDecode(mutated);
        return decoded === null || decoded.body.byteLength <= mutated.length;
      }),
      { numRuns: 2_000 },
    );
  });
});

t.test("a request rounds its times up, and a reply clips a long error message", async (t) => {
  const key = { requester: 2 ** 40, id: 1 };
  const request = { method: "m", remainingMs: 0.5, silenceMs: -1, body: Buffer.from("q"), ...key };
  t.strictSame(REQUEST.decode(REQUEST.encode(request)), { ...request, remainingMs: 1, silenceMs: 0 });
  const error = { kind: "error", code: "internal", message: "x".repeat(5_000), ...key } as const;
  t.strictSame(REPLY.decode(REPLY.encode(error)), { ...error, message: "x".repeat(1_024) });
});

t.test("ReplayWindow accepts each number once, like a set that forgets old numbers", async () => {
  await fc.assert(
    fc.property(
      fc.array(fc.integer({ min: 0, max: 400 }), { maxLength: 300 }),
      fc.nat(2 ** 40),
      (steps, base) => {
        const window = new ReplayWindow(64);
        const seen = new Set<number>();
        let highest = -1;
        for (const step of steps) {
          const seq = base + step;
          const expected = !seen.has(seq) && seq > highest - 64;
          if (window.accept(seq) !== expected) return false;
          seen.add(seq);
          highest = Math.max(highest, seq);
        }
        return true;
      },
    ),
    { numRuns: 500 },
  );
});

t.test("ReplayGuard", async (t) => {
  await t.test("check() keeps the newest epoch of each sender", async (t) => {
    const guard = new ReplayGuard({ replayWindow: 64, sendersMax: 8 });
    const verdicts = [
      guard.check("a", 5, 1),
      guard.check("a", 5, 1),
      guard.check("b", 1, 1),
      guard.check("a", 6, 1),
      guard.check("a", 5, 2),
    ];
    t.strictSame(verdicts, ["fresh", "duplicate", "fresh", "fresh", "old-epoch"]);
  });
  await t.test("check() evicts the sender that has been silent longest", async (t) => {
    const guard = new ReplayGuard({ replayWindow: 64, sendersMax: 2 });
    for (const from of ["a", "b", "a", "c"]) guard.check(from, 1, from === "a" ? 1 : 2);
    t.equal(guard.check("a", 1, 1), "duplicate", "a was seen after b");
    t.equal(guard.check("b", 1, 2), "fresh", "b was forgotten");
  });
});

t.test("FrameGuard take() starts no more packets than allowed, and drops nothing", async () => {
  const packet = (length: number) => [0x30, length, ...new Array<number>(length).fill(0x30)];
  const stream = fc
    .array(fc.nat(100), { maxLength: 20 })
    .map((lengths) => Buffer.from(lengths.flatMap(packet)));
  await fc.assert(
    fc.property(stream, fc.integer({ min: 1, max: 5 }), fc.nat(60), (bytes, packetsMax, chunkBytes) => {
      const guard = new FrameGuard(400);
      for (let at = 0; at < bytes.length;) {
        const known = guard.packets;
        const taken = guard.take(bytes.subarray(at, at + 1 + chunkBytes), packetsMax) ?? 0;
        if (taken === 0 || guard.packets - known > packetsMax) return false;
        at += taken;
      }
      return true;
    }),
  );
});

const CONNACK = Buffer.of(0x20, 2, 0, 0);

t.test("PacketReader read() skips only messages above the limit, and names their topics", async () => {
  const packet = (length: number, nth: number): Buffer =>
    encodePublish(`${nth}`, Buffer.alloc(length - 3, nth));
  const lengths = fc.array(fc.integer({ min: 128, max: 1_500 }), { maxLength: 8 });
  await fc.assert(
    fc.property(lengths, fc.array(fc.integer({ min: 1, max: 500 }), { minLength: 1 }), (sizes, cuts) => {
      const reader = new PacketReader(400);
      const packets = sizes.map(packet);
      const stream = Buffer.concat([CONNACK, ...packets]);
      const passed: unknown[] = [];
      for (let at = 0, cut = 0; at < stream.length; cut++) {
        const end = at + (cuts[cut % cuts.length] ?? 1);
        passed.push(...reader.read(stream.subarray(at, end)));
        at = end;
      }
      const expected = packets.map((each, nth) =>
        (sizes[nth] ?? 0) <= 400 ? each : { reason: "too large", topic: `${nth}` },
      );
      return isDeepStrictEqual(passed, [CONNACK, ...expected]);
    }),
  );
});

t.test("PacketReader read() skips messages with QoS 2", async (t) => {
  const publish = (qos: 1 | 2, flag: boolean) =>
    generate({ cmd: "publish", topic: "a", payload: "b", messageId: 1, qos, dup: flag, retain: flag });
  const stream = Buffer.concat([CONNACK, publish(2, false), publish(1, true), publish(2, true)]);
  const skipped = { reason: "QoS 2", topic: "a" };
  t.strictSame([...new PacketReader(400).read(stream)], [CONNACK, skipped, publish(1, true), skipped]);
});

t.test("a packet that arrives byte by byte reaches the parser in a few pieces", async (t) => {
  const packet = encodePublish("a", Buffer.alloc(40_000, "payload"));
  const guard = new FrameGuard(packet.length);
  const throughGuard = (chunk: Buffer): Buffer => {
    const joined = guard.join(chunk);
    return joined.subarray(0, guard.take(joined, 1) ?? 0);
  };
  const pieces = [...packet].map((byte) => throughGuard(Buffer.of(byte))).filter(({ length }) => length > 0);
  t.ok(pieces.length < 10, `${pieces.length} pieces`);
  t.ok(Buffer.concat(pieces).equals(packet));
});

t.test("FrameGuard take() detects a packet above the limit however the stream is split", async () => {
  const packet = (length: number) => {
    const head = [0x30];
    for (let rest = length; ; rest >>= 7) {
      head.push(rest > 127 ? (rest & 127) | 128 : rest);
      if (rest <= 127) break;
    }
    return [...head, ...new Array<number>(length).fill(0xff)];
  };
  const lengths = fc.array(fc.integer({ min: 0, max: 600 }), { maxLength: 8 });
  await fc.assert(
    fc.property(lengths, fc.array(fc.integer({ min: 1, max: 50 }), { minLength: 1 }), (sizes, cuts) => {
      const stream = Uint8Array.from(sizes.flatMap(packet));
      const guard = new FrameGuard(400);
      let accepted = true;
      for (let at = 0, cut = 0; at < stream.length && accepted; cut++) {
        const end = at + (cuts[cut % cuts.length] ?? 1);
        accepted = guard.take(stream.subarray(at, end), Number.POSITIVE_INFINITY) !== null;
        at = end;
      }
      return accepted === sizes.every((size) => size <= 400);
    }),
  );
});

t.test("FrameGuard take() rejects a length of more than four bytes", async (t) => {
  const guard = new FrameGuard(400);
  t.equal(guard.take(Uint8Array.of(0x30, 0x80, 0x80), 1), 3);
  t.equal(guard.take(Uint8Array.of(0x80, 0x80, 0), 0), null);
});

t.test("presence", async (t) => {
  const about = { nodeId: nodeIdOf("a"), epoch: 3, revision: 4, connection: 5 };
  const message = { ...about, up: true, body: presenceOf("a", null) };

  await t.test("PRESENCE.tryDecode() returns what PRESENCE.encode() was given", async (t) => {
    t.strictSame(PRESENCE.tryDecode(PRESENCE.encode(message)), message);
    const extra = { ...message, body: { ...message.body, extra: { score: [1, 2] } } };
    t.strictSame(PRESENCE.tryDecode(PRESENCE.encode(extra)), extra);
    t.strictSame(PRESENCE.tryDecode(PRESENCE.encode({ ...message, up: false, body: null }))?.body, null);
  });

  await t.test("PRESENCE.tryDecode() refuses a wrong field", async (t) => {
    const wrong: Record<string, unknown>[] = [
      { format: 2 },
      { nodeId: "A".repeat(32) },
      { epoch: -1 },
      { epoch: 1.5 },
      { epoch: EPOCHS },
      { revision: "1" },
      { connection: -1 },
      { up: 1 },
      { body: null },
      { body: [] },
      { body: { ...message.body, name: 7 } },
      { body: { ...message.body, broker: "x".repeat(300) } },
      { body: { ...message.body, raft: { term: 0 } } },
      { body: { ...message.body, extra: 1 } },
    ];
    for (const over of wrong) {
      t.equal(
        PRESENCE.tryDecode(Buffer.from(JSON.stringify({ format: 1, ...message, ...over }))),
        null,
        JSON.stringify(over),
      );
    }
  });

  await t.test("PRESENCE.tryDecode() never throws, whatever the bytes", async () => {
    await fc.assert(fc.property(fc.uint8Array(), (garbage) => PRESENCE.tryDecode(garbage) === null));
    await fc.assert(fc.property(fc.json(), (text) => PRESENCE.tryDecode(Buffer.from(text)) === null));
    await fc.assert(
      fc.property(fc.object(), (body) => {
        PRESENCE.tryDecode(Buffer.from(JSON.stringify({ format: 1, ...message, body })));
        return true;
      }),
    );
  });

  await t.test("withSeenAddress() replaces a wildcard host only", async (t) => {
    const seen = (broker: string | null, address: string | null) =>
      withSeenAddress(presenceOf("a", broker), address).broker;
    t.equal(seen("mqtt://0.0.0.0:1883", "10.0.0.7"), "mqtt://10.0.0.7:1883");
    t.equal(seen("mqtt://[::]:1883", "fe80::1"), "mqtt://[fe80::1]:1883");
    t.equal(seen("mqtt://box.local:1883", "10.0.0.7"), "mqtt://box.local:1883");
    t.equal(seen("mqtt://0.0.0.0:1883", null), "mqtt://0.0.0.0:1883");
    t.equal(seen(null, "10.0.0.7"), null);
  });
});

t.test("parseNodeTopic() and parseBrokerUrl() accept only their own formats", async (t) => {
  const topic = `trivet/1/cluster/shop-1/inbox/${nodeIdOf("a")}`;
  t.strictSame(parseNodeTopic(topic), { kind: "inbox", cluster: "shop-1", nodeId: nodeIdOf("a") });
  for (const wrong of [`${topic}/x`, topic.slice(0, -1), topic.replace("shop-1", "+"), "trivet/1/broker"]) {
    t.equal(parseNodeTopic(wrong), null, wrong);
  }
  t.strictSame(parseBrokerUrl("mqtt://box:1884"), { host: "box", port: 1884, isSecure: false });
  t.strictSame(parseBrokerUrl("mqtt://[::1]"), { host: "::1", port: 1883, isSecure: false });
  t.strictSame(parseBrokerUrl("mqtts://box"), { host: "box", port: 8883, isSecure: true });
  for (const wrong of ["http://box", "box:1883", "mqtt://", "mqtt://[::]:1883", ""]) {
    t.equal(parseBrokerUrl(wrong), null, wrong);
  }
});

t.test(
  "encodePublish() matches mqtt-packet, and decodePublish() accepts only one complete packet of that form",
  async (t) => {
    const topic = "a/b";
    const limit = 3_000_000;
    const packetOf = (payload: Buffer, flags = {}): Buffer =>
      generate({ cmd: "publish", topic, payload, qos: 0, retain: false, dup: false, messageId: 1, ...flags });
    // Test both sides of each size at which the Remaining Length field grows by a byte.
    for (const bytes of [0, 122, 123, 16_378, 16_379, 2_097_146, 2_097_147]) {
      const payload = Buffer.alloc(bytes, 7);
      const packet = encodePublish(topic, payload);
      t.ok(packet.equals(packetOf(payload)), `${bytes} bytes`);
      const found = decodePublish(Buffer.concat([packet, packet]), limit);
      t.ok(found?.topic === topic && found.payload.equals(payload) && found.packetBytes === packet.length);
      t.equal(decodePublish(packet.subarray(0, -1), limit), null, "cut off");
      t.equal(decodePublish(packet, bytes), null, "above the limit");
    }
    for (const flags of [{ qos: 1 }, { retain: true }, { dup: true }])
      t.equal(decodePublish(packetOf(Buffer.alloc(1), flags), limit), null);
    for (const hex of ["30", "3000", "300100", "3003000561", "30ffffffff7f"])
      t.equal(decodePublish(Buffer.from(hex, "hex"), limit), null, hex);
  },
);
