import type { ApiServer } from "../../core/api/start-api-server.ts";
import { ClusterNodes } from "../../core/membership/controller/cluster-nodes.ts";
import type { Context } from "../../platform/async/context.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { DirectoryBackups } from "../backup/directory-backups.ts";
import type { SiteBackups } from "../backup/site/site-backups.ts";
import { FleetService } from "../fleet/fleet-service.ts";
import type { KubernetesBox } from "../kubernetes/node/kubernetes-box.ts";
import { UpdateService } from "../update/update-service.ts";
import type { Node, StartedLater } from "./node.ts";

interface UpdateDependencies {
  /** Drains the box before an update. */
  readonly kubernetes: StartedLater<KubernetesBox>;
}

export function installUpdates(
  context: Context,
  node: Node,
  { kubernetes }: UpdateDependencies,
): UpdateService {
  const { nodeId, clusterId, status } = node;
  const { settings, live, manager, services, restart } = node.agent;
  const { objects, database } = node.cluster.datastore;
  return new UpdateService({
    ...context,
    nodeId,
    clusterId,
    status,
    settings,
    live,
    manager,
    services,
    restart,
    objects,
    database,
    dataPath: node.own.data.path,
    downloadLimits: node.downloadLimits,
    bus: node.network.bus,
    scoreCard: node.box.scoreCard,
    kubernetes,
  });
}

interface FleetDependencies {
  /** Installs the software that the documents name. */
  readonly updates: UpdateService;
  /** Serves the operators' tunnels. */
  readonly api: StartedLater<ApiServer>;
  /** Runs the apps, serves tunnels, and locks out revoked people. */
  readonly kubernetes: StartedLater<KubernetesBox>;
  /** The site's report has the time of the newest backup of either kind. */
  readonly backups: StartedLater<SiteBackups>;
  readonly directoryBackups: StartedLater<DirectoryBackups>;
}

export function followFleet(context: Context, node: Node, dependencies: FleetDependencies): FleetService {
  const { updates, api, kubernetes, backups, directoryBackups } = dependencies;
  const { nodeId, clusterId, access } = node;
  const { settings, live, manager } = node.agent;
  const { directory, keys } = node.own;
  const { membership, datastore, memberNames } = node.cluster;
  return new FleetService({
    ...context,
    nodeId,
    clusterId,
    directory,
    membership,
    access,
    clusterNodes: new ClusterNodes(datastore.objects),
    bus: node.network.bus,
    objects: datastore.objects,
    sql: datastore.sql,
    stream: datastore.stream,
    clusterClock: membership.clusterClock,
    serveApi: (socket, operator) => {
      const server = api();
      if (server === null) socket.destroy();
      else server.acceptTunnel(socket, operator);
    },
    connectKubernetes: async ({ who, role }) => {
      const box = kubernetes();
      if (box !== null) return box.connectAs(who, role);
      throw new TrivetError(
        "kubernetes-api",
        `${settings.name} does not run Kubernetes. Try another box with --node.`,
      );
    },
    onRevoked: () => kubernetes()?.reconcileSoon(),
    remoteAccess: settings.remoteAccess,
    tunnelBytesPerS: () => settings.tunnelBytesPerS,
    clusterKeyId: () => keys.idInUse,
    backupMs: () => Math.max(backups()?.newestMs ?? 0, directoryBackups()?.newestMs ?? 0),
    nodeName: settings.name,
    updates,
    apply: async (wanted) => {
      await live.follow(Object.fromEntries(wanted), manager !== null);
      return manager === null ? (live.pending?.names ?? []) : [];
    },
    defineTokens: (tokens) => access.define(tokens),
    overridden: () => live.overridden,
    appDirectory: settings.appDirectory,
    siteFile: settings.siteFile,
    keepaliveS: () => settings.fleetKeepaliveS,
    names: memberNames,
    loadApps: async (scope) => {
      const { SiteApps } = await import("../apps/site-apps.ts");
      return new SiteApps({
        ...context,
        scope,
        nodeId,
        clusterId,
        settings,
        access,
        dataPath: node.own.data.path,
        downloadLimits: node.downloadLimits,
        objects: datastore.objects,
        sql: datastore.sql,
        bus: node.network.bus,
        kubernetes,
      });
    },
  });
}
