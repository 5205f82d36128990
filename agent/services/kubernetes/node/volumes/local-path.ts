import type { Bus } from "../../../../core/bus/bus.ts";
import type { Problem } from "../../../../core/status/problems.ts";
import { fieldsOf, parseJsonObject } from "../../../../platform/encoding/codec.ts";
import { TrivetError } from "../../../../platform/trivet-error.ts";
import type { Manifest } from "../../../../protocol/apps/manifest.ts";
import type { Backup, BackupPart } from "../../../../protocol/backups/backup.ts";
import { VOLUMES_DIRECTORY } from "../../box-layout.ts";
import { callHost, DEADLINE_MS } from "../../host-client.ts";
import { unhealthy } from "../../report.ts";
import { type KubeClient, KubeMirror, type KubeObject } from "../kube-client.ts";
import type { LoopContext } from "../reconciler.ts";
import { type ClaimPolicy, parseClaimPolicy } from "./claim-policy.ts";

export const STORAGE_CLASS = "local-path";
export const PROVISIONER = "trivet.local/local-path";
/**
 * The label that holds Trivet's id of the box, set on each Node and volume. Volumes are tied to this id and not to the box's name.
 * Otherwise a new box that reuses an old name would present an empty directory as the volume.
 */
export const BOX_LABEL = "trivet.local/box";

const DELETE_METHOD = "kubernetes/delete-volume";
/** On a volume whose data has been replaced, its `Origin` as JSON. */
export const ORIGIN = "trivet.local/origin";
/** On a volume, its claim's `restoreAfterMs`. The volume's box sets it once its fence covers the pods; see `confirmFencing`. */
const FENCED = "trivet.local/restore-after-ms";
export const VOLUMES = "/api/v1/persistentvolumes";
const CONFIRM_MS = 10_000;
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

export interface Volume extends KubeObject {
  readonly spec: {
    readonly local?: { readonly path: string };
    readonly persistentVolumeReclaimPolicy: string;
    readonly claimRef?: { readonly namespace: string; readonly name: string; readonly uid?: string };
  };
  readonly status: { readonly phase: string };
}

/** Where the data of a copy comes from. */
export type Source =
  | (Pick<Backup, "id" | "repository" | "takenMs"> & {
      readonly kind: "backup";
      readonly part: Pick<BackupPart, "name" | "bytes">;
    })
  | { readonly kind: "copy"; readonly nodeId: string; readonly copy: string }
  | { readonly kind: "empty" };

export interface Origin {
  readonly source: Source;
  /** The Unix time in milliseconds at which the copy came into use. */
  readonly atMs: number;
  /** The earlier copies that were left on other boxes, oldest first. Some may have been deleted since. Earlier releases omit it. */
  readonly left?: readonly { readonly nodeId: string; readonly copy: string }[];
}

/** One of our volumes, on any box. */
export interface LocalVolume {
  readonly name: string;
  readonly nodeId: string;
  /** The volume's claim as `namespace/name`, or null once the claim is deleted. */
  readonly claim: string | null;
  /** True if the claim is deleted and the reclaim policy says to delete the data. */
  readonly isDue: boolean;
  /** The name of its directory; see `COPY_NAME`. */
  readonly copy: string;
  /** The Unix time in milliseconds at which it began to use that copy. */
  readonly createdMs: number;
  /** Null for the first copy. */
  readonly origin: Origin | null;
  /** See `ClaimPolicy`. It is set only once the box would fence the volume's pods. */
  readonly restoreAfterMs: number | null;
}

export type ClaimedVolume = LocalVolume & { readonly claim: string };

/** Any claim, of any storage class. */
interface KnownClaim {
  /** `namespace/name`. */
  readonly name: string;
  readonly policy: ClaimPolicy;
  /** The whole claim, if it is waiting for a volume on this box. */
  readonly waiting: Claim | null;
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
  readonly #claims: KubeMirror<Claim, KnownClaim>;
  readonly #volumes: KubeMirror<Volume, LocalVolume>;

  constructor(options: LocalPathOptions) {
    this.#options = options;
    this.#claims = new KubeMirror({
      ...options,
      path: "/api/v1/persistentvolumeclaims",
      read: (claim: Claim) => ({
        name: `${claim.metadata.namespace}/${claim.metadata.name}`,
        policy: parseClaimPolicy(claim.metadata.annotations),
        waiting: isWaitingFor(options.name, claim) ? claim : null,
      }),
    });
    this.#volumes = new KubeMirror({ ...options, path: VOLUMES, read: toLocalVolume });
  }

  get volumes(): readonly LocalVolume[] {
    return this.#volumes.all;
  }

  /** False until the claims and the volumes have been loaded. */
  get isKnown(): boolean {
    return this.#claims.isKnown && this.#volumes.isKnown;
  }

  /** The names of the volumes that this box is about to create. */
  get provisioning(): readonly string[] {
    return this.#waiting.map(volumeNameOf);
  }

  policyOf(claim: string): ClaimPolicy | undefined {
    return this.#claims.all.find(({ name }) => name === claim)?.policy;
  }

  /** True if the claim's volume may be restored elsewhere while its box is cut off, which makes its pods exclusive. An unknown claim may. */
  mayMove(claim: string): boolean {
    const isFenced = this.volumes.some((each) => each.claim === claim && each.restoreAfterMs !== null);
    return isFenced || this.policyOf(claim)?.restoreAfterMs !== null;
  }

  /**
   * Copies `trivet/restore-after` from each claim to its volume on this box, which is where the other boxes read it. The annotation may be
   * added while this box is cut off, and still lets the pods run. So the copy waits until `isFenced` says that the fence would kill them.
   */
  confirmFencing(isFenced: (claim: string) => Promise<boolean>): void {
    const { client, reconciler } = this.#options;
    for (const { name, claim, restoreAfterMs } of this.#own) {
      const wanted = this.policyOf(claim)?.restoreAfterMs;
      if (wanted === undefined || wanted === restoreAfterMs) continue;
      const confirm = async (): Promise<void> => {
        if (wanted !== null && !(await isFenced(claim)))
          throw new TrivetError("failed", "the fence does not cover its pods yet");
        await client.patch(`${VOLUMES}/${name}`, {
          metadata: { annotations: { [FENCED]: wanted?.toString() ?? null } },
        });
      };
      reconciler.ensure(`apply the annotations of ${claim}`, wanted, confirm, CONFIRM_MS);
    }
  }

  /** One problem for each claim on this box that cannot be provisioned, and for each invalid annotation. */
  get problems(): readonly Problem[] {
    const invalid = this.#own.flatMap(({ claim }) =>
      (this.policyOf(claim)?.faults ?? []).map((fault) =>
        unhealthy(`An annotation of the claim ${claim} is ignored: ${fault}.`),
      ),
    );
    return this.#waiting
      .filter((claim) => !canServe(claim))
      .map(({ metadata: { namespace, name } }) =>
        unhealthy(
          `Cannot provision the claim ${namespace}/${name}: ${STORAGE_CLASS} only supports ReadWriteOnce file system volumes with no selector or data source. Change the claim.`,
        ),
      )
      .concat(invalid);
  }

  /** Creates the missing volumes for this box's claims. A failure affects only its own volume. */
  reconcile(): void {
    const { reconciler } = this.#options;
    const names = new Set(this.volumes.map(({ name }) => name));
    for (const claim of this.#waiting) {
      const name = volumeNameOf(claim);
      if (canServe(claim) && !names.has(name))
        reconciler.ensure(`create the volume ${name}`, null, () => this.#provision(claim));
    }
  }

  /**
   * Deletes the released volumes of the `reachable` boxes. The box that runs the controllers does this for all boxes, because a box whose
   * disk is full may have no working API server, and so could not delete its own volumes. A volume whose box is not
   * among the `known` ones has only its object left to delete.
   */
  reclaim(reachable: readonly string[], known: readonly string[]): void {
    for (const { name, nodeId, isDue } of this.volumes)
      if (isDue && (reachable.includes(nodeId) || !known.includes(nodeId)))
        this.#options.reconciler.ensure(`delete the volume ${name}`, null, () =>
          this.#reclaim(name, reachable),
        );
  }

  get #waiting(): readonly Claim[] {
    return this.#claims.all.flatMap(({ waiting }) => waiting ?? []);
  }

  get #own(): readonly ClaimedVolume[] {
    return this.volumes.filter(isClaimed).filter(({ nodeId }) => nodeId === this.#options.nodeId);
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
    const spec = {
      accessModes,
      storageClassName,
      capacity: resources.requests,
      persistentVolumeReclaimPolicy: reclaimPolicy,
      claimRef: { apiVersion: "v1", kind: "PersistentVolumeClaim", namespace, name, uid },
    };
    const metadata = { name: volume, annotations: { [PROVISIONED_BY]: PROVISIONER } };
    await client.create(placeVolume(metadata, spec, { nodeId, copy: volume }));
    logger.log("info", "Created a volume on this box.", { volume, claim: `${namespace}/${name}` });
  }

  async #reclaim(name: string, reachable: readonly string[]): Promise<void> {
    const { client, bus, nodeId } = this.#options;
    // Read the volume again, since the mirror may be stale and the policy may have just been set to Retain.
    const found = await client.get<Volume>(`${VOLUMES}/${name}`);
    const volume = found && toLocalVolume(found);
    if (!volume?.isDue) return;
    if (reachable.includes(volume.nodeId)) await deleteCopy(bus, nodeId, volume);
    await client.delete(`${VOLUMES}/${name}`);
  }
}

/** A volume's data: one directory on one box. */
type Place = Pick<LocalVolume, "nodeId" | "copy">;

/** Returns a PersistentVolume whose data is at this place. */
export function placeVolume(metadata: Manifest["metadata"], spec: object, { nodeId, copy }: Place): Manifest {
  const onBox = { matchExpressions: [{ key: BOX_LABEL, operator: "In", values: [nodeId] }] };
  return {
    apiVersion: "v1",
    kind: "PersistentVolume",
    metadata: { ...metadata, labels: { ...fieldsOf(metadata["labels"]), [BOX_LABEL]: nodeId } },
    spec: {
      ...spec,
      local: { path: `${VOLUMES_DIRECTORY}/${copy}` },
      nodeAffinity: { required: { nodeSelectorTerms: [onBox] } },
    },
  };
}

/** Deletes a copy on any box. `self` is the node id of this one. Rejects as `callHost` and the bus do. */
export async function deleteCopy(
  bus: Pick<Bus, "request">,
  self: string,
  { nodeId, copy }: Place,
): Promise<void> {
  if (nodeId === self) await callHost("delete-volume", copy);
  else await bus.request(nodeId, DELETE_METHOD, Buffer.from(copy), { timeoutMs: DEADLINE_MS });
}

/** Handles the requests that `deleteCopy` sends from other boxes. Returns a function that removes the handler. */
export function serveVolumeDeletion(bus: Pick<Bus, "handle">, onDeleted: () => void): () => void {
  return bus.handle(DELETE_METHOD, async (_, copy) => {
    await callHost("delete-volume", Buffer.from(copy).toString());
    onDeleted();
    return new Uint8Array();
  });
}

export async function readClaimedVolumes(client: KubeClient): Promise<readonly ClaimedVolume[]> {
  return (await client.list<Volume>(VOLUMES)).flatMap((each) => toLocalVolume(each) ?? []).filter(isClaimed);
}

export function isClaimed(volume: LocalVolume): volume is ClaimedVolume {
  return volume.claim !== null;
}

/** `claim` is `namespace/name`. */
export function claimPathOf(claim: string): string {
  return `/api/v1/namespaces/${claim.replace("/", "/persistentvolumeclaims/")}`;
}

export function copyOf({ metadata, spec }: Volume): string {
  return spec.local?.path.split("/").at(-1) ?? metadata.name;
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

/** Returns null for a volume of another provisioner. */
export function toLocalVolume(volume: Volume): LocalVolume | null {
  const { metadata, spec, status } = volume;
  const nodeId = metadata.labels?.[BOX_LABEL];
  if (metadata.annotations?.[PROVISIONED_BY] !== PROVISIONER || nodeId === undefined) return null;
  const isReleased = status.phase === "Released";
  const claim = spec.claimRef && !isReleased ? `${spec.claimRef.namespace}/${spec.claimRef.name}` : null;
  const isDue = isReleased && spec.persistentVolumeReclaimPolicy === "Delete";
  const createdMs = Date.parse(metadata.creationTimestamp ?? "");
  const origin = parseJsonObject(metadata.annotations[ORIGIN] ?? "") as Origin | null;
  const restoreAfterMs = Number(metadata.annotations[FENCED]) || null;
  return {
    name: metadata.name,
    nodeId,
    claim,
    isDue,
    copy: copyOf(volume),
    createdMs,
    origin,
    restoreAfterMs,
  };
}
