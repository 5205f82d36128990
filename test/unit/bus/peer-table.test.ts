import t from "tap";
import { newBusCounters } from "../../../agent/core/bus/bus-counters.ts";
import { DEFAULT_BUS_LIMITS } from "../../../agent/core/bus/bus-limits.ts";
import { FragmentAssembler, FragmentSender } from "../../../agent/core/bus/datagrams/fragments.ts";
import { Announcer } from "../../../agent/core/bus/mesh/announcer.ts";
import { wantedBrokers } from "../../../agent/core/bus/mesh/broker-mesh.ts";
import { HeardPresence } from "../../../agent/core/bus/mesh/heard-presence.ts";
import { OWN_BROKER, type PeerEvent, PeerTable } from "../../../agent/core/bus/mesh/peer-table.ts";
import { OWN_CONNECTION, type PresenceMessage } from "../../../agent/core/bus/presence.ts";
import { presenceTopic } from "../../../agent/core/bus/topics.ts";
import { Backoff } from "../../../agent/platform/async/retry.ts";
import { ringOf } from "../../../agent/platform/crypto/cluster-key.ts";
import { cipherOf, nodeIdOf, presenceMessageOf, presenceOf } from "../../harness/bus/bus-fixture.ts";
import { fc } from "../../harness/fast-check.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { testContext, testScope } from "../../harness/test-scope.ts";

const A = nodeIdOf("a");

type Presence = Omit<PresenceMessage, "connection">;

function says(up: boolean, epoch = 1, revision = 1, nodeId = A): Presence {
  return { nodeId, epoch, revision, up, body: presenceOf(`r${revision}`, null) };
}

/** Observes a presence that the node sent over `connection`, or else over its only connection to the broker. */
function observe(
  table: PeerTable,
  broker: string,
  presence: Presence,
  nowMs: number,
  connection?: number,
): boolean {
  const first = [...broker].reduce((sum, letter) => 31 * sum + letter.charCodeAt(0), 0);
  return table.observe(broker, { ...presence, connection: connection ?? first }, nowMs);
}

function tableWithEvents(peersMax = 8): { readonly table: PeerTable; readonly events: string[] } {
  const events: string[] = [];
  const record = (event: PeerEvent) =>
    events.push(event.kind === "suspect" ? `suspect by ${event.sign}` : event.kind);
  return { table: new PeerTable({ peersMax }, record), events };
}

t.test("PeerTable", async (t) => {
  await t.test("observe() reports up once, however many brokers announce it", async (t) => {
    const { table, events } = tableWithEvents();
    for (const broker of ["h1", "h2", "h1"]) observe(table, broker, says(true), 0);
    t.strictSame(events, ["up"]);
    t.strictSame(table.brokersOf(A), ["h1", "h2"]);
  });

  await t.test("a table that skips redundant messages behaves like one that observes all", async (t) => {
    const small = fc.integer({ min: 0, max: 2 });
    const step = fc.record({
      broker: fc.constantFrom(OWN_BROKER, "h1", "h2"),
      epoch: fc.constantFrom(1, 1, 1, 2),
      revision: small,
      connection: small,
      isClaim: fc.boolean(),
      kind: fc.constantFrom("up", "up", "up", "up", "will", "lost"),
    });
    let skipped = 0;
    const property = fc.property(fc.array(step, { maxLength: 40, size: "max" }), (steps) => {
      const all = tableWithEvents();
      const few = tableWithEvents();
      const stateOf = ({ table, events }: typeof all) =>
        JSON.stringify([events, [...table.peers], [...table.claims()], table.brokersOf(A)]);
      return steps.every(({ broker, kind, epoch, revision, connection, isClaim }) => {
        const message = { ...says(kind === "up", epoch, revision), connection };
        for (const { table } of [all, few]) {
          if (kind === "lost") table.forgetBroker(broker, 0);
          else if (table === few.table && table.isRedundant(broker, message)) skipped += 1;
          else table.observe(broker, message, 0, isClaim);
        }
        return stateOf(all) === stateOf(few);
      });
    });
    await fc.assert(property, { numRuns: 1_000 });
    t.ok(skipped > 0);
  });

  await t.test("a node is suspected when its connection to us and ours to it have ended", async (t) => {
    const onItsOwn = "mqtt://a";
    for (const order of ["link first", "will first"] as const) {
      const { table, events } = tableWithEvents();
      observe(table, onItsOwn, says(true), 0, OWN_CONNECTION);
      for (const broker of [OWN_BROKER, "other"]) observe(table, broker, says(true), 0);
      const loseLink = (): void => table.forgetBroker(onItsOwn, 0);
      const hearWill = (): unknown => observe(table, OWN_BROKER, says(false), 0);
      for (const lose of order === "link first" ? [loseLink, hearWill] : [hearWill, loseLink]) {
        t.strictSame(events, ["up"], "one of them may end because a broker is gone");
        lose();
      }
      t.equal(table.peers.get(A)?.suspect, true);
      observe(table, "other", says(true, 1, 2), 0);
      t.equal(table.peers.get(A)?.suspect, false, "a message from the node clears the suspicion");
      table.forgetBroker("other", 0);
      const sign = order === "link first" ? "will" : "link";
      t.strictSame(events, ["up", `suspect by ${sign}`, "changed", "down"]);
      t.equal(table.peers.get(A)?.presence?.name, "r2", "what it announced is kept");
    }
  });

  await t.test(
    "a node that was never connected to us is not suspected because of others' reports",
    async (t) => {
      const { table, events } = tableWithEvents();
      for (const broker of ["h1", "h2", "h3"]) observe(table, broker, says(true), 0);
      for (const broker of ["h1", "h2", "h3"]) observe(table, broker, says(false), 0);
      t.strictSame(events, ["up", "down"]);
    },
  );

  await t.test("observe() ignores an older epoch, and ends it when a newer one appears", async (t) => {
    const { table, events } = tableWithEvents();
    observe(table, "h1", says(true, 5), 0);
    observe(table, "h1", says(false, 4), 0);
    observe(table, "h2", says(true, 4, 9), 0);
    t.strictSame(events, ["up"]);
    t.strictSame(table.brokersOf(A), ["h1"]);
    observe(table, "h2", says(true, 6), 0);
    t.strictSame(events, ["up", "down", "up"]);
    t.strictSame(table.brokersOf(A), ["h2"]);
  });

  await t.test("observe() never goes back to an older revision", async (t) => {
    const { table, events } = tableWithEvents();
    observe(table, "h1", says(true, 1, 7), 0);
    observe(table, "h2", says(true, 1, 6), 0);
    observe(table, "h2", says(true, 1, 7), 0);
    t.equal(table.peers.get(A)?.presence?.name, "r7");
    t.strictSame(events, ["up"]);
  });

  await t.test(
    "a node is up exactly while some broker's last message about its newest epoch says so",
    async () => {
      const broker = fc.constantFrom("h1", "h2", "h3");
      const step = fc.record({
        broker,
        up: fc.boolean(),
        epoch: fc.integer({ min: 1, max: 3 }),
        lost: fc.boolean(),
      });
      await fc.assert(
        fc.property(fc.array(step, { maxLength: 40 }), (steps) => {
          const { table, events } = tableWithEvents();
          const lastMessages = new Map<string, { up: boolean; epoch: number }>();
          const connections = new Map<string, number>();
          let newest = 0;
          let made = 0;
          for (const { broker, up, epoch, lost } of steps) {
            if (lost) {
              table.forgetBroker(broker, 0);
              lastMessages.delete(broker);
            } else {
              // A node that returns to a broker uses a new connection.
              if (up && lastMessages.get(broker)?.up !== true) connections.set(broker, ++made);
              observe(table, broker, says(up, epoch), 0, connections.get(broker) ?? 0);
              newest = Math.max(newest, epoch);
              if (epoch === newest) lastMessages.set(broker, { up, epoch });
            }
            const expected = [...lastMessages.values()].some(
              (presence) => presence.up && presence.epoch === newest,
            );
            if ((table.peers.get(A)?.up ?? false) !== expected) return false;
          }
          const turns = events.filter((kind) => kind === "up" || kind === "down");
          return turns.every((kind, at) => kind === (at % 2 === 0 ? "up" : "down"));
        }),
        { numRuns: 500 },
      );
    },
  );

  await t.test("observe() ends the connection that a will is for, and no other", async (t) => {
    const { table, events } = tableWithEvents();
    observe(table, "h1", says(true), 0, 1);
    observe(table, "h1", says(true), 0, 3);
    observe(table, "h1", says(false), 0, 1);
    observe(table, "h1", says(false), 0, 2);
    t.strictSame(events, ["up"], "a late will, and one that was made for another broker");
    observe(table, "h1", says(false), 0, 3);
    t.strictSame(events, ["up", "down"], "the last one");
  });

  await t.test("observe() does not revive an ended epoch, whatever is replayed on any broker", async (t) => {
    const { table, events } = tableWithEvents();
    observe(table, "h1", says(true), 0, 1);
    observe(table, "h2", says(true), 0, 2);
    observe(table, "h1", says(true), 0, 2);
    for (const connection of [1, 2]) observe(table, `h${connection}`, says(false), 0, connection);
    t.equal(table.peers.get(A)?.up, false);
    for (const broker of ["h1", "h2", "h3"])
      for (const connection of [1, 2]) observe(table, broker, says(true), 0, connection);
    t.equal(table.peers.get(A)?.up, false);
    observe(table, "h1", says(true), 0, 3);
    t.equal(table.peers.get(A)?.up, true, "it comes back");
    t.equal(events.at(-1), "up");
  });

  await t.test("a claim counts once it is repeated, or confirmed by a response in its epoch", async (t) => {
    const { table, events } = tableWithEvents();
    const claim = (broker: string, epoch = 1) =>
      table.observe(broker, { ...says(true, epoch), connection: broker.charCodeAt(1) }, 0, true);
    claim("h1");
    claim("h2");
    t.strictSame(events, []);
    t.strictSame(table.brokersOf(A), []);
    t.equal(table.downSinceMs(A), 0);
    t.strictSame(
      [...table.claims()].map(({ broker }) => broker),
      ["h1", "h2"],
    );
    table.heardFrom(A, 2, 0);
    t.strictSame(events, [], "that was another process");
    table.heardFrom(A, 1, 0);
    t.strictSame(events, ["up"]);
    t.ok(table.isPresent(A, "h1"));
    t.ok(table.isPresent(A, "h2"), "the node is running, so its other connections are real too");
    claim("h1");
    t.ok(table.isPresent(A, "h1"), "a confirmed presence may be repeated");

    table.forgetBroker("h1", 0);
    table.forgetBroker("h2", 0);
    claim("h1");
    t.strictSame(events, ["up", "down"], "it was there before that broker was lost");
    observe(table, "h2", says(true), 0);
    t.strictSame(events, ["up", "down", "up"]);
    t.strictSame(
      [...table.claims()].map(({ broker }) => broker),
      ["h1"],
    );
    claim("h1", 2);
    t.strictSame(events, ["up", "down", "up", "down"], "a newer process ends the one before");
    observe(table, "h3", says(false, 2), 0, "h1".charCodeAt(1));
    t.strictSame([...table.claims()], [], "its will ends the claim");
  });

  await t.test(
    "is bounded: it evicts the node that has been down longest, and never a live one",
    async (t) => {
      const { table } = tableWithEvents(2);
      observe(table, "h", says(true, 1, 1, nodeIdOf("1")), 0);
      observe(table, "h", says(true, 1, 1, nodeIdOf("2")), 0);
      t.equal(observe(table, "h", says(true, 1, 1, nodeIdOf("3")), 0), false);
      observe(table, "h", says(false, 1, 1, nodeIdOf("2")), 10);
      t.equal(observe(table, "h", says(true, 1, 1, nodeIdOf("3")), 20), true);
      t.strictSame([...table.peers.keys()], [nodeIdOf("1"), nodeIdOf("3")]);
      observe(table, "h", says(false, 1, 1, nodeIdOf("3")), 30);
      table.forgetPeers(30);
      t.equal(table.peers.size, 2);
      table.forgetPeers(31);
      t.equal(table.peers.size, 1);
    },
  );
});

t.test(
  "wantedBrokers() lists seeds, live brokers with spares last, recently dead ones, then discovered ones",
  async (t) => {
    const { table } = tableWithEvents();
    const seen = (digit: string, up: boolean, over: object, nowMs = 0) => {
      const body = { ...presenceOf(digit, `mqtt://${digit}`), ...over };
      observe(table, "h", { nodeId: nodeIdOf(digit), epoch: 1, revision: 1, up: true, body }, nowMs);
      if (!up) table.forgetBroker("h", nowMs);
    };
    seen("5", false, {}, 50);
    seen("6", false, {}, 100);
    observe(table, "h", says(true), 0);
    seen("1", true, { role: "spare" });
    seen("2", true, {});
    seen("3", true, { broker: "mqtt://0.0.0.0:1883" });
    const found = ["mqtt://f", "mqtt://2"];
    const from = {
      seeds: ["mqtt://s", "mqtt://2"],
      ownUrl: "mqtt://1",
      peers: table,
      triedSinceMs: 60,
      found,
    };
    t.strictSame(
      [...wantedBrokers({ ...from, ownUrl: null, max: 9 })],
      ["mqtt://s", "mqtt://2", "mqtt://1", "mqtt://6", "mqtt://f"],
    );
    t.strictSame([...wantedBrokers({ ...from, max: 2 })], ["mqtt://s", "mqtt://2"]);
    t.strictSame(
      [...wantedBrokers({ ...from, found: ["mqtt://f", "mqtt://g"], max: 4 })],
      ["mqtt://s", "mqtt://2", "mqtt://6", "mqtt://f"],
    );
    const seeds = ["1", "2", "3", "4", "5"].map((name) => `mqtt://s${name}`);
    t.strictSame(
      [...wantedBrokers({ ...from, seeds, max: 4 })],
      [...seeds.slice(0, 3), "mqtt://f"],
      "some links are always reserved for discovered brokers",
    );
  },
);

t.test("Announcer publishes only changes: the first at once, then rate-limited", async (t) => {
  const clock = new ManualClock();
  const sent: { readonly atMs: number; readonly name: string }[] = [];
  const limits = { presenceIntervalMs: 100, presenceSlowIntervalMs: 5_000 };
  const scope = testScope(clock);
  const publish = (): void => {
    const message = announcer.message("up", 1, null);
    sent.push({
      atMs: clock.nowMs(),
      name: message.body?.name ?? "",
    });
  };
  const announcer = new Announcer({ nodeId: A, epoch: { current: 1 }, limits, scope, clock, publish });
  announcer.announce(presenceOf("one", null));
  for (let round = 2; round < 1_002; round++) {
    clock.advance(10);
    announcer.announce(presenceOf(round < 300 ? "one" : "two", null));
  }
  const times = sent.map(({ atMs, name }) => `${atMs} ${name}`);
  t.strictSame(times, ["0 one", "2990 two"]);
  announcer.announce(presenceOf("three", null));
  announcer.announce(presenceOf("four", null));
  t.equal(sent.length, 3, "the second of two changes waits");
  clock.advance(100);
  t.equal(sent.length, 4);
  t.equal(sent.at(-1)?.name, "four");
  clock.advance(100);
  const news = announcer.message("up", 1, null).revision;
  announcer.repeat();
  t.equal(sent.length, 5, "repeat() publishes again");
  t.equal(announcer.message("up", 1, null).revision, news, "with the same revision");
  announcer.announce(presenceOf("five", null));
  void scope.close();
  clock.advance(10_000);
  t.equal(sent.length, 5);
  t.equal(clock.timers, 0);
});

t.test("Backoff doubles up to its limit, with jitter, and starts over after reset()", async (t) => {
  const backoff = new Backoff(100, 1_000, { float: () => 0.5, bytes: (length) => new Uint8Array(length) });
  const waits = Array.from({ length: 6 }, () => backoff.nextMs());
  t.strictSame(waits, [75, 150, 300, 600, 750, 750]);
  backoff.reset();
  t.equal(backoff.nextMs(), 75);
});

t.test("Backoff slows down further after a long run of failures", async (t) => {
  const random = { float: () => 0, bytes: (length: number) => new Uint8Array(length) };
  const backoff = new Backoff(100, 200, random, { afterMs: 600, maxMs: 1_000 });
  const waits = Array.from({ length: 6 }, () => backoff.nextMs());
  t.strictSame(waits, [100, 200, 200, 200, 1_000, 1_000]);
  backoff.reset();
  t.strictSame([backoff.nextMs(), backoff.nextMs(), backoff.nextMs()], [100, 200, 200]);
});

t.test("FragmentAssembler", async (t) => {
  const limits = {
    bodyBytesMax: 64 * 1024,
    assemblyBytesPerSenderMax: 8 * 1024,
    assemblyBytesMax: 12 * 1024,
    assemblyTimeoutMs: 1_000,
  };
  const clock = new ManualClock();
  const scope = testScope(clock);
  const assembler = new FragmentAssembler(limits, scope);
  let messageId = 0;
  const first = (from: string, totalBytes: number) => {
    const count = totalBytes / 1024;
    const fragment = { messageId: messageId++, index: 0, count, totalBytes };
    return assembler.add(from, { epoch: 1, body: Buffer.alloc(1024) }, fragment);
  };
  await t.test("add() enforces the limit per sender and the total limit", async (t) => {
    first("s1", 8 * 1024);
    first("s1", 2 * 1024);
    t.equal(assembler.dropped, 1);
    t.equal(assembler.reservedBytes, 8 * 1024);
    first("s2", 4 * 1024);
    first("s3", 2 * 1024);
    t.equal(assembler.dropped, 2);
    t.equal(assembler.reservedBytes, 12 * 1024);
  });
  await t.test("drops an incomplete body at its deadline, and then stops its timer", async (t) => {
    clock.advance(1_000);
    t.equal(assembler.reservedBytes, 0);
    t.equal(assembler.dropped, 4);
    t.equal(clock.timers, 0);
    t.equal(first("s1", 8 * 1024), null);
    t.equal(assembler.reservedBytes, 8 * 1024);
    void scope.close();
  });
});

t.test("FragmentSender", async (t) => {
  const clock = new ManualClock();
  const sent: string[] = [];
  let backlog: number | null = 0;
  const scope = testScope(clock);
  const sender = new FragmentSender({
    scope,
    limits: {
      fragmentBytes: 1024,
      fragmentBacklogBytes: 4096,
      fragmentQueueBytesMax: 20_000,
      assemblyTimeoutMs: 1_000,
    },

    backlogBytes: () => backlog,
    sendFragment: (to, _kind, part, { index, count }) => {
      sent.push(`${to} ${index}/${count}`);
      if (backlog !== null) backlog += part.byteLength;
      return true;
    },
  });
  await t.test("send() fills the path to its high-water mark and continues as it drains", async (t) => {
    t.equal(sender.send("a", "x", Buffer.alloc(10_000)), true);
    t.equal(sent.length, 5, "ten parts of 1000 bytes, until 4096 wait");
    backlog = 0;
    clock.advance(2);
    t.equal(sent.length, 10);
    t.equal(sender.queuedBytes, 0);
    t.equal(clock.timers, 0);
  });
  await t.test("send() refuses what does not fit its queue", async (t) => {
    backlog = null;
    t.equal(sender.send("a", "x", Buffer.alloc(15_000)), true);
    t.equal(sender.send("b", "x", Buffer.alloc(15_000)), false);
    t.equal(sender.queuedBytes, 15_000);
  });
  await t.test("drops a body that cannot be sent within the receiver's timeout", async (t) => {
    clock.advance(1_002);
    t.equal(sender.queuedBytes, 0);
    t.equal(clock.timers, 0);
    void scope.close();
  });
});

t.test("HeardPresence lists each broker's key mismatches, however many another invents", async (t) => {
  const idOf = (nth: number): string => nth.toString(16).padStart(32, "0");
  const MEMBER = 7_000;
  const ignore = () => undefined;
  const heard = new HeardPresence({
    ...testContext(testScope(new ManualClock())),
    nodeId: A,
    members: () => [idOf(MEMBER)],
    limits: DEFAULT_BUS_LIMITS,
    counters: newBusCounters(),
    peers: new PeerTable(DEFAULT_BUS_LIMITS, ignore),
    cipher: cipherOf("a", { ring: ringOf(Buffer.alloc(32, 1)) }),
    onClaims: ignore,
    onPresence: ignore,
    onDecryptFailed: ignore,
    brokerOwner: ignore,
    onOwnPresence: ignore,
  });
  const packet = cipherOf("b", { ring: ringOf(Buffer.alloc(32, 2)) }).encryptPresence(presenceMessageOf("b"));
  const hear = (broker: string, nth: number) =>
    heard.hear(broker, presenceTopic("test", idOf(nth)), packet, true);
  for (let nth = 0; nth < 1_000; nth++) hear("hostile", nth);
  t.equal(heard.mismatches.length, 32);
  hear("honest", 5_000);
  t.equal(heard.mismatches.at(-1), idOf(5_000));
  hear("hostile", MEMBER);
  t.equal(heard.mismatches.at(-1), idOf(MEMBER), "a member is never crowded out");
  heard.forgetBroker("hostile");
  t.strictSame(heard.mismatches, [idOf(5_000)]);
});
