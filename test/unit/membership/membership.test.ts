import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { t } from "tap";
import type { Bus } from "../../../agent/core/bus/bus.ts";
import { DataDirectory } from "../../../agent/core/membership/data/data-directory.ts";
import { Membership } from "../../../agent/core/membership/lifecycle/membership.ts";
import { NO_NOTE } from "../../../agent/core/placement/score-note.ts";
import { DiskWatch } from "../../../agent/core/replica/disk-state.ts";
import { NodeStorage } from "../../../agent/core/startup/node-storage.ts";
import { Services } from "../../../agent/core/status/service.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { sampleScore } from "../../harness/api/sample-score.ts";
import { openTestBus } from "../../harness/bus/bus-fixture.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { PROVISIONAL_KEYS } from "../../harness/provisional-keys.ts";
import { testRandom as random } from "../../harness/test-random.ts";
import { testScope } from "../../harness/test-scope.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const logger = { log: () => undefined };

for (const { expect, state, listenersMin } of [
  // A member registers many listeners, including those for snapshots.
  { expect: 1, state: "takes part", listenersMin: 10 },
  { expect: 2, state: "waits for another node", listenersMin: 6 },
])
  t.test(`stop() of a node that ${state} leaves no timer and no listener behind`, async (t) => {
    const path = await mkdtemp(join(tmpdir(), "trivet-test-"));
    const data = await DataDirectory.open(path, random, systemClock);
    const storage = new NodeStorage({ data, logger, clock: systemClock });
    const clock = new ManualClock();
    const onFailed = (error: unknown): void => void t.fail("failed", { error });
    const bus = await openTestBus({
      cluster: "one",
      nodeId: data.identity.nodeId,
      identity: data.identity.privateKey,
      epoch: 1,
      keepEpoch: async () => undefined,
      listen: null,
      seeds: [],
      clock: systemClock,
      random,
      logger,
    });
    t.teardown(async () => {
      await bus.close();
      await storage.close();
      await data.close();
      await rm(path, { recursive: true, force: true });
    });
    const listeners = countListeners(bus);
    const space = { freeBytes: async () => 0 };
    const scope = testScope(clock, onFailed);
    const membership = new Membership({
      scope,
      upgradeDelayMs: () => 3_600_000,
      isClockSynchronized: async () => false,
      node: { version: "1", name: "a", broker: null },
      services: new Services(),
      token: null,
      clusterName: "one",
      expect,
      hasSeeds: false,
      logRetainBytes: 1 << 20,
      timing: { heartbeatMs: 150, electionMs: 900, electionMaxMs: 900 },
      diskWatch: new DiskWatch({ space, watermarkBytes: 0, scope, clock, logger }),
      scoreCard: { report: sampleScore(), note: NO_NOTE },
      data,
      storage,
      bus,
      keys: PROVISIONAL_KEYS,
      clock,
      random,
      logger,
      onFailed,
      brokers: () => [],
      names: () => new Map(),
      onLeft: () => t.fail("it was not asked to leave"),
    });
    const started = membership.start();
    if (expect === 1) await started;
    else await until("it looks for others", DEADLINE_MS, async () => (listeners.size === 6 ? true : null));
    t.ok(listeners.size >= listenersMin, `${listeners.size} listeners`);
    t.ok(clock.timers > 1);
    void scope.close();
    if (expect > 1) await t.rejects(started, { code: "stopping" });
    // Work that consensus had deferred must have no effect.
    clock.advance(0);
    t.equal(clock.timers, 0);
    t.equal(listeners.size, 0);
  });

/** A live set of the bus's peer, datagram and request listeners. */
function countListeners(bus: Bus): ReadonlySet<unknown> {
  const listeners = new Set<unknown>();
  const counted = (stop: () => void): (() => void) => {
    const listener = {};
    listeners.add(listener);
    return () => {
      listeners.delete(listener);
      stop();
    };
  };
  const onPeer = bus.onPeer.bind(bus);
  const onDatagram = bus.onDatagram.bind(bus);
  const handle = bus.handle.bind(bus);
  bus.onPeer = (...args) => counted(onPeer(...args));
  bus.onDatagram = (...args) => counted(onDatagram(...args));
  bus.handle = (...args) => counted(handle(...args));
  return listeners;
}
