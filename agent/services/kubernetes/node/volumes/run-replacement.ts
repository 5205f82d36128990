import type { ObjectsService } from "../../../../core/datastore/objects-service.ts";
import type { Context } from "../../../../platform/async/context.ts";
import { AGAIN, retry } from "../../../../platform/async/retry.ts";
import { pause } from "../../../../platform/clock.ts";
import { ignore } from "../../../../platform/trivet-error.ts";
import type { BackupStore } from "../../../../protocol/backups/backup.ts";
import type { Takeovers } from "../../../failover/lease.ts";
import { volumeOf } from "../../box-layout.ts";
import { callHost } from "../../host-client.ts";
import type { KubeClient } from "../kube-client.ts";
import { deletePods, formatPodName, idOf, listActivePods } from "../move-pods.ts";
import type { Roster } from "../roster.ts";
import {
  BOX_LABEL,
  claimPathOf,
  copyOf,
  ORIGIN,
  type Origin,
  placeVolume,
  toLocalVolume,
  VOLUMES,
  type Volume,
} from "./local-path.ts";
import { waiting } from "./plan-replacement.ts";
import {
  changeReplacement,
  copiesLeft,
  type Item,
  planOf,
  type Replacement,
  usersOf,
} from "./replacement.ts";

/** Steps 3 to 5 of a `Replacement`. Each is idempotent, so a failed run is simply repeated. */

const POLL_MS = 1_000;
const PODS_MS = 300_000;
/** A download may take this long, plus twice the time that the rate limit needs. */
const DOWNLOAD_MS = 3_600_000;

interface Run extends Context {
  readonly nodeId: string;
  readonly client: KubeClient;
  readonly objects: ObjectsService;
  readonly roster: Roster;
  readonly takeovers: Pick<Takeovers, "outageOf" | "isOut">;
  readonly store: Pick<BackupStore, "accessTo"> | null;
  /** Aborts if the replacement is dropped or changed. */
  readonly signal: AbortSignal;
}

/** Rejects with a clause that says what the replacement is waiting for. */
export async function runReplacement(planned: Replacement, run: Run): Promise<void> {
  try {
    for (const item of planned.items) await makeCopy(item, run);
  } catch (error) {
    if (!run.signal.aborted) throw error;
  }
  const live = await Promise.all(planned.items.map((item) => readVolume(item, run)));
  // After a cancellation, the saved volume already has the wanted copy. But the cancelled run may yet delete it, so it does not count.
  const isNew = (volume: Volume | null | undefined, { to, saved }: Item): boolean =>
    volume?.metadata.labels?.[BOX_LABEL] === run.nodeId &&
    copyOf(volume) === to &&
    volume.metadata.uid !== saved?.metadata.uid;
  const isPlanned = (now: Replacement | null): now is Replacement =>
    now !== null && planOf(now) === planOf(planned);
  const save = (item: Item, nth: number): Item =>
    live[nth] && !isNew(live[nth], item) ? { ...item, saved: live[nth] } : item;
  const replacement = await changeReplacement(run.objects, planned.name, (now) =>
    isPlanned(now) && !run.signal.aborted ? { ...now, items: now.items.map(save) } : now,
  );
  if (!isPlanned(replacement) || run.signal.aborted)
    return discard(
      planned.items.filter(
        (item, nth) => !isNew(live[nth], item) && !replacement?.items.some(({ to }) => to === item.to),
      ),
    );

  const items = replacement.items.filter((item, nth) => !isNew(live[nth], item));
  for (const { saved } of items) if (saved) await deleteVolume(run.client, saved);
  // No pod can start on an old copy now. So if its box has returned in time, that copy has the newest data, and stays in use.
  const isOptional = replacement.cause === "outage" && items.length === replacement.items.length;
  const isNeeded = !isOptional || (await isOut(items[0]?.saved?.metadata.labels?.[BOX_LABEL], run));
  if (isNeeded) await stopPods(items, run);
  for (const item of items) await createVolume(item, isNeeded, run);
  await changeReplacement(run.objects, planned.name, (now) => (isPlanned(now) ? null : now));
  if (!isNeeded) await discard(items);
}

async function makeCopy({ to: copy, source }: Item, { store, signal }: Run): Promise<void> {
  if (source?.kind === "empty") await callHost("create-volume", copy);
  else if (source?.kind === "backup") {
    if (store === null) throw waiting("the site has no place for backups");
    const { id: snapshot, part } = source;
    const access = store.accessTo(source.repository);
    const deadline = AbortSignal.timeout(
      Math.min(DOWNLOAD_MS + Math.ceil((2_000 * part.bytes) / (access.bytesPerS ?? Infinity)), 2 ** 31 - 1),
    );
    await callHost("restore-volume", { copy, snapshot, part, access }, AbortSignal.any([signal, deadline]));
  } else if (!(await callHost("list-volumes", null)).copies.includes(copy))
    throw waiting(`the copy ${copy} is gone`);
}

/** Deletes the copies that this run has made, and that no pod has used. */
async function discard(items: readonly Item[]): Promise<void> {
  for (const { to, source } of items) if (source?.kind !== "copy") await callHost("delete-volume", to);
}

function readVolume({ from }: Item, { client }: Run): Promise<Volume | null> {
  return client.get(`${VOLUMES}/${volumeOf(from)}`);
}

/** Both requests name the UID, so that a late one cannot hit the new PersistentVolume. A finalizer protects a volume that has a claim. */
async function deleteVolume(client: KubeClient, { metadata: { name, uid } }: Volume): Promise<void> {
  const path = `${VOLUMES}/${name}`;
  await client.request("DELETE", path, { preconditions: { uid } }).catch(ignore("not-found", "conflict"));
  await client
    .patch(path, { metadata: { uid, finalizers: null } })
    .catch(ignore("conflict", "invalid-object"));
}

/** Creates the PersistentVolume for the new copy, or else as it was. */
async function createVolume({ claim, to, source, saved }: Item, isNew: boolean, run: Run): Promise<void> {
  const { client, nodeId, clock, logger } = run;
  if (saved === undefined || source === null) return;
  const { name, labels, annotations } = saved.metadata;
  const left = copiesLeft(toLocalVolume(saved), nodeId);
  const origin = JSON.stringify({ source, atMs: clock.wallMs(), left } satisfies Origin);
  const metadata = { name, labels, annotations: { ...annotations, ...(isNew && { [ORIGIN]: origin }) } };
  const place = isNew ? { nodeId, copy: to } : { nodeId: labels?.[BOX_LABEL] ?? "", copy: copyOf(saved) };
  await client.create(placeVolume(metadata, saved.spec, place));
  const created = await client.get<Volume>(`${VOLUMES}/${name}`);
  if (!created || created.metadata.deletionTimestamp || copyOf(created) !== place.copy)
    throw waiting(`the old PersistentVolume ${name} is still there`);
  // The claim is in the phase Lost. Without a change to it, Kubernetes would bind it again only at its next resync.
  await client.patch(claimPathOf(claim), {
    metadata: { annotations: { "trivet.local/volume-uid": created.metadata.uid } },
  });
  if (isNew)
    logger.log("warn", "Replaced the data of a volume.", { claim, copy: to, source: JSON.stringify(source) });
}

/**
 * Deletes the pods that may have an old copy mounted, and waits until they have ended. A pod on a box that is out of service is deleted by
 * force once the fence has killed it. Its graceful deletion comes first, so that its kubelet does not start it again if the box returns now.
 */
async function stopPods(items: readonly Item[], run: Run): Promise<void> {
  const { client, clock, roster, takeovers, signal } = run;
  // The scheduler may still be binding a pod.
  await pause(clock, POLL_MS, signal);
  const pods = usersOf(await listActivePods(client), items).filter(({ spec }) => spec.nodeName);
  await deletePods(client, pods.map(idOf), { isGraceful: true });
  const endMs = clock.nowMs() + PODS_MS;
  await retry({ clock, signal }, POLL_MS, async () => {
    const left = (await listActivePods(client)).filter(({ metadata }) =>
      pods.some((old) => old.metadata.uid === metadata.uid),
    );
    for (const pod of left) {
      const [nodeId = ""] =
        Object.entries(roster.boxes).find(([, { name }]) => name === pod.spec.nodeName) ?? [];
      if (takeovers.outageOf(nodeId)?.waitMs === 0 && (await isOut(nodeId, run)))
        await deletePods(client, [idOf(pod)]);
    }
    if (left[0] === undefined) return null;
    if (clock.nowMs() < endMs) return AGAIN;
    throw waiting(`the pod ${formatPodName(idOf(left[0]))} has not ended yet`);
  });
}

/** Asks the leader, since this agent's own view may be stale. A box that has been removed stays out. */
async function isOut(nodeId = "", { roster, takeovers }: Run): Promise<boolean> {
  const outage = takeovers.outageOf(nodeId);
  return outage === null ? !(nodeId in roster.boxes) : takeovers.isOut(nodeId, outage.mark.id);
}
