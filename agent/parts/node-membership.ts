import { networkInterfaces } from "node:os";
import { isLoopbackHost } from "../config/setting-kind.ts";
import { servedNetworks } from "../discovery/served-networks.ts";
import { ClusterNodes, watchClusterNodes } from "../membership/controller/cluster-nodes.ts";
import { Membership } from "../membership/lifecycle/membership.ts";
import { VERSION } from "../platform/version.ts";
import type { AgentContext } from "./agent-context.ts";
import type { OwnData } from "./node-data.ts";
import type { MeasuredBox } from "./node-meter.ts";
import type { Network } from "./node-network.ts";

/** A cluster is idle after this long without a write. */
const REST_AFTER_MS = 3_000;

/** Creates this node's `Membership`. The node resumes, founds or joins a cluster only at `Membership.start`, once the services run. */
export function openMembership(
  agent: AgentContext,
  { data, storage, keys }: OwnData,
  { bus, discovery }: Network,
  { diskWatch, scoreCard }: MeasuredBox,
): Membership {
  const { settings, token, services, nodeNames, scope, clock, random, logger, onFailed, onLeft } = agent;
  const membership = new Membership({
    node: { version: VERSION, name: settings.name, broker: bus.brokerUrl },
    clusterName: settings.cluster,
    expect: settings.bootstrapExpect,
    placement: settings.placement,
    hasSeeds: settings.peers.length > 0 || discovery.mayFind,
    timing: {
      heartbeatMs: settings.heartbeatMs,
      electionMs: settings.electionTimeoutMs,
      electionMaxMs: settings.electionTimeoutMsMax,
      ...(settings.idleHeartbeatMs > settings.heartbeatMs && {
        rest: { afterMs: REST_AFTER_MS, heartbeatMs: settings.idleHeartbeatMs },
      }),
    },
    logRetainBytes: settings.logRetainBytes,
    etcdQuotaBytes: () => settings.etcdQuotaBytes,
    upgradeDelayMs: 1_000 * settings.upgradeDelayS,
    brokers: () => (settings.mqtt === null ? [] : reachableUrls(settings.mqtt.host, bus.brokerUrl)),
    token,
    data,
    storage,
    keys,
    bus,
    diskWatch,
    scoreCard,
    services,
    scope: scope.child(),
    clock,
    random,
    logger,
    onFailed,
    onLeft,
  });

  const nodes = new ClusterNodes(membership.objects);
  const members = () => membership.status().members;
  watchClusterNodes({ nodes, members, scope: scope.child(), logger }, (names) => {
    for (const [nodeId, name] of names) if (name !== "") nodeNames.set(nodeId, name);
    discovery.setMembers(new Set(names.keys()));
    membership.setNames(names);
  });
  return membership;
}

/** The broker's URL for each address of this machine that it listens on. Loopback addresses count only if there are no others. */
function reachableUrls(host: string, url: string | null): readonly string[] {
  const addresses = servedNetworks(host, networkInterfaces()).map(({ broker }) => broker);
  const outside = addresses.filter((address) => !isLoopbackHost(address));
  const { protocol, port } = new URL(url ?? "mqtt://localhost");
  return (outside.length > 0 ? outside : addresses).map((address) => `${protocol}//${address}:${port}`);
}
