import t from "tap";
import type { Bus } from "../../../agent/core/bus/bus.ts";
import { Discovery } from "../../../agent/core/discovery/discovery.ts";
import type { Scope } from "../../../agent/platform/async/scope.ts";
import { readWholeFile, replaceWholeFile } from "../../../agent/platform/files/atomic-file.ts";
import { eventually, meshed, nodeIdOf, openBus, quietLogger, urlOf } from "../../harness/bus/bus-fixture.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { MemoryDirectory } from "../../harness/memory-directory.ts";
import { testRandom } from "../../harness/test-random.ts";
import { scopeFor, testScope } from "../../harness/test-scope.ts";

const TICK_MS = 2_000;

t.test("Discovery tries the last known addresses while it sees no peer", async (t) => {
  const [a, b] = await Promise.all([openBus("a"), openBus("b")]);
  const gone = "mqtt://127.0.0.1:1";
  const directory = new MemoryDirectory();
  const known = { [nodeIdOf("b")]: urlOf(b), [nodeIdOf("c")]: gone };
  await replaceWholeFile(directory, "peers.json", Buffer.from(JSON.stringify(known)));
  const clock = new ManualClock();
  const options = { mode: "off", cluster: "test", clock, random: testRandom, logger: quietLogger } as const;
  const open = (bus: Bus, directory: MemoryDirectory, scope: Scope) =>
    Discovery.open({ ...options, nodeId: nodeIdOf("a"), bus, directory, scope });
  const fresh = new MemoryDirectory();
  const otherScope = testScope(clock);
  const other = await open(b, fresh, otherScope);
  t.notOk(other.mayFind);
  const discovery = await open(a, directory, scopeFor(t, clock));
  t.teardown(() => Promise.all([a.close(), b.close()]));
  const isTried = (url: string) => a.links().some((link) => link.url === url);

  t.ok(discovery.mayFind);
  t.ok(isTried(gone));
  await meshed(a, b);
  clock.advance(TICK_MS);
  t.notOk(isTried(gone), "a peer is reachable now");
  t.ok(isTried(urlOf(b)));

  discovery.setMembers(new Set([nodeIdOf("a"), nodeIdOf("c")]));
  t.ok(isTried(gone), "a cluster node is searched for even if others are reachable");
  clock.advance(TICK_MS);
  await otherScope.close();
  t.match(String(await readWholeFile(fresh, "peers.json")), urlOf(a), "it is saved for the next start");

  await b.close();
  await eventually("a is alone", () => a.peers().get(nodeIdOf("b"))?.up === false);
  clock.advance(TICK_MS);
  t.ok(isTried(gone));
  discovery.setMembers(new Set([nodeIdOf("a")]));
  t.notOk(isTried(gone), "it has left the cluster");
});
