import type { Test } from "tap";
import { BUNDLE } from "../../harness/bundle.ts";
import { Mosquitto } from "../../harness/mosquitto.ts";
import { DEFAULT_PORTS, TestCluster } from "../../harness/test-cluster.ts";
import { HostClient } from "./host-client.ts";
import { VirtualNetwork } from "./virtual-network.ts";

export const MQTT_PORT = DEFAULT_PORTS.mqtts;

/** One agent per host, in the order of the hosts. */
export interface VirtualCluster {
  readonly network: VirtualNetwork;
  readonly cluster: TestCluster;
  readonly clients: readonly HostClient[];
  /** Their hosts come after those of the agents. */
  readonly siteBrokers: readonly Mosquitto[];
}

/**
 * Starts an agent on each of `size` hosts, and a Mosquitto on each of `siteBrokerCount` more. `knows` says, by the indexes of two hosts,
 * whether an agent gets the other's broker as a `--peer`. Resolves when the cluster has a leader. Everything ends with the test.
 */
export async function startVirtualCluster(
  t: Test,
  size: number,
  extraArgs: readonly string[] = [],
  {
    siteBrokerCount = 0,
    knows = () => true,
    bundle = BUNDLE,
  }: {
    readonly siteBrokerCount?: number;
    readonly bundle?: string;
    readonly knows?: (nth: number, other: number) => boolean;
  } = {},
): Promise<VirtualCluster> {
  const network = await VirtualNetwork.create(size + siteBrokerCount);
  t.teardown(() => network.remove());
  const siteBrokers = await Promise.all(
    network.hosts.slice(size).map((host) => Mosquitto.start({ ...host, port: MQTT_PORT, users: null })),
  );
  t.teardown(() => Promise.all(siteBrokers.map((broker) => broker.end())));
  const clients = network.hosts.slice(0, size).map((host) => new HostClient(host));
  t.teardown(() => Promise.all(clients.map((client) => client.end())));
  const argsOf = (_: string, nth: number): readonly string[] => [
    ...siteBrokers.filter((_, site) => knows(nth, size + site)).flatMap(({ url }) => ["--peer", url]),
    ...extraArgs,
  ];
  const cluster = await TestCluster.start(size, argsOf, { places: clients, knows, bundle });
  t.teardown(() => cluster.end());
  return { network, cluster, clients, siteBrokers };
}
