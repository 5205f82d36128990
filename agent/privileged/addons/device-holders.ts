import { readFileSync, statSync } from "node:fs";
import { KubeMirror } from "../../services/kubernetes/node/kube-client.ts";
import {
  activePodsSelector,
  deletePods,
  formatPodName,
  idOf,
  isReplaceable,
  type Pod,
} from "../../services/kubernetes/node/move-pods.ts";
import type { AddonContext } from "./addon.ts";
import { type Device, isSame, nameOf, RESOURCE_PREFIX } from "./device.ts";

/** The kubelet's record of its allocations. Its PodResources API lacks the pods' UIDs and init containers, and would need polling. */
const CHECKPOINT = "/var/lib/kubelet/device-plugins/kubelet_internal_checkpoint";
const REREAD_MS = 60_000;
/**
 * The kubelet takes up to 10 s to publish that a device has gone. A replacement that was created sooner would be scheduled on this box,
 * rejected and created again in a tight loop. The delay also spares a pod whose cable is plugged in again at once.
 */
const REPLACE_MS = 15_000;

interface Checkpoint {
  readonly Data: {
    readonly PodDeviceEntries:
      | readonly {
          readonly PodUID: string;
          readonly ResourceName: string;
          /** The ids, by NUMA node. */
          readonly DeviceIDs: Readonly<Record<string, readonly string[]>>;
        }[]
      | null;
  };
}

type Allocation = Device & { readonly uid: string };

interface Holders {
  /** False until the pods and their allocations are known. */
  readonly isKnown: boolean;
  /** The devices that pods still hold, although they are gone or belong to another resource now. */
  readonly stale: readonly Device[];
  readonly problems: readonly string[];
}

/**
 * Replaces the pods that hold a device which is not among `devices`. The kubelet never changes a pod's allocation, so only a new pod can
 * get another device. The returned function runs in each round of the reconcile loop.
 */
export function watchHolders(context: AddonContext): (devices: readonly Device[]) => Holders {
  const { reconciler, client, clock, logger, name } = context;
  const pods = new KubeMirror({
    ...context,
    path: "/api/v1/pods",
    fieldSelector: activePodsSelector(name),
    read: (pod: Pod) => ({ pod: idOf(pod), canReplace: isReplaceable(pod) }),
  });
  let allocations: readonly Allocation[] | null = null;
  /** The time at which each pod with a stale device is due to be replaced, by UID. */
  let dueMs = new Map<string, number>();
  return (devices) => {
    const changedMs = statSync(CHECKPOINT, { throwIfNoEntry: false })?.ctimeMs ?? null;
    const read = async () => {
      allocations = changedMs === null ? [] : readAllocations();
    };
    reconciler.ensure(`read ${CHECKPOINT}`, changedMs, read, REREAD_MS);
    const unmatched = (allocations ?? []).filter((held) => !devices.some((device) => isSame(device, held)));
    // The checkpoint also lists pods that have ended.
    const stale = pods.all.flatMap((holder) =>
      unmatched.flatMap((held) => (held.uid === holder.pod.uid ? [{ ...holder, ...held }] : [])),
    );
    dueMs = new Map(stale.map(({ uid }) => [uid, dueMs.get(uid) ?? clock.nowMs() + REPLACE_MS]));
    const problems = stale.map(({ pod, canReplace, ...held }) => {
      const reason = `The pod ${formatPodName(pod)} holds ${nameOf(held)}, which is gone or no longer a ${held.resource}.`;
      if (!canReplace) return `${reason} Recreate the pod.`;
      if (clock.nowMs() >= (dueMs.get(pod.uid) ?? 0))
        reconciler.ensure(`replace the pod ${formatPodName(pod)}`, pod.uid, async () => {
          await deletePods(client, [pod], { isGraceful: true });
          logger.log("info", "Replacing a pod.", { reason });
        });
      return `${reason} The pod will be replaced.`;
    });
    return { isKnown: pods.isKnown && allocations !== null, stale, problems: [...new Set(problems)] };
  };
}

/** Leaves out the allocations of other device plugins, whose pods are not this add-on's to replace. */
function readAllocations(): readonly Allocation[] {
  const { Data }: Checkpoint = JSON.parse(readFileSync(CHECKPOINT, "utf8"));
  return (Data.PodDeviceEntries ?? []).flatMap(({ PodUID: uid, ResourceName: resource, DeviceIDs }) =>
    Object.values(DeviceIDs)
      .flat()
      .filter(
        (id) => id.includes("@") && (resource.startsWith(RESOURCE_PREFIX) || id.startsWith(`${resource}=`)),
      )
      .map((id) => ({ uid, resource, id })),
  );
}
