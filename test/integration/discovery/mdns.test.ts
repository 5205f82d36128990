import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { networkInterfaces } from "node:os";
import { setImmediate as nextTurn } from "node:timers/promises";
import t from "tap";
import { decodeMessage, encodeAnnouncement, QUERY } from "../../../agent/core/discovery/announcement.ts";
import { Discovery } from "../../../agent/core/discovery/discovery.ts";
import { Mdns, type MdnsOptions } from "../../../agent/core/discovery/mdns.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { systemRandom } from "../../../agent/platform/random.ts";
import { nodeIdOf, quietLogger } from "../../harness/bus/bus-fixture.ts";
import { hear, openLoopback, say, withoutMulticast } from "../../harness/bus/loopback-multicast.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { MemoryDirectory } from "../../harness/memory-directory.ts";
import { scopeFor, testContext, testScope } from "../../harness/test-scope.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const skip = await withoutMulticast();
/** The name is unique because other programs may use the same multicast group. */
const cluster = randomUUID();

async function startMdns(digit: string, over: Partial<MdnsOptions> = {}) {
  const scope = testScope(over.clock);
  const mdns = new Mdns({
    scope,
    nodeId: nodeIdOf(digit),
    cluster,
    host: "127.0.0.1",
    port: Number.parseInt(digit, 16),
    interfaces: networkInterfaces,
    onChange: () => undefined,
    clock: systemClock,
    random: systemRandom,
    logger: quietLogger,
    ...over,
  });
  await mdns.start();
  return Object.assign(mdns, { close: () => scope.close() });
}

const portsFoundBy = (mdns: Mdns) => mdns.brokers.map(({ url }) => new URL(url).port).sort();
const untilFound = (mdns: Mdns, ...ports: readonly string[]) =>
  until(`found ${ports}`, DEADLINE_MS, async () => (`${portsFoundBy(mdns)}` === `${ports}` ? true : null));

t.test("nodes of one cluster on one machine find each other", { skip }, async (t) => {
  const a = await startMdns("1");
  const b = await startMdns("2");
  const foreign = await startMdns("3", { cluster: `${cluster}-2` });
  const late = await startMdns("4");
  t.teardown(() => Promise.all([a.close(), b.close(), foreign.close()]));
  await Promise.all([untilFound(a, "2", "4"), untilFound(b, "1", "4"), untilFound(late, "1", "2")]);
  await late.close();
  await Promise.all([untilFound(a, "2"), untilFound(b, "1")]);
  t.strictSame(portsFoundBy(foreign), []);
});

t.test("Discovery stops trying the announced broker of a node that was removed", { skip }, async (t) => {
  const silent = await startMdns("a");
  t.teardown(() => silent.close());
  let tried: readonly string[] = [];
  const discovery = await Discovery.open({
    ...testContext(scopeFor(t)),
    mode: "mdns",
    nodeId: nodeIdOf("b"),
    cluster,
    directory: new MemoryDirectory(),
    bus: {
      brokerUrl: "mqtts://127.0.0.1:11",
      peers: () => new Map(),
      setFoundSeeds: (urls) => (tried = urls),
    },
  });
  discovery.setMembers(new Set([nodeIdOf("a"), nodeIdOf("b")]));
  await until("its broker is tried", DEADLINE_MS, async () => tried.includes("mqtts://127.0.0.1:10") || null);
  discovery.setMembers(new Set([nodeIdOf("b")]));
  t.strictSame(tried, []);
});

t.test("queries and responses do not flood the network", { skip }, async (t) => {
  const listener = await openLoopback();
  const clock = new ManualClock();
  const mdns = await startMdns("5", { clock });
  t.teardown(async () => {
    listener.close();
    await mdns.close();
  });
  const heard = (kind: "query" | "answer") =>
    hear(listener, (bytes) => {
      const message = decodeMessage(bytes);
      if (message?.kind === "answer" && message.cluster !== cluster) return null;
      return message?.kind === kind ? true : null;
    });

  await t.test("it queries immediately, and then at doubling intervals", async () => {
    for (const waitMs of [120, 1_000, 2_000, 4_000, 8_000]) {
      const asked = heard("query");
      clock.advance(waitMs);
      await asked;
    }
  });

  await t.test("it responds once a second, however many queries arrive", async (t) => {
    let answers = 0;
    listener.on("message", (bytes) => {
      const message = decodeMessage(bytes);
      if (message?.kind === "answer" && message.cluster === cluster) answers += 1;
    });
    for (let round = 0; round < 20; round++) {
      const arrived = once(listener, "message");
      say(listener, QUERY);
      await arrived;
      // A socket with more data is read first, so yield to give the others a turn.
      await nextTurn();
      clock.advance(120);
    }
    // Messages arrive in order, so this one marks the end.
    const last = hear(listener, (bytes) => (bytes.toString() === cluster ? true : null));
    say(listener, Buffer.from(cluster));
    await last;
    t.ok(answers >= 1 && answers <= 4, `${answers} in 2.4 seconds`);
  });

  await t.test(
    "malformed announcements, and those that point outside this machine, are ignored",
    async (t) => {
      const to = { nodeId: nodeIdOf("6"), cluster, port: 6, isGoodbye: false } as const;
      say(listener, encodeAnnouncement({ ...to, address: "10.0.0.1" }));
      say(listener, encodeAnnouncement({ ...to, address: "127.0.0.1" }).subarray(0, 60));
      say(listener, encodeAnnouncement({ ...to, address: "127.0.0.1", nodeId: nodeIdOf("7"), port: 7 }));
      await untilFound(mdns, "7");
      t.strictSame(portsFoundBy(mdns), ["7"]);
    },
  );
});

t.test("links that come and go, and a machine that cannot list its addresses", { skip }, async (t) => {
  const clock = new ManualClock();
  const listener = await openLoopback();
  let interfaces = (): ReturnType<typeof networkInterfaces> => ({});
  const lines: string[] = [];
  const mdns = await startMdns("8", {
    clock,
    interfaces: () => interfaces(),
    logger: { log: (_level, message) => lines.push(message) },
  });
  t.teardown(async () => {
    listener.close();
    await mdns.close();
  });
  const announced = hear(listener, (bytes) => {
    const message = decodeMessage(bytes);
    return message?.kind === "answer" && message.nodeId === nodeIdOf("8") ? true : null;
  });
  interfaces = () => {
    throw new Error("not permitted");
  };
  clock.advance(5_000);
  t.strictSame(lines, ["Failed to list this machine's network addresses."]);
  interfaces = networkInterfaces;
  // The socket opens between two of these steps.
  await until("it has a timer", DEADLINE_MS, async () => {
    clock.advance(1_000);
    return await Promise.race([announced, nextTurn(null)]);
  });
});
