import { Socket } from "node:net";
import t from "tap";
import { BrokerAccess } from "../../../agent/core/bus/broker/broker-access.ts";
import { ClientLimiter, ConnectionQuota } from "../../../agent/core/bus/broker/client-limiter.ts";
import { TopicFanout } from "../../../agent/core/bus/broker/topic-fanout.ts";
import { DEFAULT_BUS_LIMITS } from "../../../agent/core/bus/bus-limits.ts";
import { encodePublish } from "../../../agent/core/bus/mqtt-frames.ts";
import { ManualClock } from "../../harness/manual-clock.ts";

t.test("ConnectionQuota", async (t) => {
  const limits = { brokerConnectionsMax: 4, brokerConnectionsPerAddressMax: 3 };

  await t.test("gives no address more than its share", async (t) => {
    const quota = new ConnectionQuota<number>(limits);
    t.strictSame(
      [1, 2, 3, 4].map((connection) => quota.add("a", connection)),
      [null, null, null, 4],
    );
    quota.delete("a", 4);
    t.equal(quota.add("a", 5), 5, "a rejected client frees no slot");
    quota.delete("a", 1);
    t.equal(quota.add("a", 6), null);
  });

  await t.test("evicts from the address that holds the most, until all hold the same", async (t) => {
    const quota = new ConnectionQuota<number>(limits);
    for (const connection of [1, 2, 3]) quota.add("a", connection);
    quota.add("b", 4);
    t.equal(quota.add("c", 5), 3, "the newest client of the largest address");
    quota.delete("a", 3);
    t.equal(quota.add("d", 6), 2, "an evicted client frees no second slot when it leaves");
    t.equal(quota.add("e", 7), 7);
    t.equal(quota.add("a", 8), 8);
  });

  await t.test("evicts from the oldest address when addresses take turns", async (t) => {
    const quota = new ConnectionQuota<number>(limits, true);
    const added = ["a", "b", "c", "d", "e", "f", "a"].map((address, nth) => quota.add(address, nth));
    t.strictSame(added, [null, null, null, null, 0, 1, 2]);
  });
});

t.test("ClientLimiter", async (t) => {
  const clock = new ManualClock();
  const pace = new ClientLimiter({ ...DEFAULT_BUS_LIMITS, brokerPacketsPerSecondMax: 1_000 }, clock);
  clock.advance(1_000);

  await t.test("spend() allows a burst, then returns the delay that keeps to the rate", async (t) => {
    t.equal(pace.spend("a", 100), 0);
    t.equal(pace.spend("a", 50), 50);
    t.equal(pace.spend("b", 50), 0, "other addresses are unaffected");
    clock.advance(50);
    t.equal(pace.spend("a", 10), 10);
    let taken = 0;
    for (const endMs = clock.nowMs() + 10_000; clock.nowMs() < endMs; taken += 30)
      clock.advance(pace.spend("a", 30));
    t.ok(taken <= 10_100, `${taken} packets in 10 s`);
  });

  await t.test("mayConnect() is false while an address owes more than a second", async (t) => {
    pace.spend("c", 1_200);
    t.equal(pace.mayConnect("c"), false);
    t.equal(pace.mayConnect("d"), true);
    clock.advance(200);
    t.equal(pace.mayConnect("c"), true);
  });

  await t.test("forgets the least recently seen addresses", async (t) => {
    pace.spend("first", 10_000);
    for (let nth = 0; nth < 2_000; nth++) pace.spend(`other ${nth}`, 1);
    t.equal(pace.mayConnect("first"), true);
  });
});

t.test("a watched connection yields to other work, however its flood is split into chunks", async (t) => {
  const floods = [
    { payloadBytes: 16 * 1024, packetsPerTurn: 2 },
    { payloadBytes: 0, packetsPerTurn: 128 },
  ];
  for (const { payloadBytes, packetsPerTurn } of floods) {
    const clock = new ManualClock();
    const socket = Object.assign(new Socket(), { _read: () => undefined });
    const limits = { ...DEFAULT_BUS_LIMITS, brokerPacketsPerSecondMax: 1_000_000 };
    clock.advance(1_000);
    new ClientLimiter(limits, clock).watch(socket, limits.packetBytesMax);
    const packet = encodePublish("flood", Buffer.alloc(payloadBytes));
    const received: Buffer[] = [];
    const read = (): void => {
      const bytes: Buffer | null = socket.read();
      if (bytes !== null) received.push(bytes);
    };
    socket.on("readable", read);
    // libuv and TLS deliver many chunks in one turn of the event loop, and aedes reads each before the next arrives.
    for (let nth = 0; nth < 200; nth++) {
      socket.push(packet);
      read();
    }
    t.ok(received.length <= packetsPerTurn, `${received.length} packets of ${packet.length} bytes in a turn`);
    clock.advance(1);
    t.equal(Buffer.concat(received).length, 200 * packet.length, "the rest arrives in later turns");
  }
});

t.test("BrokerAccess limits the retained presence of each address", async (t) => {
  const limits = { ...DEFAULT_BUS_LIMITS, brokerRetainedMax: 3, brokerRetainedPerAddressMax: 2 };
  const held = new BrokerAccess({ nodeId: "", limits, clock: new ManualClock() });
  for (const topic of ["1", "2"]) {
    t.ok(held.mayRetain(topic, "a"));
    held.noteRetained(topic, "a", 1);
  }
  t.notOk(held.mayRetain("3", "a"));
  t.ok(held.mayRetain("2", "a"), "a retained message can be updated");
  t.ok(held.mayRetain("3", "b"));
  held.noteRetained("3", "b", 1);
  t.notOk(held.mayRetain("4", "c"));
  held.noteRetained("1", "c", 0);
  t.ok(held.mayRetain("4", "c"), "an empty message frees its place");
  t.ok(held.mayRetain("4", "a"));
});

t.test("TopicFanout delivers to every filter that matches, once", async (t) => {
  const fanout = new TopicFanout();
  const delivered: string[] = [];
  for (const filter of ["a/b/c", "a/b/+", "a/+", "$SYS/+/heartbeat", "$SYS/+/new/clients"])
    fanout.on(filter, () => delivered.push(filter));
  const emit = (topic: string): readonly string[] => {
    fanout.emit({ topic, payload: "" });
    return delivered.splice(0);
  };
  t.strictSame(emit("a/b/c"), ["a/b/c", "a/b/+"]);
  t.strictSame(emit("a/b/d"), ["a/b/+"]);
  t.strictSame(emit("a/b"), ["a/+"]);
  t.strictSame(emit("a/b/c/d"), []);
  t.strictSame(emit("$SYS/node/heartbeat"), ["$SYS/+/heartbeat"]);
  t.strictSame(emit("$SYS/node/new/clients"), ["$SYS/+/new/clients"]);
  t.strictSame(emit("$SYS/node/new/subscribes"), []);
});
