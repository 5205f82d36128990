import type { Takeovers } from "../../failover/lease.ts";
import { writeRecords } from "../../failover/records.ts";
import { ClusterNodes } from "../../membership/controller/cluster-nodes.ts";
import type { Clock } from "../../platform/clock.ts";
import type { Logger } from "../../platform/logger.ts";
import type { ObjectsService } from "../../replica/objects-service.ts";
import { CONTROLLERS } from "../box-spec.ts";
import {
  baseObjects,
  endpointsOfApi,
  endpointsOfSql,
  storageClass,
  trustedAuthorities,
} from "./cluster-objects.ts";
import { withdrawOffers } from "./image-share.ts";
import type { KubeClient } from "./kube-client.ts";
import type { LocalNode } from "./local-node.ts";
import { PodMove } from "./move-pods.ts";
import type { Reconciler } from "./reconciler.ts";
import { changeRoster, type Roster, withoutBox } from "./roster.ts";

/** The cluster-wide work of the box with the controllers. Every step is idempotent, since two boxes may briefly both do it. */

interface Cluster {
  readonly local: LocalNode;
  readonly roster: Roster;
  /** The node ids of the boxes whose API server is ready. */
  readonly serving: readonly string[];
  /** False for a box that this node knows to be out of Trivet's cluster. */
  readonly isMember: (nodeId: string) => boolean;
  readonly objects: ObjectsService;
  readonly takeovers: Takeovers;
  readonly reconciler: Reconciler;
  readonly clock: Clock;
  readonly logger: Logger;
}

/** These objects are reapplied in case they were deleted or restored from a backup. Applying an unchanged object writes nothing. */
const REPAIR_MS = 60_000;
const ONCE = Number.POSITIVE_INFINITY;

export function keepCluster(cluster: Cluster): void {
  const { local, roster, serving, isMember, reconciler } = cluster;
  const { client, installation } = local;
  const boxes = serving.flatMap((nodeId) => roster.boxes[nodeId] ?? []);
  const objects = [
    ...endpointsOfApi(boxes),
    ...baseObjects(),
    endpointsOfSql(Object.values(roster.boxes)),
    trustedAuthorities(installation.certificates),
  ];
  const setUp = async (): Promise<void> => {
    for (const manifest of objects) await client.apply(manifest);
    const storage = storageClass();
    if ((await client.get(`${storage.at}/${storage.metadata.name}`)) === null) await client.create(storage);
  };
  reconciler.ensure("update Trivet's objects in Kubernetes", objects, setUp, REPAIR_MS);

  for (const [nodeId, { name, isRetired = false }] of Object.entries(roster.boxes)) {
    if (isRetired || !isMember(nodeId))
      reconciler.ensure(`remove ${name} from Kubernetes`, nodeId, () =>
        takeOut(cluster, nodeId, name, isRetired),
      );
    else moveIfOut(cluster, nodeId, name);
  }
}

function moveIfOut(cluster: Cluster, nodeId: string, name: string): void {
  const { local, takeovers, reconciler } = cluster;
  const outage = takeovers.outageOf(nodeId);
  if (outage === null) return;
  const { mark, waitMs } = outage;
  const move = new PodMove({ ...cluster, nodeId, name, mark, client: local.client });
  if (
    reconciler.ensure(`move the pods of ${name}`, mark.id, () => move.begin(), ONCE) === "done" &&
    waitMs === 0
  )
    reconciler.ensure(`move the exclusive pods of ${name}`, mark.id, () => move.finish(), ONCE);
}

/**
 * Releases the controllers' leases, for which new controllers would otherwise wait a minute. Call this only when the former controllers
 * have stopped or lost their API server.
 */
export async function freeLeases(client: KubeClient): Promise<void> {
  const leases = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
  for (const name of CONTROLLERS) await client.patch(`${leases}/${name}`, { spec: { holderIdentity: "" } });
}

/** Removes a box from Kubernetes. Its Node is deleted first, before another box can take its name. Kubernetes then deletes its pods. */
async function takeOut(
  { local, objects, logger }: Cluster,
  nodeId: string,
  name: string,
  isRetired: boolean,
): Promise<void> {
  // This node may see a new box's roster entry before it sees the box as a member.
  if (!isRetired && (await new ClusterNodes(objects).get(nodeId)) !== null) return;
  await local.client.delete(`/api/v1/nodes/${name}`);
  await writeRecords(objects, [{ nodeId, revision: null, record: null }]);
  await withdrawOffers(objects, nodeId);
  await changeRoster(objects, (roster) => withoutBox(roster, nodeId));
  logger.log("info", "Removed a box from Kubernetes.", { name });
}
