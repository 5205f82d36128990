import type { Test } from "tap";
import t from "tap";
import type { Bus } from "../../../agent/core/bus/bus.ts";
import { newBusCounters } from "../../../agent/core/bus/bus-counters.ts";
import { DEFAULT_BUS_LIMITS } from "../../../agent/core/bus/bus-limits.ts";
import { Datagrams } from "../../../agent/core/bus/datagrams/datagrams.ts";
import {
  chooseRoutes,
  PathConfirmations,
  PathHealth,
  type PathState,
  type Route,
} from "../../../agent/core/bus/datagrams/paths.ts";
import { ENVELOPE } from "../../../agent/core/bus/envelope.ts";
import { inboxTopic, presenceTopic } from "../../../agent/core/bus/topics.ts";
import {
  Cable,
  CLUSTER,
  cipherOf,
  encodePlain,
  encrypted,
  eventually,
  nodeIdOf,
  openBus,
  presenceMessageOf,
  presenceOf,
  rawClient,
  urlOf,
} from "../../harness/bus/bus-fixture.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { testScope } from "../../harness/test-scope.ts";
import { reportTime } from "../../harness/time-goal.ts";

const A = nodeIdOf("a");
const B = nodeIdOf("b");
const HEARTBEAT_MS = 150;
const ELECTION_MS = 900;
const LIMITS = { silenceMs: 450, silenceMsMax: 3_000, probeMs: 900 };

t.test("PathHealth", async (t) => {
  await t.test(
    "state() is silent once a confirmation is overdue, and due for a retry much later",
    async (t) => {
      const health = new PathHealth(LIMITS);
      t.equal(health.state(B, 1, 0), "untried");
      health.sent(B, 1, 0);
      t.equal(health.state(B, 1, 450), "untried");
      health.sent(B, 1, 400);
      t.equal(health.state(B, 1, 451), "silent", "sending more does not extend the deadline");
      t.equal(health.state(B, 2, 451), "untried");
      t.equal(health.state(A, 1, 451), "untried");
      t.equal(health.state(B, 1, 1_300), "due");
      health.sent(B, 1, 1_300);
      t.equal(health.state(B, 1, 1_301), "silent");
      health.confirmed(B, [1], 1_310);
      t.equal(health.state(B, 1, 1_310), "proven");
      t.equal(health.state(B, 1, 60_000), "untried", "an unused path is not silent");
    },
  );

  await t.test("a path that is slow but makes progress is not silent", async (t) => {
    const health = new PathHealth(LIMITS);
    const states = new Set<PathState>();
    for (let nowMs = 0; nowMs < 60_000; nowMs += 10) {
      health.sent(B, 1, nowMs);
      // Confirm a datagram that was sent much earlier.
      if (nowMs % 400 === 390) health.confirmed(B, [1], nowMs);
      states.add(health.state(B, 1, nowMs));
    }
    t.strictSame([...states], ["untried", "proven"]);
  });

  await t.test(
    "the timeout grows with the confirmation latency up to its limit, and ignores outages",
    async (t) => {
      const health = new PathHealth(LIMITS);
      health.sent(B, 1, 0);
      health.confirmed(B, [1], 400);
      health.sent(B, 1, 1_000);
      t.equal(health.state(B, 1, 1_800), "untried");
      t.equal(health.state(B, 1, 1_801), "silent");
      health.sent(B, 1, 60_000);
      health.confirmed(B, [1], 60_100);
      health.sent(B, 1, 60_200);
      t.equal(health.state(B, 1, 61_100), "due");
      health.confirmed(B, [1], 61_110);
      for (let nowMs = 70_000; nowMs < 70_000 + 50 * 2_900; nowMs += 2_900) {
        health.sent(B, 2, nowMs);
        health.confirmed(B, [2], nowMs + 2_900);
      }
      health.sent(B, 2, 400_000);
      t.equal(health.state(B, 2, 403_000), "untried");
      t.equal(health.state(B, 2, 403_001), "due");
    },
  );

  await t.test("a path is not proven by a confirmation from before another path fell silent", async (t) => {
    const health = new PathHealth(LIMITS);
    health.sent(B, 2, 0);
    health.confirmed(B, [2], 10);
    health.sent(B, 1, 20);
    t.equal(health.state(B, 1, 500), "silent");
    t.equal(health.state(B, 2, 500), "untried", "the same fault may have hit it");
    health.sent(B, 2, 500);
    health.confirmed(B, [2], 510);
    health.sent(B, 1, 1_000);
    t.equal(health.state(B, 2, 1_000), "proven", "a retry of the silent path does not undo a later proof");
  });

  await t.test("forgetPath() and forgetNode() reset the state", async (t) => {
    const health = new PathHealth(LIMITS);
    for (const path of [1, 2]) health.sent(B, path, 0);
    health.forgetPath(1);
    t.strictSame(
      [1, 2].map((path) => health.state(B, path, 500)),
      ["untried", "silent"],
    );
    health.forgetNode(B);
    t.equal(health.state(B, 2, 500), "untried");
  });
});

t.test("chooseRoutes()", async (t) => {
  const choose = (...states: readonly PathState[]) => {
    const routes = states.map((_, path): Route => ({ path, send: () => true, backlogBytes: () => 0 }));
    const state = ({ path }: Route) => states[path] ?? "untried";
    // The second path is the least recently used.
    const sentMs = ({ path }: Route) => (path === 1 ? 100 : 200);
    const { routes: chosen, isDetour } = chooseRoutes(routes, { state, sentMs });
    t.equal(isDetour, states[0] === "silent" || states[0] === "due");
    return chosen.map(({ path }) => path);
  };
  t.strictSame(choose(), [], "no route");
  t.strictSame(choose("untried", "proven"), [0], "the shortest");
  t.strictSame(choose("silent", "proven", "untried"), [1], "a detour that works");
  t.strictSame(choose("silent", "untried", "untried", "proven", "proven"), [1, 2, 3], "until one is proven");
  t.strictSame(choose("silent", "due", "proven"), [1, 2], "a silent path is retried with a duplicate");
  t.strictSame(choose("due", "untried"), [0, 1]);
  t.strictSame(choose("silent", "silent", "silent"), [1], "if all are silent, they take turns");
});

t.test("PathConfirmations", async (t) => {
  const open = () => {
    const clock = new ManualClock();
    const limits = { confirmDelayMs: 200, sendersMax: 2, linksMax: 2 };
    const confirmed: string[] = [];
    const scope = testScope(clock);
    const heard: PathConfirmations = new PathConfirmations({
      scope,
      limits,
      clock,
      confirm: (nodeId) => confirmed.push(`${clock.nowMs()} ${nodeId[0]} ${heard.take(nodeId).join()}`),
    });
    return { clock, confirmed, heard };
  };

  await t.test("paths that take() has returned in time are not confirmed again", async (t) => {
    const { clock, confirmed, heard } = open();
    heard.note(B, 3);
    heard.note(B, 3);
    heard.note(B, 1);
    clock.advance(100);
    t.strictSame(heard.take(B), [3, 1]);
    t.strictSame(heard.take(B), []);
    clock.advance(10_000);
    t.strictSame(confirmed, []);
    t.equal(clock.timers, 0, "no timer runs while nothing is received");
  });

  await t.test("paths that were not taken are confirmed when due, separately for each node", async (t) => {
    const { clock, confirmed, heard } = open();
    heard.note(B, 3);
    clock.advance(50);
    heard.note(A, 1);
    clock.advance(50);
    heard.take(B);
    clock.advance(50);
    heard.note(B, 4);
    clock.advance(10_000);
    t.strictSame(confirmed, ["250 a 1", "350 b 4"]);
    t.equal(clock.timers, 0);
  });

  await t.test("limits the state that a stranger can make it keep", async (t) => {
    const { clock, confirmed, heard } = open();
    for (let path = 0; path < 100; path++) heard.note(B, path);
    t.strictSame(heard.take(B), [0, 1, 2]);
    for (const digit of "abcdef") heard.note(nodeIdOf(digit), 0);
    clock.advance(10_000);
    t.strictSame(confirmed, ["200 a 0", "200 b 0"]);
  });
});

const cipherOfA = cipherOf("a");
const cipherOfB = cipherOf("b");
cipherOfA.decryptPresence(B, cipherOfB.encryptPresence(presenceMessageOf("b")));
cipherOfB.decryptPresence(A, cipherOfA.encryptPresence(presenceMessageOf("a")));
const ofA = { cipher: cipherOfA, onDecryptFailed: () => undefined, onHeard: () => undefined };

t.test(
  "Datagrams on a detour duplicate small ones until a path is proven, and send a large one once",
  async (t) => {
    const clock = new ManualClock();
    const taken: number[] = [];
    const routes = [0, 1, 2].map((path): Route => {
      return { path, send: () => taken.push(path) > 0, backlogBytes: () => 0 };
    });
    const scope = testScope(clock);
    const datagrams = new Datagrams({
      scope,
      cluster: CLUSTER,
      epoch: { current: 1 },
      limits: DEFAULT_BUS_LIMITS,
      clock,
      counters: newBusCounters(),
      routesTo: () => routes,
      health: new PathHealth(DEFAULT_BUS_LIMITS),
      ...ofA,
    });
    t.teardown(() => scope.close());
    const routesOf = (bytes: number): readonly number[] => {
      taken.length = 0;
      datagrams.send(B, "x", Buffer.alloc(bytes));
      return [...taken];
    };
    const { copyBytesMax, silenceMs } = DEFAULT_BUS_LIMITS;
    t.strictSame(routesOf(1), [0]);
    clock.advance(silenceMs + 1);
    t.strictSame(routesOf(copyBytesMax), [1, 2]);
    t.strictSame(routesOf(copyBytesMax + 1), [2]);
    const common = { epoch: 1, seq: 0, path: 0, kind: "y", body: Buffer.alloc(0), fragment: null };
    datagrams.receive(encrypted(cipherOfB, A, ENVELOPE.encode({ ...common, heard: [1] })));
    t.strictSame(routesOf(copyBytesMax), [1], "proven");
    t.strictSame(routesOf(copyBytesMax + 1), [1]);
  },
);

t.test("Datagrams do not confirm the last one of an exchange, except on a detour", async (t) => {
  const clock = new ManualClock();
  const open = (nodeId: string, deliver: (packet: Buffer, path: number) => boolean) => {
    const counters = newBusCounters();
    const scope = testScope(clock);
    const datagrams = new Datagrams({
      scope,
      cluster: CLUSTER,
      epoch: { current: 1 },
      limits: DEFAULT_BUS_LIMITS,
      clock,
      counters,
      routesTo: () =>
        [0, 1].map(
          (path): Route => ({ path, send: (_, packet) => deliver(packet, path), backlogBytes: () => 0 }),
        ),
      health: new PathHealth(DEFAULT_BUS_LIMITS),
      ...ofA,
      cipher: nodeId === A ? cipherOfA : cipherOfB,
    });
    datagrams.handle("x", () => undefined);
    return { datagrams, counters };
  };
  let deadPath: number | null = null;
  const a = open(A, (packet, path): boolean => path === deadPath || b.datagrams.receive(packet));
  const b = open(B, (packet): boolean => a.datagrams.receive(packet));
  const send = (isLast: boolean) => {
    a.datagrams.send(B, "x", Buffer.alloc(1), { isLast });
    clock.advance(1_000);
    return { received: b.counters.received, confirmed: b.counters.sent, detoured: a.counters.detoured };
  };
  send(true);
  t.strictSame(send(true), { received: 2, confirmed: 0, detoured: 0 });
  deadPath = 0;
  send(false);
  t.strictSame(send(true), { received: 3, confirmed: 1, detoured: 1 });
  deadPath = null;
  send(true);
  t.strictSame(send(true), { received: 5, confirmed: 2, detoured: 2 }, "back on the direct path");
});

t.test("Datagrams count no drop when there is no path for a confirmation", async (t) => {
  const clock = new ManualClock();
  const counters = newBusCounters();
  const scope = testScope(clock);
  const datagrams = new Datagrams({
    scope,
    cluster: CLUSTER,
    epoch: { current: 1 },
    limits: DEFAULT_BUS_LIMITS,
    clock,
    counters,
    routesTo: () => [],
    health: new PathHealth(DEFAULT_BUS_LIMITS),
    ...ofA,
  });
  t.teardown(() => scope.close());
  datagrams.handle("y", () => undefined);
  const common = { epoch: 1, seq: 0, path: 0, kind: "y", body: Buffer.alloc(0), fragment: null };
  datagrams.receive(encrypted(cipherOfB, A, ENVELOPE.encode({ ...common, heard: [] })));
  clock.advance(DEFAULT_BUS_LIMITS.confirmDelayMs + 1);
  t.strictSame(counters, { ...newBusCounters(), received: 1 });
});

t.test("Datagrams keep an early one until its own sender's presence arrives", async (t) => {
  const cipher = cipherOf("a");
  const sender = cipherOf("b");
  const counters = newBusCounters();
  const scope = testScope();
  const datagrams = new Datagrams({
    scope,
    ...ofA,
    cluster: CLUSTER,
    epoch: { current: 1 },
    limits: DEFAULT_BUS_LIMITS,
    clock: new ManualClock(),
    counters,
    cipher,
    routesTo: () => [],
    health: new PathHealth(DEFAULT_BUS_LIMITS),
  });
  t.teardown(() => scope.close());
  datagrams.handle("y", () => undefined);
  sender.decryptPresence(A, cipher.encryptPresence(presenceMessageOf("a")));
  datagrams.receive(encrypted(sender, A, encodePlain(1, 0, "y", Buffer.alloc(0), null)));
  cipher.decryptPresence(nodeIdOf("c"), cipherOf("c").encryptPresence(presenceMessageOf("c")));
  datagrams.retryEarly();
  t.equal(counters.received, 0);
  cipher.decryptPresence(B, sender.encryptPresence(presenceMessageOf("b")));
  datagrams.retryEarly();
  t.equal(counters.received, 1);
});

/** Links a and b to each other through `Cable` relays, and both of them to c. */
async function openTriangle(t: Test) {
  const c = await openBus("c");
  const a = await openBus("a", { seeds: [urlOf(c)] });
  const b = await openBus("b", { seeds: [urlOf(c)] });
  const toA = await Cable.to(urlOf(a));
  const toB = await Cable.to(urlOf(b));
  t.teardown(async () => {
    toA.cut();
    toB.cut();
    await Promise.all([a.close(), b.close(), c.close()]);
  });
  a.announce(presenceOf("a", toA.url));
  b.announce(presenceOf("b", toB.url));
  const isLinked = (bus: Bus, url: string) =>
    bus.links().some((link) => link.url === url && link.up && link.nodeId !== null);
  await eventually(
    "a and b are linked through the cables only",
    () => isLinked(a, toB.url) && isLinked(b, toA.url) && [a, b].every((bus) => bus.links().length === 2),
  );
  return { a, b, toA, toB };
}

/** Simulates the heartbeats of an idle cluster: `leader` sends, and `follower` responds. */
function beat(t: Test, leader: Bus, leaderId: string, follower: Bus, followerId: string) {
  const heard = { follower: [] as number[], leader: [] as number[] };
  follower.onDatagram("beat", () => {
    heard.follower.push(performance.now());
    follower.send(leaderId, "answer", Buffer.alloc(20));
  });
  leader.onDatagram("answer", () => heard.leader.push(performance.now()));
  const timer = setInterval(() => leader.send(followerId, "beat", Buffer.alloc(20)), HEARTBEAT_MS);
  t.teardown(() => clearInterval(timer));
  return heard;
}

t.test("a connection that stays open and carries nothing", async (t) => {
  for (const { name, stop } of [
    {
      name: "from a to b",
      stop: [
        ["toB", "toBroker"],
        ["toA", "fromBroker"],
      ],
    },
    {
      name: "from b to a",
      stop: [
        ["toA", "toBroker"],
        ["toB", "fromBroker"],
      ],
    },
  ] as const) {
    await t.test(
      `${name} is bypassed before the election timeout, and used again once it recovers`,
      async (t) => {
        const { a, b, ...cables } = await openTriangle(t);
        const heard = beat(t, a, A, b, B);
        await eventually("both are heard", () => heard.leader.length >= 3);
        for (const [cable, direction] of stop) cables[cable].stop(direction);
        const stoppedMs = performance.now();
        const gaps = (times: readonly number[]) =>
          times.slice(1).map((atMs, nth) => atMs - (times[nth] ?? atMs));
        await eventually("heard for a while on the detour", () =>
          [heard.follower, heard.leader].every(
            (times) => times.filter((at) => at > stoppedMs + 1_500).length > 3,
          ),
        );
        const worst = [heard.follower, heard.leader].map((times) => Math.max(...gaps(times)));
        reportTime(t, 2 * ELECTION_MS, Math.max(...worst), "longest silence");
        t.ok(
          a.links().every(({ up }) => up),
          "MQTT has not noticed anything yet",
        );

        for (const [cable, direction] of stop) cables[cable].resume(direction);
        let detoured = [a, b].map((bus) => bus.counters().detoured).join();
        t.not(detoured, "0,0");
        let straightSince = heard.leader.length;
        const resumedMs = performance.now();
        let straightMs = resumedMs;
        await eventually("ten beats without a detour", () => {
          const now = [a, b].map((bus) => bus.counters().detoured).join();
          if (now !== detoured) {
            straightSince = heard.leader.length;
            straightMs = performance.now();
          }
          detoured = now;
          return heard.leader.length >= straightSince + 10;
        });
        t.comment(`last detour ${(straightMs - resumedMs).toFixed(0)} ms after it recovered`);
      },
    );
  }
});

t.test("confirmations add no messages to a node's heartbeats", async (t) => {
  const { a, b } = await openTriangle(t);
  const heard = beat(t, a, A, b, B);
  await eventually("both are heard", () => heard.leader.length >= 3);
  const before = [a, b].map((bus) => bus.counters().sent);
  const beats = heard.leader.length;
  await eventually("ten beats", () => heard.leader.length >= beats + 10);
  const sent = [a, b].map((bus, nth) => bus.counters().sent - (before[nth] ?? 0));
  t.comment(`${sent.join(" and ")} datagrams for ${heard.leader.length - beats} beats`);
  for (const count of sent) t.ok(count <= heard.leader.length - beats + 2);
  t.ok(DEFAULT_BUS_LIMITS.confirmDelayMs > HEARTBEAT_MS);
});

t.test("a burst from one broker does not starve the others", async (t) => {
  const broker = await openBus("b");
  const cable = await Cable.to(urlOf(broker));
  const a = await openBus("a", { listen: null, seeds: [cable.url] });
  const { client } = await rawClient(urlOf(broker), { clientId: `${B}-x` });
  t.teardown(async () => {
    client.end(true);
    cable.cut();
    await Promise.all([a.close(), broker.close()]);
  });
  await eventually("a is linked", () => a.links()[0]?.up === true);
  cable.stop("fromBroker");
  for (let nth = 0; nth < 3_000; nth++) client.publish(inboxTopic(CLUSTER, A), Buffer.alloc(9, 255));
  await client.publishAsync(presenceTopic(CLUSTER, B), "after all that", { qos: 1 });
  const heard = (): number => a.counters().droppedMalformed;
  let most = 0;
  let known = heard();
  const tick = (): void => {
    most = Math.max(most, heard() - known);
    known = heard();
    if (known < 3_000) setImmediate(tick);
  };
  tick();
  cable.resume("fromBroker");
  await eventually("all is heard", () => known >= 3_000);
  t.ok(most <= 128, `${most} in one turn`);
});
