import { isDeepStrictEqual } from "node:util";
import type { ObjectsService } from "../../../core/datastore/objects-service.ts";
import { anyObject, json, object, text } from "../../../platform/encoding/codec.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import type { BackedUpKubernetes } from "../../../protocol/backups/backup.ts";
import type { KubeClient, KubeObject } from "./kube-client.ts";
import { changeRoster, hasStarted, type Roster } from "./roster.ts";
import type { SecretKeys } from "./secret-keys.ts";
import { BOX_LABEL, readClaimedVolumes } from "./volumes/local-path.ts";

const SAVED = json(object({ recoveryKey: text, addons: anyObject, ranges: anyObject }));

interface SavedClusterOptions {
  readonly objects: ObjectsService;
  readonly secretKeys: SecretKeys;
  /** Returns null until the roster has been loaded. */
  readonly roster: () => Roster | null;
  /** Returns null while this box's API server is not ready. */
  readonly client: () => KubeClient | null;
}

/** The part of the roster that goes into a backup, and its way back into another cluster. */
export class SavedCluster implements BackedUpKubernetes {
  readonly #options: SavedClusterOptions;

  constructor(options: SavedClusterOptions) {
    this.#options = options;
  }

  async save(): Promise<string> {
    const { addons, ranges, secretKeys } = this.#roster;
    const recoveryKey = await this.#options.secretKeys.exportKnown(secretKeys);
    return SAVED.encode({ recoveryKey, addons, ranges: { ...ranges } }).toString();
  }

  async prepare(text: string): Promise<void> {
    const { objects, secretKeys } = this.#options;
    const saved = SAVED.tryDecode(Buffer.from(text));
    if (saved === null) throw new TrivetError("bad-request", "The backup's manifest is malformed.");
    if (!hasStarted(this.#roster)) throw notReady();
    if (!isDeepStrictEqual(saved.ranges, this.#roster.ranges))
      throw new TrivetError(
        "bad-request",
        `The backup's Services need the address ranges ${JSON.stringify(saved.ranges)}, but this cluster has others. Nothing was changed. Set up the boxes again with those ranges.`,
      );
    if (saved.recoveryKey !== "") await secretKeys.import(saved.recoveryKey);
    const addons = Object.fromEntries(Object.entries(saved.addons).map(([name, is]) => [name, is === true]));
    await changeRoster(objects, (roster) => ({ ...roster, addons }));
  }

  async settle(): Promise<void> {
    const client = this.#options.client();
    if (client === null) throw notReady();
    // This fails until the API server has restarted with the backup's keys.
    await client.list("/api/v1/secrets?limit=500&fieldSelector=type%3Dnone");
    await deleteStrayNodes(client, this.#roster);
    // A claim that was kept may have had another volume in the backup. Kubernetes must release that one first.
    const claims = (await readClaimedVolumes(client)).map(({ claim }) => claim);
    if (new Set(claims).size < claims.length) throw notReady();
  }

  get #roster(): Roster {
    const roster = this.#options.roster();
    if (roster === null) throw notReady();
    return roster;
  }
}

/**
 * Deletes the Nodes of boxes that are not in the roster, which a restore brings back. A box with the same name takes its Node over instead.
 * The pods go too, because they have no kubelet that could confirm their end, and Kubernetes would wait a minute for one.
 */
export async function deleteStrayNodes(client: KubeClient, { boxes }: Roster): Promise<void> {
  const names = Object.values(boxes).map(({ name }) => name);
  const selector = encodeURIComponent(`${BOX_LABEL},kubernetes.io/hostname notin (${names})`);
  for (const { metadata: node } of await client.list<KubeObject>(`/api/v1/nodes?labelSelector=${selector}`)) {
    await client.delete(`/api/v1/nodes/${node.name}`);
    const pods = await client.list<KubeObject>(`/api/v1/pods?fieldSelector=spec.nodeName%3D${node.name}`);
    for (const { metadata: pod } of pods)
      await client.delete(`/api/v1/namespaces/${pod.namespace}/pods/${pod.name}?gracePeriodSeconds=0`);
  }
}

function notReady(): TrivetError {
  return new TrivetError("kubernetes-api", "Kubernetes is not ready yet.");
}
