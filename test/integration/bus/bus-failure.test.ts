import t from "tap";
import type { PresenceMessage } from "../../../agent/core/bus/presence.ts";
import { presenceTopic } from "../../../agent/core/bus/topics.ts";
import { isTrivetError } from "../../../agent/platform/trivet-error.ts";
import {
  Cable,
  ChildNode,
  CLUSTER,
  cipherOf,
  eventually,
  meshed,
  nextPeerEvent,
  nodeIdOf,
  openBus,
  presenceMessageOf,
  presenceOf,
  rawClient,
  urlOf,
} from "../../harness/bus/bus-fixture.ts";
import { reportTime } from "../../harness/time-goal.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const F = nodeIdOf("f");

t.test("a node killed with SIGKILL", async (t) => {
  const a = await openBus("a");
  const b = await openBus("b", { seeds: [urlOf(a)] });
  let child = await ChildNode.start("f", 1, [urlOf(a)]);
  t.teardown(async () => {
    child.process.kill("SIGKILL");
    await Promise.all([a.close(), b.close()]);
  });
  const linkedToChild = () =>
    [a, b].every((bus) => bus.links().some((link) => link.up && link.nodeId === F)) &&
    [a, b].every((bus) => bus.peers().get(F)?.up === true);
  await meshed(a, b);
  await eventually("all linked to the child", linkedToChild);
  // Once this request returns, the presence from its broker has arrived too.
  await b.request(F, "echo", Buffer.alloc(0), { timeoutMs: DEADLINE_MS });

  await t.test(
    "is suspected and down within milliseconds, and pending requests reject with peer-down",
    async (t) => {
      const kinds: string[] = [];
      const stop = b.onPeer((event) => kinds.push(`${event.kind} ${event.nodeId[0]}`));
      const suspected = nextPeerEvent(b, (event) => event.kind === "suspect").then(() => performance.now());
      const down = nextPeerEvent(b, (event) => event.kind === "down").then(() => performance.now());
      const request = b.request(F, "hang", Buffer.alloc(0), { timeoutMs: DEADLINE_MS });
      const rejected = t.rejects(request, { code: "peer-down" });
      const killedMs = await child.kill();
      const [suspectedMs, downMs] = await Promise.all([suspected, down]);
      await rejected;
      stop();
      t.strictSame(kinds, ["suspect f", "down f"]);
      reportTime(t, 500, downMs - killedMs, "SIGKILL to down");
      t.comment(
        `SIGKILL to suspect ${(suspectedMs - killedMs).toFixed(1)} ms, to down ${(downMs - killedMs).toFixed(1)} ms`,
      );
    },
  );

  await t.test("is up again, and linked, when it restarts with a higher epoch", async (t) => {
    const up = nextPeerEvent(a, (event) => event.kind === "up" && event.nodeId === F);
    const startMs = performance.now();
    child = await ChildNode.start("f", 2, [urlOf(a)]);
    t.equal((await up).peer.epoch, 2);
    await eventually("linked again", linkedToChild);
    t.comment(`process start to linked everywhere: ${(performance.now() - startMs).toFixed(0)} ms`);
    const answer = await b.request(F, "echo", Buffer.from("back"), { timeoutMs: DEADLINE_MS });
    t.equal(Buffer.from(answer).toString(), "back");
  });

  await t.test("is not taken down by a late will of its older epoch", async (t) => {
    const { client } = await rawClient(urlOf(a), { clientId: `${F}-late` });
    const cipher = cipherOf("f");
    const late = cipher.encryptPresence({ ...presenceMessageOf("f"), revision: 9, up: false });
    const events: string[] = [];
    const stop = a.onPeer((event) => events.push(event.kind));
    await client.publishAsync(presenceTopic(CLUSTER, F), late, { qos: 1, retain: true });
    // A late subscriber gets the retained message, so the node itself must correct it.
    let retained: PresenceMessage | null = null;
    client.on("message", (_topic, payload) => {
      const opened = cipher.decryptPresence(F, payload);
      retained = typeof opened === "string" ? null : opened;
    });
    await client.subscribeAsync(presenceTopic(CLUSTER, F));
    await eventually("the node has corrected it", () => retained?.up === true && retained.epoch === 2);
    stop();
    t.notOk(events.includes("down"));
    t.notOk(events.includes("suspect"));
    t.equal(a.peers().get(F)?.epoch, 2);
    client.end(true);
  });

  await t.test("that restarts before its death is noticed goes down and up", async (t) => {
    const kinds: string[] = [];
    const stop = a.onPeer((event) => event.nodeId === F && kinds.push(`${event.kind} ${event.peer.epoch}`));
    const { client } = await rawClient(urlOf(a), { clientId: `${F}-early` });
    const early = cipherOf("f").encryptPresence(presenceMessageOf("f", 3));
    const up = nextPeerEvent(a, (event) => event.kind === "up" && event.nodeId === F);
    await client.publishAsync(presenceTopic(CLUSTER, F), early, { qos: 1, retain: false });
    await up;
    stop();
    t.strictSame(kinds, ["down 2", "up 3"]);
    client.end(true);
  });
});

t.test("a node that reached a broker under two names is down there once it has gone", async (t) => {
  const b = await openBus("b");
  const cables = [await Cable.to(urlOf(b)), await Cable.to(urlOf(b))] as const;
  b.announce(presenceOf("b", cables[0].url));
  b.handle("echo", (_from, body) => body);
  const a = await openBus("a", { listen: null, seeds: cables.map(({ url }) => url) });
  t.teardown(async () => {
    for (const cable of cables) cable.cut();
    await Promise.all([a.close(), b.close()]);
  });
  await eventually("one link is dropped", () =>
    a.links().some(({ reason }) => reason.startsWith("same broker as")),
  );
  await eventually("they hear each other", () =>
    [a, b].every((bus) => [...bus.peers().values()].some(({ up }) => up)),
  );
  // A response proves that its earlier messages on the remaining link have arrived. Retry, because a response on the closing link is
  // lost.
  await until("an answer", DEADLINE_MS, () =>
    a.request(nodeIdOf("b"), "echo", Buffer.alloc(0), { timeoutMs: 500 }).catch((error: unknown) => {
      if (isTrivetError(error, "request-timeout")) return null;
      throw error;
    }),
  );
  const down = nextPeerEvent(b, (event) => event.kind === "down" && event.nodeId === nodeIdOf("a"));
  for (const cable of cables) cable.cut();
  t.ok(await down);
});

t.test("a link to a broker that goes away and comes back is restored quickly", async (t) => {
  const first = await openBus("a");
  const port = Number(new URL(urlOf(first)).port);
  const b = await openBus("b", { seeds: [urlOf(first)] });
  await meshed(first, b);
  await first.close();
  const second = await openBus("a", { epoch: 2, listen: { host: "127.0.0.1", port } });
  const startMs = performance.now();
  t.teardown(() => Promise.all([second.close(), b.close()]));
  await meshed(second, b);
  t.comment(`linked again after ${(performance.now() - startMs).toFixed(0)} ms`);
  t.equal(b.peers().get(nodeIdOf("a"))?.epoch, 2);
});
