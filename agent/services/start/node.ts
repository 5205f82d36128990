import { join } from "node:path";
import type { KubernetesMode } from "../../core/config/settings.ts";
import { reserveBytes } from "../../core/replica/disk-state.ts";
import { AccessTokens } from "../../core/security/access-tokens.ts";
import type { AgentContext } from "../../core/startup/agent-context.ts";
import type { Cluster, MeasuredBox, Network, OwnData } from "../../core/startup/core.ts";
import type { AgentStatus } from "../../core/status/agent-status.ts";
import { childContext } from "../../platform/async/context.ts";
import { ScratchDirectory } from "../../platform/files/scratch-directory.ts";
import { findKubernetesMode } from "../kubernetes/installation.ts";
import { createDownloadLimits, type DownloadLimits } from "../update/download-limits.ts";

export interface Core {
  readonly agent: AgentContext;
  readonly own: OwnData;
  readonly network: Network;
  readonly box: MeasuredBox;
  readonly cluster: Cluster;
}

/** The core, and what several services share. Only this folder and `services.ts` see it, and they name what they give to each service. */
export interface Node extends Core {
  readonly nodeId: string;
  readonly clusterId: () => string | null;
  readonly status: () => AgentStatus;
  readonly access: AccessTokens;
  readonly scratch: ScratchDirectory;
  readonly downloadLimits: DownloadLimits;
  readonly kubernetesMode: KubernetesMode;
}

/**
 * A dependency on a service that may start after its user. It returns null until then, and for good if this box does not run that service.
 * No order avoids this, because the fleet, Kubernetes and the backups each need the other two.
 */
export type StartedLater<Started> = () => Started | null;

export async function openShared(core: Core): Promise<Node> {
  const { settings, manager } = core.agent;
  const { data, directory } = core.own;
  const { membership, datastore } = core.cluster;
  const clusterId = (): string | null => data.clusterId;
  return {
    ...core,
    nodeId: data.identity.nodeId,
    clusterId,
    access: new AccessTokens({ ...childContext(core.agent), objects: datastore.objects, clusterId }),
    status: () => membership.status(),
    downloadLimits: createDownloadLimits(core.agent.clock),
    kubernetesMode: await findKubernetesMode({ settings, manager, directory }),
    scratch: await ScratchDirectory.open(
      join(data.path, "scratch"),
      reserveBytes(settings.diskWatermarkBytes),
    ),
  };
}
