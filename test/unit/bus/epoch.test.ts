import t from "tap";
import type { Bus } from "../../../agent/core/bus/bus.ts";
import { DEFAULT_BUS_LIMITS } from "../../../agent/core/bus/bus-limits.ts";
import { Epoch } from "../../../agent/core/bus/mesh/epoch.ts";
import { EPOCHS, isNewerEpoch, type PresenceMessage } from "../../../agent/core/bus/presence.ts";
import { presenceTopic } from "../../../agent/core/bus/topics.ts";
import {
  CLUSTER,
  cipherOf,
  eventually,
  meshed,
  nodeIdOf,
  openBus,
  presenceMessageOf,
  presenceOf,
  quietLogger,
  rawClient,
  urlOf,
} from "../../harness/bus/bus-fixture.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { testRandom } from "../../harness/test-random.ts";
import { testScope } from "../../harness/test-scope.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const A = nodeIdOf("a");
const B = nodeIdOf("b");
const { retakeMs, retakeAfterEndMs } = DEFAULT_BUS_LIMITS;

const ask = (from: Bus, to: string) =>
  from.request(to, "who", Buffer.alloc(0), { timeoutMs: 1_000 }).then(String, () => "nobody");

/** Resolves once each bus responds to the other. */
function hearEachOther(a: Bus, b: Bus): Promise<true> {
  return until("each answers the other", DEADLINE_MS, async () =>
    (await ask(a, B)) === "b" && (await ask(b, A)) === "a" ? true : null,
  );
}

t.test("a node that another agent has impersonated is heard again", async (t) => {
  const kept: number[] = [];
  const a = await openBus("a", {
    keepEpoch: async (epoch) => {
      kept.push(epoch);
    },
  });
  const b = await openBus("b", { seeds: [urlOf(a)] });
  t.teardown(() => Promise.all([a.close(), b.close()]));
  a.handle("who", () => Buffer.from("a"));
  b.handle("who", () => Buffer.from("b"));
  await meshed(a, b);
  await hearEachOther(a, b);

  await t.test("after a clone of it has run for a while", async () => {
    const copy = await openBus("a", { epoch: 1_000, seeds: [urlOf(b)] });
    copy.announce(presenceOf("copy", copy.brokerUrl));
    // Wait until the clone is heard. Otherwise it would leave without announcing it.
    await eventually("each knows of the other, and the copy is heard", () => {
      return a.duplicate !== null && copy.duplicate !== null && b.peers().get(A)?.presence?.name === "copy";
    });
    await copy.close();
    await hearEachOther(a, b);
    await eventually("the other one is known to have ended", () => a.duplicate === null);
  });

  await t.test("when a broker retains a process with a newer epoch", async (t) => {
    await a.close();
    const epoch = b.peers().get(A)?.epoch ?? 0;
    const { client } = await rawClient(urlOf(b), { clientId: `${A}-old` });
    const old = cipherOf("a").encryptPresence(presenceMessageOf("a", epoch + 1_000_000));
    await client.publishAsync(presenceTopic(CLUSTER, A), old, { qos: 1, retain: true });
    client.end(true);
    const next = await openBus("a", { seeds: [urlOf(b)] });
    next.handle("who", () => Buffer.from("a"));
    t.teardown(() => next.close());
    await hearEachOther(next, b);
    t.equal(next.duplicate, null, "there is no live duplicate");
  });
});

t.test("a clone that is still opening its storage yields to the running member", async (t) => {
  const a = await openBus("a");
  const b = await openBus("b", { seeds: [urlOf(a)] });
  t.teardown(() => Promise.all([a.close(), b.close()]));
  a.handle("who", () => Buffer.from("a"));
  b.handle("who", () => Buffer.from("b"));
  await meshed(a, b);
  a.announce({ ...presenceOf("a", a.brokerUrl), clusterId: "one", raft: { term: 1, leader: B } });

  const taken: number[] = [];
  const keepEpoch = async (epoch: number) => void taken.push(epoch);
  const copy = await openBus("a", { epoch: 1_000, seeds: [urlOf(b)], keepEpoch });
  t.teardown(() => copy.close());
  copy.announce({ ...presenceOf("copy", copy.brokerUrl), clusterId: "one", memberId: null, role: "spare" });
  await eventually("the clone has heard the member", () => copy.duplicate !== null);
  await hearEachOther(a, b);
  t.strictSame(taken, []);
});

t.test("Epoch", async (t) => {
  const start = (epoch: number, isMember = true) => {
    const clock = new ManualClock();
    const kept: number[] = [];
    const scope = testScope(clock);
    const own: Epoch = new Epoch({
      scope,
      epoch,
      limits: { retakeMs, retakeAfterEndMs },
      clock,
      random: testRandom,
      logger: quietLogger,
      keepEpoch: async (next) => {
        t.not(own.current, next, "the epoch is not used before it is durable");
        kept.push(next);
      },
      isMember: () => isMember,
      onTaken: () => undefined,
    });
    const body = { ...presenceOf("copy", "mqtt://10.0.0.8:1883"), clusterId: "c" };
    const say = async (of: number, up = true, isLive = true): Promise<void> => {
      const message: PresenceMessage = { nodeId: A, epoch: of, revision: 1, connection: 1, up, body };
      own.hear(message, isLive);
      await pass(0);
    };
    /** Advances the time and runs the timers that are due. */
    const pass = async (ms: number): Promise<void> => {
      clock.advance(ms);
      await new Promise((resolve) => setImmediate(resolve));
    };
    return { own, kept, say, pass, clock };
  };

  await t.test("overtakes a newer epoch immediately, and then at a limited rate", async (t) => {
    const { own, kept, say, pass } = start(5);
    await say(9);
    t.equal(kept.length, 1);
    t.ok(isNewerEpoch(own.current, 9));
    t.strictSame(own.duplicate, { name: "copy", address: "mqtt://10.0.0.8:1883" });
    for (let second = 0; second < 600; second++) {
      if (!own.isOvertaken) await say(own.current + 1);
      await pass(1_000);
    }
    t.equal(kept.length, 1 + 600_000 / retakeMs);
  });

  await t.test("takes the identity back soon after the duplicate has exited", async (t) => {
    const { own, say, pass } = start(5);
    await say(9);
    const other = own.current + 1;
    await say(other);
    t.equal(own.isOvertaken, true);
    await say(other, false);
    await pass(retakeAfterEndMs);
    t.equal(own.isOvertaken, false);
    t.equal(own.duplicate, null);
  });

  await t.test("detects that the duplicate has exited, whatever epoch it has taken since", async (t) => {
    const { own, say } = start(5);
    await say(9);
    t.not(own.duplicate, null);
    await say(own.current + 1, false);
    t.equal(own.duplicate, null);
  });

  await t.test("a new node yields to a live member, but not to a retained presence", async (t) => {
    const living = start(5, false);
    await living.say(9);
    t.equal(living.own.isOvertaken, true);
    await living.pass(retakeMs);
    t.equal(living.own.isOvertaken, false);
    const remembered = start(5, false);
    await remembered.say(9, true, false);
    t.equal(remembered.own.isOvertaken, false);
    t.equal(remembered.own.duplicate, null);
  });

  await t.test("forgets the duplicate once it stops competing", async (t) => {
    const { own, say, pass } = start(5);
    await say(9);
    await pass(3 * retakeMs);
    t.equal(own.duplicate, null);
  });

  await t.test("a stranger cannot announce an epoch that has no successor", async (t) => {
    const { own, say } = start(EPOCHS - 2);
    await say(EPOCHS - 1);
    t.ok(own.current < EPOCHS / 2);
    t.equal(own.isOvertaken, false);
    t.ok(isNewerEpoch(own.current, EPOCHS - 1));
  });

  await t.test("retries if the epoch cannot be persisted", async (t) => {
    const clock = new ManualClock();
    let tries = 0;
    const scope = testScope(clock);
    const own = new Epoch({
      scope,
      epoch: 5,
      limits: { retakeMs, retakeAfterEndMs },
      clock,
      random: testRandom,
      logger: quietLogger,
      keepEpoch: async () => {
        tries += 1;
        if (tries === 1) throw new Error("ENOSPC");
      },
      isMember: () => true,
      onTaken: () => undefined,
    });
    own.hear({ nodeId: A, epoch: 9, revision: 1, connection: 1, up: false, body: null }, false);
    for (const ms of [0, retakeMs]) {
      clock.advance(ms);
      await new Promise((resolve) => setImmediate(resolve));
    }
    t.equal(tries, 2);
    t.equal(own.isOvertaken, false);
    void scope.close();
    t.equal(clock.timers, 0);
  });
});
