import type { Bus } from "../../../core/bus/bus.ts";
import type { Problem } from "../../../core/status/problems.ts";
import { VOLUMES_DIRECTORY } from "../box-layout.ts";
import { callHost, DEADLINE_MS } from "../host-client.ts";
import { unhealthy } from "../report.ts";
import { type KubeClient, KubeMirror, type KubeObject } from "./kube-client.ts";
import type { LoopContext } from "./reconciler.ts";

export const STORAGE_CLASS = "local-path";
export const PROVISIONER = "trivet.local/local-path";
/**
 * The label that holds Trivet's id of the box, set on each Node and volume. Volumes are tied to this id and not to the box's name.
 * Otherwise a new box that reuses an old name would present an empty directory as the volume.
 */
export const BOX_LABEL = "trivet.local/box";

const DELETE_METHOD = "kubernetes/delete-volume";
const VOLUMES = "/api/v1/persistentvolumes";
const SELECTED_NODE = "volume.kubernetes.io/selected-node";
const WANTED_PROVISIONER = "volume.kubernetes.io/storage-provisioner";
const PROVISIONED_BY = "pv.kubernetes.io/provisioned-by";

interface Claim extends KubeObject {
  readonly spec: {
    readonly accessModes: readonly string[];
    readonly resources: { readonly requests: { readonly storage: string } };
    readonly storageClassName: string;
    readonly volumeName?: string;
    readonly volumeMode?: string;
    readonly selector?: object;
    readonly dataSourceRef?: object;
  };
}

interface Volume extends KubeObject {
  readonly spec: {
    readonly persistentVolumeReclaimPolicy: string;
    readonly claimRef?: { readonly namespace: string; readonly name: string };
  };
  readonly status: { readonly phase: string };
}

/** One of our volumes, on any box. */
export interface LocalVolume {
  readonly name: string;
  readonly nodeId: string;
  /** The volume's claim as `namespace/name`, or null once the claim is deleted. */
  readonly claim: string | null;
  /** True if the claim is deleted and the reclaim policy says to delete the data. */
  readonly isDue: boolean;
}

interface LocalPathOptions extends LoopContext {
  readonly client: KubeClient;
  readonly bus: Pick<Bus, "request">;
  /** The name of this box's Node. */
  readonly name: string;
}

/**
 * Provisions volumes for the storage class `local-path`, as in k3s. The scheduler picks a box for a pod and records it on the claim. That
 * box's agent creates a directory and a PersistentVolume. Each step is idempotent, since the volume is named after the claim's UID.
 */
export class LocalPath {
  readonly #options: LocalPathOptions;
  readonly #claims: KubeMirror<Claim, Claim>;
  readonly #volumes: KubeMirror<Volume, LocalVolume>;

  constructor(options: LocalPathOptions) {
    this.#options = options;
    this.#claims = new KubeMirror({
      ...options,
      path: "/api/v1/persistentvolumeclaims",
      read: (claim: Claim) => (isWaitingFor(options.name, claim) ? claim : null),
    });
    this.#volumes = new KubeMirror({ ...options, path: VOLUMES, read: toLocalVolume });
  }

  get volumes(): readonly LocalVolume[] {
    return this.#volumes.all;
  }

  /** One problem for each claim on this box that cannot be provisioned. */
  get problems(): readonly Problem[] {
    return this.#claims.all
      .filter((claim) => !canServe(claim))
      .map(({ metadata: { namespace, name } }) =>
        unhealthy(
          `Cannot provision the claim ${namespace}/${name}: ${STORAGE_CLASS} only supports ReadWriteOnce file system volumes with no selector or data source. Change the claim.`,
        ),
      );
  }

  /** Creates the missing volumes for this box's claims. A failure affects only its own volume. */
  reconcile(): void {
    const { reconciler } = this.#options;
    const names = new Set(this.volumes.map(({ name }) => name));
    for (const claim of this.#claims.all) {
      const name = volumeNameOf(claim);
      if (canServe(claim) && !names.has(name))
        reconciler.ensure(`create the volume ${name}`, null, () => this.#provision(claim));
    }
  }

  /**
   * Deletes the released volumes of the `reachable` boxes. The box that runs the controllers does this for all boxes, because a box whose
   * disk is full may have no working API server, and so could not delete its own volumes.
   */
  reclaim(reachable: readonly string[]): void {
    for (const { name, nodeId, isDue } of this.volumes)
      if (isDue && reachable.includes(nodeId))
        this.#options.reconciler.ensure(`delete the volume ${name}`, null, () => this.#reclaim(name, nodeId));
  }

  async #provision(claim: Claim): Promise<void> {
    const { client, nodeId, logger } = this.#options;
    const { accessModes, resources, storageClassName } = claim.spec;
    const { namespace, name, uid } = claim.metadata;
    const volume = volumeNameOf(claim);
    const { reclaimPolicy } = JSON.parse(
      await client.request("GET", `/apis/storage.k8s.io/v1/storageclasses/${storageClassName}`),
    );
    await callHost("create-volume", volume);
    const here = { matchExpressions: [{ key: BOX_LABEL, operator: "In", values: [nodeId] }] };
    await client.create({
      apiVersion: "v1",
      kind: "PersistentVolume",
      metadata: {
        name: volume,
        labels: { [BOX_LABEL]: nodeId },
        annotations: { [PROVISIONED_BY]: PROVISIONER },
      },
      spec: {
        accessModes,
        storageClassName,
        capacity: resources.requests,
        persistentVolumeReclaimPolicy: reclaimPolicy,
        claimRef: { apiVersion: "v1", kind: "PersistentVolumeClaim", namespace, name, uid },
        local: { path: `${VOLUMES_DIRECTORY}/${volume}` },
        nodeAffinity: { required: { nodeSelectorTerms: [here] } },
      },
    });
    logger.log("info", "Created a volume on this box.", { volume, claim: `${namespace}/${name}` });
  }

  async #reclaim(name: string, owner: string): Promise<void> {
    const { client, bus, nodeId } = this.#options;
    // Read the volume again, since the mirror may be stale and the policy may have just been set to Retain.
    const volume = await client.get<Volume>(`${VOLUMES}/${name}`);
    if (volume === null || !toLocalVolume(volume)?.isDue) return;
    if (owner === nodeId) await callHost("delete-volume", name);
    else await bus.request(owner, DELETE_METHOD, Buffer.from(name), { timeoutMs: DEADLINE_MS });
    await client.delete(`${VOLUMES}/${name}`);
  }
}

/** Handles the deletion requests that `LocalPath.reclaim` sends from other boxes. Returns a function that removes the handler. */
export function serveVolumeDeletion(bus: Pick<Bus, "handle">): () => void {
  return bus.handle(DELETE_METHOD, async (_, name) => {
    await callHost("delete-volume", Buffer.from(name).toString());
    return new Uint8Array();
  });
}

function isWaitingFor(node: string, { metadata, spec }: Claim): boolean {
  const { annotations = {}, deletionTimestamp } = metadata;
  const isOurs = annotations[WANTED_PROVISIONER] === PROVISIONER && annotations[SELECTED_NODE] === node;
  return isOurs && !spec.volumeName && deletionTimestamp === undefined;
}

function canServe({ spec }: Claim): boolean {
  const isForOneBox = spec.accessModes.every((mode) => mode.startsWith("ReadWriteOnce"));
  return isForOneBox && spec.volumeMode !== "Block" && !spec.selector && !spec.dataSourceRef;
}

function volumeNameOf(claim: Claim): string {
  return `pvc-${claim.metadata.uid}`;
}

function toLocalVolume({ metadata, spec, status }: Volume): LocalVolume | null {
  const nodeId = metadata.labels?.[BOX_LABEL];
  if (metadata.annotations?.[PROVISIONED_BY] !== PROVISIONER || nodeId === undefined) return null;
  const isReleased = status.phase === "Released";
  const claim = spec.claimRef && !isReleased ? `${spec.claimRef.namespace}/${spec.claimRef.name}` : null;
  const isDue = isReleased && spec.persistentVolumeReclaimPolicy === "Delete";
  return { name: metadata.name, nodeId, claim, isDue };
}
