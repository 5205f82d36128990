import { EventEmitter, once } from "node:events";
import { type Test, t } from "tap";
import type { FoundingIntent } from "../../../agent/core/membership/founders.ts";
import {
  type Founded,
  foundOrJoin,
  handleNewcomerRequests,
} from "../../../agent/core/membership/lifecycle/founding.ts";
import { memberIdOf } from "../../../agent/core/replica/member-id.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { identityOf, nodeIdOf, openTestBus, type TestBus } from "../../harness/bus/bus-fixture.ts";
import { testRandom } from "../../harness/test-random.ts";
import { testScope } from "../../harness/test-scope.ts";
import { DEADLINE_MS } from "../../harness/until.ts";

/** A newcomer on a real bus. */
class Newcomer {
  readonly bus: TestBus;
  readonly nodeId: string;
  readonly memberId: string;
  readonly #told = new EventEmitter();
  /** The logged messages, each with its level. */
  readonly #messages = new Map<string, string>();
  /** The promise that the previous process left on disk. */
  promisedTo: string | null = null;
  readonly #scope = testScope();
  intent: FoundingIntent = { expect: 1, awaitsCluster: false };
  discoveryMs = (_newcomers: number): number => 0;

  private constructor(bus: TestBus, letter: string) {
    this.bus = bus;
    this.nodeId = nodeIdOf(letter);
    this.memberId = memberIdOf(this.nodeId, "00000001");
    this.announce(null);
  }

  static async open(t: Test, letter: string, seeds: readonly Newcomer[]): Promise<Newcomer> {
    const bus = await openTestBus({
      cluster: "founding",
      ...identityOf(letter),
      epoch: 1,
      keepEpoch: async () => undefined,
      listen: { host: "127.0.0.1", port: 0 },
      seeds: seeds.map((seed) => seed.bus.brokerUrl ?? ""),
      clock: systemClock,
      random: testRandom,
      logger: { log: () => undefined },
    });
    const newcomer = new Newcomer(bus, letter);
    t.teardown(() => newcomer.close());
    return newcomer;
  }

  announce(clusterId: string | null, founding?: FoundingIntent): void {
    const { memberId, nodeId, bus } = this;
    const raft = { term: 0, leader: null };
    const known = { version: "1", memberId, clusterId, api: null, broker: bus.brokerUrl, role: "spare" };
    bus.announce({ ...known, name: nodeId.slice(0, 1), raft, ...(founding && { extra: { founding } }) });
  }

  /** Resolves with how it founded or joined a cluster. */
  found(expect: number, awaitsCluster = false): Promise<Founded> {
    this.intent = { expect, awaitsCluster };
    this.announce(null, this.intent);
    const { bus, nodeId, memberId } = this;
    const log = (level: string, message: string): void => {
      this.#messages.set(message, level);
      this.#told.emit(message);
    };
    const logger = { log };
    const promises = { promisedTo: this.promisedTo, promiseTo: async () => undefined };
    return foundOrJoin({
      bus,
      nodeId,
      memberId,
      promises,
      intent: () => this.intent,
      discoveryMs: this.discoveryMs,
      clock: systemClock,
      logger,
      scope: this.#scope,
    });
  }

  /** Waits until `message` is logged, and resolves with its latest level. */
  async untilLogged(message: string): Promise<string | undefined> {
    if (!this.#messages.has(message)) {
      await once(this.#told, message, { signal: AbortSignal.timeout(DEADLINE_MS) });
    }
    return this.#messages.get(message);
  }

  async untilUp(others: readonly Newcomer[]): Promise<void> {
    const isThere = (): boolean => others.every(({ nodeId }) => this.bus.peers().get(nodeId)?.up === true);
    await new Promise<void>((resolve) => {
      const check = (): void => {
        if (isThere()) resolve();
      };
      this.bus.onPeer(check);
      check();
    });
  }

  close(): Promise<void> {
    void this.#scope.close();
    return this.bus.close();
  }
}

t.test(
  "foundOrJoin(): the lowest of N founds a cluster that names all, the others are invited",
  async (t) => {
    const a = await Newcomer.open(t, "a", []);
    const b = await Newcomer.open(t, "b", [a]);
    const c = await Newcomer.open(t, "c", [a]);
    const invited = [b, c].map((newcomer) => newcomer.found(3));
    const founded = await a.found(3);
    t.match(founded, { kind: "founder", voters: [a.memberId, b.memberId, c.memberId], endMs: Number });
    const voters = founded.kind === "founder" ? founded.voters : [];
    handleNewcomerRequests(a.bus, { id: "one", membersOn: () => voters, founders: () => voters });
    a.announce("one");
    for (const way of invited)
      t.strictSame(await way, { kind: "invited", clusterId: "one", founders: voters });
  },
);

t.test(
  "foundOrJoin(): a node whose wait has timed out founds the cluster if the other is waiting for it",
  async (t) => {
    const a = await Newcomer.open(t, "a", []);
    // This node acts like a release without that timeout: it waits for the lowest ID to found the cluster.
    const b = await Newcomer.open(t, "b", [a]);
    await a.untilUp([b]);
    const founded = a.found(1, true);
    await a.untilLogged("Waiting for another node to create the cluster.");
    a.intent = { expect: 1, awaitsCluster: false };
    t.match(await founded, { kind: "founder", voters: [a.memberId] });
  },
);

t.test("foundOrJoin(): the search for a cluster can end when enough newcomers have met", async (t) => {
  const a = await Newcomer.open(t, "a", []);
  const b = await Newcomer.open(t, "b", [a]);
  await a.untilUp([b]);
  const counts = new Set<number>();
  a.discoveryMs = (newcomers) => {
    counts.add(newcomers);
    return newcomers < 3 ? Number.POSITIVE_INFINITY : 0;
  };
  const founded = a.found(1);
  await Newcomer.open(t, "c", [a]);
  t.match(await founded, { kind: "founder", voters: [a.memberId] });
  t.same([...counts], [2, 3]);
});

t.test("foundOrJoin(): a node that one founder has named is not named by another", async (t) => {
  const b = await Newcomer.open(t, "b", []);
  const c = await Newcomer.open(t, "c", [b]);
  const d = await Newcomer.open(t, "d", [b]);
  const waiting = [c, d].map((newcomer) => newcomer.found(3));
  t.match(await b.found(3), { kind: "founder", voters: [b.memberId, c.memberId, d.memberId] });
  // The node with the lowest ID appears before the founder, whose disk is slow, has announced the cluster.
  const a = await Newcomer.open(t, "a", [b, c, d]);
  await a.untilUp([b, c, d]);
  const late = a.found(3);
  await a.untilLogged("Cannot create the cluster yet.");
  handleNewcomerRequests(b.bus, {
    id: "two",
    membersOn: (nodeId) => (nodeId === a.nodeId ? [] : [memberIdOf(nodeId, "00000001")]),
    founders: () => null,
  });
  b.announce("two");
  for (const way of waiting) t.strictSame(await way, { kind: "invited", clusterId: "two", founders: null });
  await a.untilLogged("Found a cluster, but cannot join it yet.");
  const ended = t.rejects(late, { code: "stopping" });
  await a.close();
  await ended;
});

t.test("foundOrJoin(): no node waits for one that expects more nodes or a specific cluster", async (t) => {
  const a = await Newcomer.open(t, "a", []);
  const b = await Newcomer.open(t, "b", [a]);
  const c = await Newcomer.open(t, "c", [a]);
  await b.untilUp([a, c]);
  const others = Promise.allSettled([a.found(5), b.found(2, true)]);
  const voters = [c, a, b].map(({ memberId }) => memberId);
  t.match(await c.found(3), { kind: "founder", voters });
  await Promise.all([a.close(), b.close(), others]);
});

t.test("foundOrJoin(): a node that has a presence but does not respond is not named", async (t) => {
  const a = await Newcomer.open(t, "a", []);
  const b = await Newcomer.open(t, "b", [a]);
  const c = await Newcomer.open(t, "c", [a]);
  // Its presence says that it is up, but it does not respond, because its agent is not looking for a cluster.
  await a.untilUp([b, c]);
  const invited = b.found(3);
  const founding = a.found(3);
  t.equal(
    await a.untilLogged("Cannot create the cluster yet."),
    "info",
    "this is normal for a starting agent",
  );
  const others = Promise.allSettled([invited, c.found(3)]);
  t.match(await founding, { kind: "founder", voters: [a.memberId, b.memberId, c.memberId] });
  await Promise.all([b.close(), c.close(), others]);
});

t.test("foundOrJoin(): a promise survives a restart", async (t) => {
  const a = await Newcomer.open(t, "a", []);
  const b = await Newcomer.open(t, "b", [a]);
  b.promisedTo = nodeIdOf("c");
  await a.untilUp([b]);
  const others = Promise.allSettled([b.found(2), a.found(2)]);
  t.equal(await a.untilLogged("Cannot create the cluster yet."), "warn");
  await Promise.all([a.close(), b.close(), others]);
  for (const each of await others) t.match(each, { status: "rejected", reason: { code: "stopping" } });
});
