import type { Context } from "../../platform/async/context.ts";
import type { DeviceBroker } from "../devices/device-broker.ts";
import { Sweeper } from "../devices/sweeper.ts";
import type { FleetService } from "../fleet/fleet-service.ts";
import { deviceCertificates } from "../server-certificates.ts";
import type { Node } from "./node.ts";

export async function serveDevices(
  context: Context,
  node: Node,
  fleet: FleetService,
): Promise<DeviceBroker | null> {
  const { nodeId, clusterId, access } = node;
  const { settings } = node.agent;
  const { bus, certificate } = node.network;
  if (settings.deviceMqtt === null) return null;
  const { DeviceBroker } = await import("../devices/device-broker.ts");
  return DeviceBroker.start({
    ...context,
    nodeId,
    clusterId,
    access,
    settings,
    bus,
    stream: node.cluster.datastore.stream,
    listen: settings.deviceMqtt,
    certificates: deviceCertificates(settings, certificate),
    sentTopics: () => fleet.sentTopics,
  });
}

export function sweepSessions(context: Context, node: Node, broker: DeviceBroker | null): Sweeper {
  const { clusterId, access, network, cluster } = node;
  return new Sweeper({
    ...context,
    clusterId,
    access,
    broker,
    bus: network.bus,
    stream: cluster.datastore.stream,
  });
}
