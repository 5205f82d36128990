import type { ApiServer } from "../../core/api/start-api-server.ts";
import type { Context } from "../../platform/async/context.ts";
import type { SiteBackups } from "../backup/site/site-backups.ts";
import type { Failover } from "../failover/failover.ts";
import type { FleetService } from "../fleet/fleet-service.ts";
import type { KubernetesBox } from "../kubernetes/node/kubernetes-box.ts";
import type { UpdateService } from "../update/update-service.ts";
import type { Node, StartedLater } from "./node.ts";

interface FailoverDependencies {
  /** Has the pods that the lease covers. */
  readonly kubernetes: StartedLater<KubernetesBox>;
}

export async function runFailover(
  context: Context,
  node: Node,
  { kubernetes }: FailoverDependencies,
): Promise<Failover | null> {
  const { nodeId, clusterId, status, kubernetesMode } = node;
  const { settings } = node.agent;
  if (settings.siteAddress === null && (kubernetesMode === "off" || kubernetesMode === "absent")) return null;
  const { Failover } = await import("../failover/failover.ts");
  return new Failover({
    ...context,
    nodeId,
    clusterId,
    status,
    settings,
    kubernetesMode,
    kubernetes,
    objects: node.cluster.datastore.objects,
    bus: node.network.bus,
  });
}

interface KubernetesDependencies {
  /** Serves SQL to the pods, and has the metrics to export. */
  readonly api: ApiServer;
  /** Has the lease that lets pods run. */
  readonly failover: Failover | null;
  /** Says when to keep pods off this box. */
  readonly updates: UpdateService;
  /** Has the site's credentials, and the revoked people. */
  readonly fleet: FleetService;
  /** Has the repository for the volumes' backups. */
  readonly backups: StartedLater<SiteBackups>;
}

export async function runKubernetes(
  context: Context,
  node: Node,
  { api, failover, updates, fleet, backups }: KubernetesDependencies,
): Promise<KubernetesBox | null> {
  if (node.kubernetesMode !== "on" || failover === null) return null;
  const { nodeId, clusterId, status } = node;
  const { data, directory, keys } = node.own;
  const { bus, discovery } = node.network;
  const { KubernetesBox } = await import("../kubernetes/node/kubernetes-box.ts");
  return KubernetesBox.start({
    ...context,
    nodeId,
    clusterId,
    status,
    settings: node.agent.settings,
    identity: data.identity,
    directory,
    keys,
    bus,
    objects: node.cluster.datastore.objects,
    kv: node.cluster.datastore.kv,
    failover,
    isCordoned: () => updates.isCordoned,
    isUpdating: () => updates.holdsLock,
    serveSql: api.openNetwork,
    readMetrics: api.readMetrics,
    enrolment: () => fleet.enrolment,
    revokedPeople: () => fleet.revokedPeople,
    backups: () => (backups()?.hasRepository ? backups() : null),
    announceName: (name) => discovery.announceName(name),
  });
}

export async function retireKubernetes(
  context: Context,
  { nodeId, kubernetesMode, agent, cluster }: Node,
): Promise<null> {
  if (agent.manager === null || (kubernetesMode !== "off" && kubernetesMode !== "vote")) return null;
  const { retireBox } = await import("../kubernetes/node/retire-box.ts");
  context.scope.spawn(retireBox({ ...context, nodeId, objects: cluster.datastore.objects }));
  return null;
}
