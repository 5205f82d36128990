import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { t } from "tap";
import type { AgentPlace } from "../../harness/agent-place.ts";
import { AgentProcess } from "../../harness/agent-process.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { HostClient } from "./host-client.ts";
import { VirtualNetwork } from "./virtual-network.ts";

t.test(
  "agents discover each other on a network, but not an agent that listens only on loopback",
  async (t) => {
    const network = await VirtualNetwork.create(2);
    t.teardown(() => network.remove());
    const clients = network.hosts.map((host) => new HostClient(host));
    t.teardown(() => Promise.all(clients.map((client) => client.end())));
    const [own, shared] = await Promise.all([1, 2].map(() => mkdtemp(join(tmpdir(), "trivet-test-"))));
    if (own === undefined || shared === undefined) throw new Error("two directories");
    const agentAt = (directory: string, place: AgentPlace, port: number, expect: number) =>
      new AgentProcess({
        name: `n${port}`,
        directory,
        http: 4000 + port,
        mqtt: 1880 + port,
        place,
        args: ["--discovery", "mdns", "--bootstrap-expect", String(expect)],
      });

    const [host] = clients;
    if (host === undefined) throw new Error("two hosts");
    const onLoopback: AgentPlace = {
      address: "127.0.0.1",
      enter: host.enter,
      request: (url, request) => host.request(url, request),
    };
    const loner = agentAt(own, onLoopback, 9, 1);
    loner.start();
    t.teardown(async () => {
      await loner.kill();
      await rm(own, { recursive: true, force: true });
    });
    await loner.untilStatus("it leads alone", ({ raft }) => raft.role === "leader");

    // A node that sees an existing cluster does not found one. So the pair founds one only if neither sees the loner.
    const pair = clients.map((place, nth) => agentAt(join(shared, `n${nth + 1}`), place, nth + 1, 2));
    const cluster = await TestCluster.startAll(shared, pair);
    t.teardown(() => cluster.end());
    t.equal((await (await cluster.untilLed()).status()).members.length, 2);
    t.strictSame((await loner.status()).links, []);
  },
);
