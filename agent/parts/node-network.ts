import { Bus } from "../bus/bus.ts";
import { keepaliveSFor, limitsForElections, limitsForHeartbeats } from "../bus/bus-limits.ts";
import { plainName } from "../config/setting-kind.ts";
import { Discovery } from "../discovery/discovery.ts";
import { NodeCertificate } from "../tls/node-certificate.ts";
import { TlsClient } from "../tls/tls-client.ts";
import type { AgentContext } from "./agent-context.ts";
import type { OwnData } from "./node-data.ts";

/** Bounds the name map, because without a cluster key anyone can announce names. */
const NODE_NAMES_MAX = 1_000;

export interface Network {
  /** Null without a cluster key. */
  readonly certificate: NodeCertificate | null;
  readonly bus: Bus;
  readonly discovery: Discovery;
}

/** Starts this node's broker, and connects to the other nodes. */
export async function openNetwork(agent: AgentContext, { data, directory, keys }: OwnData): Promise<Network> {
  const { settings, siteAuthorities, nodeNames, scope, clock, random, logger } = agent;
  const { cluster, mqtt: listen, peers } = settings;
  const { nodeId, privateKey: identity } = data.identity;
  const lifeMs = 1_000 * settings.certificateLifeS;
  const certificate =
    keys &&
    new NodeCertificate({ privateKey: identity, cluster, ring: keys.ring, scope: scope.child(), lifeMs });
  const bus = await Bus.open({
    cluster,
    nodeId,
    listen,
    session: data.session,
    keepSession: (session) => data.takeSession(session),
    seeds: peers.map(({ url }) => url),
    logins: new Map(peers.flatMap(({ url, login }) => (login === null ? [] : [[url, login]]))),
    identity,
    ring: keys?.ring,
    members: () => keys?.trusted ?? [],
    certificate: settings.mqttTls === "on" ? certificate : null,
    tls: new TlsClient({ certificate, siteAuthorities }),
    limits: {
      ...limitsForHeartbeats(settings.heartbeatMs),
      ...limitsForElections(settings.electionTimeoutMsMax),
      keepaliveS: keepaliveSFor(settings.idleHeartbeatMs),
    },
    scope: scope.child(),
    clock,
    random,
    logger,
  });
  bus.onPeer(({ nodeId, peer }) => {
    const name = plainName.parse(peer.presence?.name);
    if (name !== undefined && nodeNames.size < NODE_NAMES_MAX) nodeNames.set(nodeId, name);
  });
  const { discovery: mode } = settings;
  const discovery = await Discovery.open({
    ...agent,
    mode,
    directory,
    nodeId,
    cluster,
    bus,
    scope: scope.child(),
  });
  return { certificate, bus, discovery };
}
