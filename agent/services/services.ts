import type { ApiServer } from "../core/api/start-api-server.ts";
import { findDiskFaults } from "../core/status/disk-faults.ts";
import type { Service } from "../core/status/service.ts";
import { type Context, childContext } from "../platform/async/context.ts";
import type { DirectoryBackups } from "./backup/directory-backups.ts";
import type { SiteBackups } from "./backup/site/site-backups.ts";
import { UnsavedCopy } from "./backup/unsaved-copy.ts";
import { addBoxMetrics } from "./box-metrics.ts";
import { ClusterStream } from "./cluster-stream.ts";
import { ClusterTimeZone } from "./cluster-time-zone.ts";
import { DEVICES } from "./devices/brokers.ts";
import type { KubernetesBox } from "./kubernetes/node/kubernetes-box.ts";
import { serveApi, serveEtcd, serveLogs, serveMaintenance } from "./start/api-services.ts";
import { uploadBackups, writeBackups } from "./start/backup-services.ts";
import { serveDevices, sweepSessions } from "./start/device-services.ts";
import { followFleet, installUpdates } from "./start/fleet-services.ts";
import { retireKubernetes, runFailover, runKubernetes } from "./start/kubernetes-services.ts";
import { type Core, openShared } from "./start/node.ts";

const REPOSITORY_POLL_MS = 1_000;

/**
 * Starts the services in order. They are closed in the opposite order. A service that this box does not use is null, and its code is not
 * loaded. Each service's name is its key in the node's presence and in `/status`.
 */
export async function startServices(core: Core): Promise<void> {
  const node = await openShared(core);
  const { settings, live, services, scope, logger } = core.agent;
  const add = async <Started extends Service | null>(
    name: string,
    start: (context: Context) => Started | Promise<Started>,
  ): Promise<Started> => {
    const service = await start(childContext(core.agent));
    if (service !== null) services.add(name, service);
    return service;
  };
  /** For a service that compares the time of day with the timestamps of writes, or acts for the whole cluster. */
  const onClusterTime = (context: Context): Context => ({
    ...context,
    clock: node.cluster.membership.clusterClock,
  });
  // Each of these is needed by a service that starts before it. That one gets a `StartedLater`.
  let api: ApiServer | null = null;
  let kubernetes: KubernetesBox | null = null;
  let backups: SiteBackups | null = null;
  let directoryBackups: DirectoryBackups | null = null;

  const updates = await add("update", (context) =>
    installUpdates(context, node, { kubernetes: () => kubernetes }),
  );
  const fleet = await add("fleet", (context) =>
    followFleet(context, node, {
      updates,
      api: () => api,
      kubernetes: () => kubernetes,
      backups: () => backups,
      directoryBackups: () => directoryBackups,
    }),
  );
  const server = await add("api", (context) => serveApi(context, node));
  api = server;
  await add("maintenance", (context) => serveMaintenance(context, node));
  await add("logs", (context) => serveLogs(context, node, fleet));
  await add("etcd", (context) => serveEtcd(onClusterTime(context), node));
  const failover = await add("failover", (context) =>
    runFailover(context, node, { kubernetes: () => kubernetes }),
  );
  const broker = await add(DEVICES, (context) => serveDevices(onClusterTime(context), node, fleet));
  await add("sweeper", (context) => sweepSessions(onClusterTime(context), node, broker));
  // Kubernetes reserves the ports that the agent listens on by now, so every service with a listener belongs above this line.
  kubernetes = await add("kubernetes", (context) =>
    runKubernetes(context, node, { api: server, failover, updates, fleet, backups: () => backups }),
  );
  await add("kubernetes cleanup", (context) => retireKubernetes(context, node));
  directoryBackups = await add("backup directory", (context) => writeBackups(onClusterTime(context), node));
  await add("replaced data", (context) => new UnsavedCopy(context.scope, node.own.data.path));
  const { objects, stream } = core.cluster.datastore;
  await add("stream", (context) => new ClusterStream({ ...context, settings, stream, status: node.status }));
  // The site may get a repository at any time, from its fleet.
  const awaitingRepository = scope.child();
  const startUploads = async (): Promise<void> => {
    if (settings.backupTo === null && !fleet.enrolment?.backups.url) return;
    backups = await add("backups", (context) =>
      uploadBackups(onClusterTime(context), node, { fleet, kubernetes: () => kubernetes }),
    );
    void awaitingRepository.close();
  };
  await awaitingRepository.every(REPOSITORY_POLL_MS, startUploads, "now").idle();
  const { scoreCard } = core.box;
  services.add("hardware", {
    nodeProblems: (name) => findDiskFaults(name, scoreCard.measures),
    metrics: (text) => addBoxMetrics(text, scoreCard.measures),
  });
  services.add("time zone", new ClusterTimeZone({ objects, live, logger }));
}
