import { randomBytes } from "node:crypto";
import t from "tap";
import { PresenceProbes } from "../../../agent/core/bus/mesh/presence-probes.ts";
import { inboxTopic, presenceTopic } from "../../../agent/core/bus/topics.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { ringOf } from "../../../agent/platform/crypto/cluster-key.ts";
import {
  CLUSTER,
  cipherOf,
  eventually,
  identityOf,
  nextPeerEvent,
  nodeIdOf,
  openBus,
  openBusWithKey,
  openTestBus,
  presenceMessageOf,
  presenceOf,
  quietLogger,
  rawClient,
} from "../../harness/bus/bus-fixture.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { SiteBroker } from "../../harness/site-broker.ts";
import { testRandom } from "../../harness/test-random.ts";
import { testScope } from "../../harness/test-scope.ts";
import { reportTime } from "../../harness/time-goal.ts";

const [A, B, C] = ["a", "b", "c"].map(nodeIdOf) as [string, string, string];

t.test("nodes whose presence a site broker retains", async (t) => {
  const site = await SiteBroker.open();
  const url = `mqtt://127.0.0.1:${site.port}`;
  const clusterKey = randomBytes(32);
  const onSite = { listen: null, seeds: [url] } as const;
  t.teardown(() => site.close());

  await t.test("count as up once they have responded", async (t) => {
    const b = await openBusWithKey("b", clusterKey, onSite);
    t.teardown(() => b.close());
    await eventually("b is linked", () => b.links()[0]?.up === true);
    const { identity, nodeId } = identityOf("a");
    const idOfB = identityOf("b").nodeId;
    const a = await openTestBus({
      cluster: CLUSTER,
      nodeId,
      epoch: 1,
      keepEpoch: async () => undefined,
      ...onSite,
      identity,
      ring: ringOf(clusterKey),
      clock: systemClock,
      random: testRandom,
      logger: quietLogger,
    });
    t.teardown(() => a.close());
    await eventually("a has heard of b", () => a.peers().get(idOfB)?.presence?.name === "b");
    t.equal(a.peers().get(idOfB)?.up, false, "which cannot respond to a node that it does not know");
    const startMs = performance.now();
    const isUp = nextPeerEvent(a, ({ kind, nodeId }) => kind === "up" && nodeId === idOfB);
    a.announce(presenceOf("a", null));
    await isUp;
    reportTime(t, 5_000, performance.now() - startMs, "the peer is up");
    b.handle("echo", (_from, body) => body);
    t.strictSame(
      Buffer.from(await a.request(idOfB, "echo", Buffer.from("x"), { timeoutMs: 5_000 })),
      Buffer.from("x"),
    );
  });

  await t.test("are down while silent, whatever is retained, and up once they send something", async (t) => {
    const { client } = await rawClient(url);
    t.teardown(() => client.end(true));
    const packet = cipherOf("c").encryptPresence(presenceMessageOf("c"));
    const say = () => client.publishAsync(presenceTopic(CLUSTER, C), packet, { qos: 1, retain: true });
    await say();
    // The broker still holds the last wills of epoch 1.
    const b = await openBus("b", { ...onSite, epoch: 2 });
    const a = await openBus("a", { ...onSite, epoch: 2 });
    t.teardown(() => Promise.all([a.close(), b.close()]));
    await eventually(
      "a and b have met",
      () => a.peers().get(B)?.up === true && b.peers().get(A)?.up === true,
    );
    await eventually("a has heard of c", () => a.peers().has(C));
    t.match(a.peers().get(C), { up: false, presence: { name: "c" } });
    t.ok((a.awayMs(C) ?? -1) >= 0);
    t.notOk(a.send(C, "x", Buffer.alloc(1)), "there is no route to it");
    // Anyone who recorded this presence could replay it, so c gets probed.
    const isAsked = new Promise((resolve) => client.once("message", resolve));
    await client.subscribeAsync(inboxTopic(CLUSTER, C));
    await say();
    await isAsked;
    t.match([a.peers().get(C), b.peers().get(C)], [{ up: false }, { up: false }]);
    const c = await openBus("c", { ...onSite, epoch: 2 });
    t.teardown(() => c.close());
    await eventually("c is up", () => a.peers().get(C)?.up === true && b.peers().get(C)?.up === true);
  });
});

t.test(
  "PresenceProbes probes each node once, then backs off, and stops after the last response",
  async (t) => {
    const clock = new ManualClock();
    const claims = new Set([
      { nodeId: A, broker: "h1" },
      { nodeId: A, broker: "h2" },
      { nodeId: B, broker: "h1" },
    ]);
    const asked: string[] = [];
    const scope = testScope(clock);
    const probes = new PresenceProbes({
      scope,
      claims: () => claims,
      probe: ({ nodeId, broker }) => {
        asked.push(`${nodeId[0]} ${broker}`);
      },
      random: testRandom,
    });
    for (let time = 0; time < 3; time++) probes.begin();
    clock.advance(0);
    t.strictSame(asked.splice(0), ["a h1", "a h2", "b h1"]);
    for (const claim of claims) if (claim.nodeId === A) claims.delete(claim);
    clock.advance(50);
    t.strictSame(asked.splice(0), ["b h1"], "a has responded");
    clock.advance(3_600_000);
    t.ok(asked.length < 140, "one in half a minute at most");
    claims.clear();
    clock.advance(60_000);
    t.equal(clock.timers, 0);
    void scope.close();
  },
);
