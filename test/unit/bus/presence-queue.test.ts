import { t } from "tap";
import { SIGNED_WILL } from "../../../agent/core/bus/encryption/cluster-cipher.ts";
import { PresenceQueue } from "../../../agent/core/bus/mesh/heard-presence.ts";
import { presenceTopic } from "../../../agent/core/bus/topics.ts";
import { publicKeyOf } from "../../../agent/platform/crypto/identity-key.ts";
import {
  CLUSTER,
  eventually,
  identityOf,
  nextPeerEvent,
  openBus,
  presenceOf,
  rawClient,
  urlOf,
} from "../../harness/bus/bus-fixture.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { testScope } from "../../harness/test-scope.ts";

const FLOOD = 6_000;

t.test("PresenceQueue", async (t) => {
  const clock = new ManualClock();
  const read: string[] = [];
  const queue = new PresenceQueue({
    scope: testScope(clock),
    isKnown: (nodeId) => nodeId.startsWith("known"),
    read: ({ nodeId, payload }) => {
      read.push(`${nodeId} ${payload}`);
      clock.jump(1);
    },
  });
  const add = (nodeId: string, text: string | number): void =>
    queue.add({ nodeId, payload: Buffer.from(`${text}`), isLive: true });

  await t.test("processes a presence immediately after a quiet period", async (t) => {
    for (let nth = 0; nth < 100; nth++) add("known a", nth);
    t.equal(read.length, 100);
  });

  await t.test(
    "spends a twentieth of the time on the newest presence of each node, known nodes first",
    async (t) => {
      for (let nth = 0; nth < 10_000; nth++) {
        add(`stranger ${nth}`, nth);
        add(`known ${nth % 2 === 0 ? "a" : "b"}`, nth);
      }
      read.length = 0;
      clock.advance(59);
      t.strictSame(read, ["known b 9999", "known a 9998", "stranger 9936 9936"]);
      clock.advance(10_000);
      t.equal(read.length, 66, "and only a few from unknown nodes");
      t.equal(clock.timers, 0);
    },
  );

  await t.test("close() drops the queue", async (t) => {
    for (let nth = 0; nth < 200; nth++) add("known a", nth);
    read.length = 0;
    queue.clear();
    clock.advance(10_000);
    t.strictSame(read, []);
  });
});

t.test("a flood of forged presence is not verified message by message", async (t) => {
  const b = await openBus("b");
  const a = await openBus("a", { listen: null, seeds: [urlOf(b)] });
  const { identity, nodeId } = identityOf("a");
  const { client } = await rawClient(urlOf(b), { clientId: `${nodeId}-x` });
  t.teardown(async () => {
    client.end(true);
    await Promise.all([a.close(), b.close()]);
  });
  a.announce(presenceOf("a", null));
  await eventually("a is there", () => b.peers().size === 1);
  const known = b.counters().droppedPresence;
  // The key is right but the signature is wrong, so rejecting it takes a full verification.
  const forged = Buffer.concat([Buffer.from([SIGNED_WILL]), publicKeyOf(identity), Buffer.alloc(300)]);
  const topic = presenceTopic(CLUSTER, nodeId);
  for (let nth = 1; nth < FLOOD; nth++) client.publish(topic, forged);
  await client.publishAsync(topic, forged, { qos: 1 });
  await eventually("a forgery is rejected", () => b.counters().droppedPresence > known);
  const changed = nextPeerEvent(b, ({ peer }) => peer.presence?.name === "renamed");
  a.announce(presenceOf("renamed", null));
  t.ok(await changed, "and the node is heard");
  const read = b.counters().droppedPresence - known;
  t.ok(read < FLOOD / 2, `${read} of ${FLOOD} were read`);
});
