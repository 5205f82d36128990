import t from "tap";
import type { Bus } from "../../../agent/core/bus/bus.ts";
import {
  ClusterCipher,
  DECRYPT_FAILURES,
  type DecryptedDatagram,
  type DecryptFailure,
  ENCRYPTED_PRESENCE,
  SIGNED_WILL,
} from "../../../agent/core/bus/encryption/cluster-cipher.ts";
import { PRESENCE, type PresenceMessage } from "../../../agent/core/bus/presence.ts";
import { inboxTopic, presenceFilter, presenceTopic } from "../../../agent/core/bus/topics.ts";
import { type KeyRing, ringOf } from "../../../agent/platform/crypto/cluster-key.ts";
import { publicKeyOf, signAs } from "../../../agent/platform/crypto/identity-key.ts";
import {
  Cable,
  CLUSTER,
  encodePlain,
  encrypted,
  eventually,
  cipherOf as fixtureCipherOf,
  identityOf,
  meshed,
  openBus,
  openBusWithKey,
  presenceOf,
  rawClient,
  urlOf,
} from "../../harness/bus/bus-fixture.ts";
import { fc } from "../../harness/fast-check.ts";
import { SiteBroker } from "../../harness/site-broker.ts";
import { testRandom } from "../../harness/test-random.ts";
import { reportTime } from "../../harness/time-goal.ts";

const [A, B, C] = ["a", "b", "c"].map((digit) => identityOf(digit).nodeId) as [string, string, string];
const KEY = Buffer.alloc(32, 7);
const OTHER_KEY = Buffer.alloc(32, 8);
const MEMBER = { ring: ringOf(KEY) };
const BOTH = { keys: [...ringOf(KEY).keys, { number: 2, secret: OTHER_KEY }], revoked: [] };

/** The cipher of the node whose ID begins with `digit`. */
const cipherOf = (digit: string, over: { readonly cluster?: string; readonly ring?: KeyRing } = {}) =>
  new ClusterCipher({
    identity: identityOf(digit).identity,
    ring: ringOf(KEY),
    cluster: CLUSTER,
    peersMax: 4,
    ...over,
  });

const said = (nodeId: string, over: Partial<PresenceMessage> = {}): PresenceMessage => {
  const body = presenceOf("a name that nobody is to see", null);
  return { nodeId, epoch: 1, revision: 1, connection: 1, up: true, body, ...over };
};

/** Gives `one` the presence of `other`, which every node needs before it can send to another. */
function introduce(one: ClusterCipher, other: ClusterCipher, otherId: string, epoch = 1): void {
  const opened = one.decryptPresence(otherId, other.encryptPresence(said(otherId, { epoch })));
  if (typeof opened === "string") throw new Error(`it does not open: ${opened}`);
}

const textOf = (opened: DecryptedDatagram | PresenceMessage | DecryptFailure | "redundant"): string => {
  if (typeof opened === "string") return `fault: ${opened}`;
  return "plain" in opened ? opened.plain.toString() : `${opened.nodeId} is ${opened.up ? "up" : "down"}`;
};

function flip(packet: Buffer, bit: number): Buffer {
  const copy = Buffer.from(packet);
  copy.writeUInt8(copy.readUInt8(bit >> 3) ^ (1 << (bit & 7)), bit >> 3);
  return copy;
}

t.test("ClusterCipher", async (t) => {
  const a = cipherOf("a");
  const b = cipherOf("b");
  introduce(a, b, B);
  introduce(b, a, A);

  await t.test("decrypts what was encrypted for it, and identifies the sender", async () => {
    await fc.assert(
      fc.property(fc.uint8Array({ maxLength: 300 }), (body) => {
        const opened = b.decryptDatagram(encrypted(a, B, body));
        return typeof opened !== "string" && opened.from === A && opened.plain.equals(body);
      }),
    );
  });

  await t.test("encrypts the same bytes differently each time, and leaks none of them", async (t) => {
    const secret = "a text that nobody is to see";
    const packets = [encrypted(a, B, secret), encrypted(a, B, secret)];
    const presence = [true, true, false].map((up) => a.encryptPresence(said(A, { up })));
    t.equal(new Set([...packets, ...presence].map(String)).size, 5);
    t.notOk(packets.some((packet) => packet.includes(secret.slice(0, 4))));
    t.notOk(
      presence.some((packet) => packet.includes("a name")),
      "nor a will, which is not encrypted",
    );
  });

  await t.test("rejects a packet that has a flipped bit, or was truncated or extended", async (t) => {
    const datagram = encrypted(a, B, "text");
    const messages = [true, false].map((up) => a.encryptPresence(said(A, { up })));
    const isOpened = (packet: Buffer): boolean => typeof b.decryptPresence(A, packet) !== "string";
    for (let bit = 0; bit < 8 * datagram.length; bit++)
      if (typeof b.decryptDatagram(flip(datagram, bit)) !== "string") t.fail(`bit ${bit} of a datagram`);
    for (let length = 0; length < datagram.length; length++)
      if (typeof b.decryptDatagram(datagram.subarray(0, length)) !== "string") t.fail(`${length} bytes`);
    for (const message of messages) {
      for (let bit = 0; bit < 8 * message.length; bit++)
        if (isOpened(flip(message, bit))) t.fail(`bit ${bit} of a presence that begins with ${message[0]}`);
      for (let length = 0; length < message.length; length++)
        if (isOpened(message.subarray(0, length))) t.fail(`${length} bytes`);
      t.notOk(isOpened(Buffer.concat([message, Buffer.alloc(1)])));
      t.ok(isOpened(message), "the unmodified packet is accepted");
    }
    t.equal(textOf(b.decryptDatagram(Buffer.concat([datagram, Buffer.alloc(1)]))), "fault: wrong-key");
    t.equal(textOf(b.decryptDatagram(datagram)), "text");
  });

  await t.test("leaves the encryption to a TLS connection between sender and receiver", async (t) => {
    const text = Buffer.from("a text");
    const direct = a.encryptDatagram(B, text, B) ?? Buffer.alloc(0);
    t.ok(direct.includes(text));
    t.notOk(a.encryptDatagram(B, text, C)?.includes(text), "not to another node's broker");
    t.equal(textOf(b.decryptDatagram(direct, A)), "a text");
    t.equal(textOf(b.decryptDatagram(direct, C)), "fault: wrong-key", "from another member");
    t.equal(textOf(b.decryptDatagram(direct, null)), "fault: wrong-key", "from a broker");
    t.equal(textOf(cipherOf("b").decryptDatagram(direct, A)), "fault: misdirected", "for another process");
    const rotated = cipherOf("b");
    const c = cipherOf("c");
    introduce(rotated, c, C);
    introduce(c, rotated, B);
    rotated.setRing({ ...ringOf(KEY), revoked: [C] });
    t.equal(
      textOf(rotated.decryptDatagram(c.encryptDatagram(B, text, B) ?? direct, C)),
      "fault: misdirected",
      "an excluded node",
    );
  });

  await t.test("rejects packets for another node, process, cluster or key", async (t) => {
    const datagram = encrypted(a, B, "text");
    const presence = a.encryptPresence(said(A));
    t.equal(textOf(cipherOf("c").decryptDatagram(datagram)), "fault: misdirected");
    t.equal(
      textOf(cipherOf("b").decryptDatagram(datagram)),
      "fault: misdirected",
      "the node was started again",
    );
    t.equal(textOf(a.decryptDatagram(datagram)), "fault: misdirected", "reflected to the sender");
    t.equal(textOf(b.decryptPresence(C, presence)), "fault: wrong-key", "attributed to another node");
    for (const over of [{ cluster: "other" }, { ring: ringOf(OTHER_KEY) }]) {
      const stranger = cipherOf("a", over);
      t.equal(textOf(b.decryptPresence(A, stranger.encryptPresence(said(A)))), "fault: wrong-key");
    }
    const foreign = cipherOf("a", { cluster: "other" }).encryptPresence(said(A, { up: false }));
    t.equal(textOf(b.decryptPresence(A, foreign)), "fault: wrong-key", "a will for another cluster");
  });

  await t.test("drops a redundant presence only if it knows the process and uses the key", async (t) => {
    const ring = { ...BOTH, inUse: 1 };
    const sender = cipherOf("a", { ring });
    const receiver = cipherOf("b", { ring });
    const hear = (from: ClusterCipher) =>
      receiver.decryptPresence(A, from.encryptPresence(said(A)), () => true);
    t.match(hear(sender), { nodeId: A });
    t.equal(hear(sender), "redundant");
    t.equal(hear(cipherOf("c", { ring })), "wrong-key");
    sender.setRing({ ...BOTH, inUse: 2 });
    t.match(hear(sender), { nodeId: A });
    t.equal(receiver.inUse, 2);
  });

  await t.test("lets no member impersonate another", async (t) => {
    const c = cipherOf("c");
    // The impostor has the cluster key and every message that A has ever sent.
    for (const up of [true, false])
      t.equal(textOf(b.decryptPresence(A, c.encryptPresence(said(A, { up })))), "fault: wrong-key");
    introduce(c, b, B);
    t.equal(
      textOf(b.decryptDatagram(encrypted(c, B, "x"))),
      "fault: misdirected",
      "nor before it was introduced",
    );
    introduce(b, c, C);
    const opened = b.decryptDatagram(encrypted(c, B, "x"));
    t.equal(typeof opened === "string" ? opened : opened.from, C);
  });

  await t.test("accepts nothing unencrypted, and nothing with another key", async (t) => {
    const stranger = fixtureCipherOf("c");
    t.equal(textOf(b.decryptPresence(C, stranger.encryptPresence(said(C)))), "fault: wrong-key");
    t.equal(textOf(stranger.decryptDatagram(encrypted(a, B, "x"))), "fault: misdirected");
    for (const cipher of [b, stranger]) {
      t.equal(
        textOf(cipher.decryptDatagram(encodePlain(1, 1, "x", Buffer.alloc(0), null))),
        "fault: malformed",
      );
      t.equal(textOf(cipher.decryptPresence(A, PRESENCE.encode(said(A)))), "fault: malformed");
    }
  });

  await t.test(
    "encrypts for the newest process of a node, even if presence of earlier ones is replayed",
    async (t) => {
      const later = cipherOf("b");
      introduce(later, a, A);
      introduce(a, later, B, 2);
      introduce(a, b, B, 1);
      t.equal(textOf(later.decryptDatagram(encrypted(a, B, "x"))), "x");
      introduce(a, b, B, 3);
      t.equal(textOf(b.decryptDatagram(encrypted(a, B, "x"))), "x");
    },
  );

  await t.test("keeps the keys of a limited number of nodes", async (t) => {
    for (const digit of ["1", "2", "3", "4"]) introduce(a, cipherOf(digit), identityOf(digit).nodeId);
    t.equal(a.encryptDatagram(B, Buffer.alloc(0)), null, "the key was evicted");
    introduce(a, b, B);
    t.equal(textOf(b.decryptDatagram(encrypted(a, B, "back"))), "back");
  });

  await t.test("rejects forged packets without a stack trace, which would dominate the cost", async (t) => {
    const one = cipherOf("a");
    const other = cipherOf("b");
    introduce(one, other, B);
    introduce(other, one, A);
    const forged = flip(encrypted(one, B, "x"), 8 * 30);
    const deepWithin = (frames: number): unknown =>
      frames === 0 ? other.decryptDatagram(forged) : deepWithin(frames - 1);
    const { stackTraceLimit } = Error;
    const costOf = (framesKept: number): number => {
      Error.stackTraceLimit = framesKept;
      const since = process.cpuUsage();
      for (let times = 0; times < 500; times++) deepWithin(200);
      const { user, system } = process.cpuUsage(since);
      return (user + system) / 1_000;
    };
    t.equal(deepWithin(0), "wrong-key");
    const costs = Array.from({ length: 9 }, () => [costOf(200), costOf(0)] as const);
    Error.stackTraceLimit = stackTraceLimit;
    const [kept, none] = [0, 1].map((at) => Math.min(...costs.map((pair) => pair[at] ?? 0))) as [
      number,
      number,
    ];
    reportTime(
      t,
      2 * none,
      kept,
      "500 forged packets are rejected, against twice the time with no stack traces",
    );
  });

  await t.test("rejects hundreds of thousands of garbled packets, and never throws", async (t) => {
    const good = [encrypted(a, B, "x".repeat(40)), a.encryptPresence(said(A))] as const;
    const splice = fc.record({
      which: fc.constantFrom(...good),
      at: fc.nat(100),
      remove: fc.nat(20),
      insert: fc.uint8Array({ maxLength: 20 }),
    });
    const isRefused = (packet: Buffer): boolean => {
      const results = [b.decryptDatagram(packet), b.decryptPresence(A, packet)];
      return results.every(
        (result) => typeof result === "string" && DECRYPT_FAILURES.some((each) => each === result),
      );
    };
    const garbled = fc.property(splice, ({ which, at, remove, insert }) => {
      const packet = Buffer.concat([which.subarray(0, at), insert, which.subarray(at + remove)]);
      return good.some((whole) => whole.equals(packet)) || isRefused(packet);
    });
    await t.resolves(fc.assert(garbled, { numRuns: 150_000 }));
    const random = fc.property(
      fc.constantFrom(...good),
      fc.uint8Array({ maxLength: 80 }),
      fc.nat(49),
      (whole, bytes, kept) => isRefused(Buffer.concat([whole.subarray(0, kept), bytes])),
    );
    await t.resolves(fc.assert(random, { numRuns: 150_000 }));
  });
});

t.test("ClusterCipher with several cluster keys", async (t) => {
  const a = cipherOf("a");
  const b = cipherOf("b");
  introduce(a, b, B);
  introduce(b, a, A);
  const isHeard = (): boolean =>
    textOf(b.decryptDatagram(encrypted(a, B, "x"))) === "x" &&
    textOf(a.decryptDatagram(encrypted(b, A, "y"))) === "y";

  await t.test("switches to the next key node by node without losing a message", async (t) => {
    const before = encrypted(a, B, "sent before");
    for (const inUse of [1, 2]) {
      a.setRing({ ...BOTH, inUse });
      t.ok(isHeard(), "only one of them has switched");
      b.setRing({ ...BOTH, inUse });
      t.ok(isHeard());
      t.equal(textOf(b.decryptDatagram(before)), "sent before");
    }
  });

  await t.test("switches to its newer key once another node does", async (t) => {
    const late = cipherOf("c", { ring: { ...BOTH, inUse: 1 } });
    introduce(late, a, A);
    t.equal(late.inUse, 2);
  });

  await t.test("rejects everything under a retired key except wills", async (t) => {
    const one = cipherOf("a");
    const other = cipherOf("b");
    introduce(one, other, B);
    introduce(other, one, A);
    const messages = [encrypted(one, B, "x"), one.encryptPresence(said(A))] as const;
    const will = one.encryptPresence(said(A, { up: false }));
    for (const cipher of [one, other]) cipher.setRing({ keys: BOTH.keys.slice(1), inUse: 2, revoked: [] });
    t.equal(textOf(other.decryptDatagram(messages[0])), "fault: misdirected");
    t.equal(textOf(other.decryptPresence(A, messages[1])), "fault: wrong-key");
    t.equal(textOf(other.decryptPresence(A, will)), `${A} is down`);
    t.equal(textOf(other.decryptDatagram(encrypted(one, B, "y"))), "y");
  });

  await t.test("accepts a will without the cluster key, but nothing else", async (t) => {
    const { identity, nodeId } = identityOf("5");
    const sign = (message: PresenceMessage): Buffer => {
      const plain = PRESENCE.encode(message);
      const proof = [publicKeyOf(identity), signAs(identity, `last will ${CLUSTER}`, [plain])];
      return Buffer.concat([Buffer.from([SIGNED_WILL]), ...proof, plain]);
    };
    const hear = (over: Partial<PresenceMessage>) =>
      textOf(cipherOf("a").decryptPresence(nodeId, sign(said(nodeId, over))));
    t.equal(hear({ up: false, body: null }), `${nodeId} is down`);
    t.equal(hear({ up: true }), "fault: malformed");
    t.equal(hear({ up: false }), "fault: malformed");
  });

  await t.test("ignores an excluded node", async (t) => {
    const [one, out] = ["1", "3"].map((digit) => cipherOf(digit, { ring: { ...BOTH, inUse: 2 } })) as [
      ClusterCipher,
      ClusterCipher,
    ];
    const outId = identityOf("3").nodeId;
    introduce(one, out, outId);
    introduce(out, one, identityOf("1").nodeId);
    const message = encrypted(out, identityOf("1").nodeId, "x");
    one.setRing({ ...BOTH, inUse: 2, revoked: [outId] });
    t.equal(textOf(one.decryptDatagram(message)), "fault: misdirected");
    t.equal(textOf(one.decryptPresence(outId, out.encryptPresence(said(outId)))), "fault: wrong-key");
    t.equal(one.encryptDatagram(outId, Buffer.alloc(0)), null);
  });
});

/** Records everything that a client of the broker can read: all presence, and the datagrams for `nodeId`. */
async function record(url: string, nodeId: string) {
  const { client } = await rawClient(url, { clientId: `${nodeId}-recorder` }, MEMBER);
  const records: { readonly topic: string; readonly payload: Buffer }[] = [];
  client.on("message", (topic, payload) => records.push({ topic, payload }));
  await client.subscribeAsync([presenceFilter(CLUSTER), inboxTopic(CLUSTER, nodeId)]);
  return { client, records };
}

t.test("nodes with one cluster key", async (t) => {
  const lines: string[] = [];
  const logger = { log: (_level: string, message: string) => lines.push(message) };
  // Anyone may read and write on a site's broker, so only the encryption protects the nodes there.
  const site = await SiteBroker.open();
  const onSite = { listen: null, seeds: [site.url] };
  const a = await openBusWithKey("a", KEY, { ...onSite, logger });
  const limits = { presenceSlowIntervalMs: 200 };
  const b = await openBusWithKey("b", KEY, { ...onSite, limits });
  const heard: string[] = [];
  a.onDatagram("x", (from, body) => heard.push(`${from[0]} ${Buffer.from(body)}`));
  a.handle("echo", (_from, body) => body);
  t.teardown(async () => {
    await Promise.all([a.close(), b.close()]);
    await site.close();
  });
  await meshed(a, b);
  const { client, records } = await record(site.url, A);
  const sent = () => records.filter(({ topic }) => topic === inboxTopic(CLUSTER, A));

  await t.test("exchange datagrams and requests, with and without fragmentation", async (t) => {
    const large = Buffer.from(testRandom.bytes(500_000));
    const answer = await b.request(A, "echo", large, { timeoutMs: 10_000 });
    t.ok(large.equals(answer));
    t.ok(b.send(A, "x", Buffer.from("one")));
    await eventually("it arrives", () => heard.length === 1);
    await eventually("all is recorded", () => sent().length > 8);
    t.notOk(records.some(({ payload }) => payload.includes(large.subarray(1_000, 1_008))));
    t.notOk(records.some(({ payload }) => payload.includes("member-b")));
  });

  await t.test("reject replays, also after a restart", async (t) => {
    const events: string[] = [];
    const stop = a.onPeer(({ kind }) => events.push(kind));
    const before = a.counters();
    const recorded = sent();
    for (const { topic, payload } of recorded) client.publish(topic, payload);
    await eventually("all is dropped", () => {
      const { droppedReplayed } = a.counters();
      return droppedReplayed - before.droppedReplayed >= recorded.length;
    });
    stop();
    t.strictSame(heard, ["b one"]);
    t.strictSame(events, []);

    const next = await openBusWithKey("c", KEY);
    t.teardown(() => next.close());
    const replayer = await rawClient(urlOf(next), { clientId: `${A}-replayer` }, MEMBER);
    for (const { payload } of recorded) replayer.client.publish(inboxTopic(CLUSTER, C), payload);
    await eventually("all is dropped", () => next.counters().droppedMisdirected >= recorded.length);
    replayer.client.end(true);
  });

  await t.test("ignore nodes with a different key, and log it", async (t) => {
    const stranger = await openBusWithKey("d", OTHER_KEY, onSite);
    const another = await openBus("e", onSite);
    t.teardown(() => Promise.all([stranger.close(), another.close()]));
    const strangersOf = (bus: Bus) => bus.keyMismatches().map((nodeId) => nodeId[0]);
    await eventually("a knows of both", () => strangersOf(a).length === 2);
    await eventually(
      "they know of a and b",
      () => strangersOf(stranger).length >= 2 && strangersOf(another).length >= 2,
    );
    t.strictSame(strangersOf(a).sort(), ["d", "e"]);
    t.ok(strangersOf(another).includes("a"));
    t.ok(strangersOf(stranger).includes("a"));
    for (const bus of [stranger, another]) t.equal(bus.peers().size, 0);
    t.strictSame([...a.peers().keys()], [B]);
    t.equal(lines.filter((line) => line.includes("--key")).length, 1, "the advice is logged once");
    await Promise.all([stranger.close(), another.close()]);
    await eventually("they have gone", () => a.keyMismatches().length === 0);
  });

  await t.test("are not hidden by a message that a client retains in their name", async (t) => {
    const { client } = await rawClient(site.url, { clientId: `${B}-forger` });
    let message: Buffer = Buffer.alloc(0);
    client.on("message", (_topic, payload) => {
      message = payload;
    });
    await client.subscribeAsync(presenceTopic(CLUSTER, B));
    for (const payload of [Buffer.from("garbage"), Buffer.alloc(0)]) {
      await client.publishAsync(presenceTopic(CLUSTER, B), payload, { retain: true, qos: 1 });
      await eventually("b has corrected it", () => message.length > 100);
      message = Buffer.alloc(0);
    }
    t.equal(a.peers().get(B)?.up, true);
    client.end(true);
  });
  client.end(true);
});

t.test("a node's presence, replayed by a client of a broker", async (t) => {
  const b = await openBusWithKey("b", KEY);
  const cable = await Cable.to(urlOf(b));
  b.announce(presenceOf("b", cable.url));
  const { client, records } = await record(urlOf(b), A);
  const messages = (first: number) =>
    records.filter(({ topic, payload }) => topic === presenceTopic(CLUSTER, A) && payload[0] === first);
  const limits = { keepaliveS: 1 };
  const a = await openBusWithKey("a", KEY, { listen: null, seeds: [cable.url], limits });
  t.teardown(async () => {
    client.end(true);
    await Promise.all([a.close(), b.close()]);
    cable.cut();
  });
  const isUp = (): boolean => b.peers().get(A)?.up === true;
  /** Resolves once the broker, and therefore b, has received them all. */
  const repeat = async (payloads: readonly Buffer[]): Promise<void> => {
    for (const payload of payloads)
      await client.publishAsync(presenceTopic(CLUSTER, A), payload, { qos: 1, retain: true });
  };

  await t.test("does not take a live node down", async (t) => {
    await eventually("a is there", isUp);
    cable.stop("toBroker");
    await eventually("its will is published", () => messages(SIGNED_WILL).length > 0);
    cable.resume("toBroker");
    await eventually("a is back", isUp);
    const events: string[] = [];
    const stop = b.onPeer(({ kind }) => events.push(kind));
    const said = messages(ENCRYPTED_PRESENCE).length;
    await repeat(messages(SIGNED_WILL).map(({ payload }) => payload));
    await eventually("a corrects it for later subscribers", () => messages(ENCRYPTED_PRESENCE).length > said);
    stop();
    t.strictSame(events, []);
  });

  await t.test("does not bring a dead node back up", async (t) => {
    await a.close();
    await eventually("a is gone", () => !isUp());
    const past = messages(ENCRYPTED_PRESENCE).map(({ payload }) => payload);
    t.ok(past.length > 1);
    await repeat(past);
    t.notOk(isUp());
  });
});
