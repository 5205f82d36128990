import * as v from "valibot";
import { object, type Parsed, parse } from "../../../../core/config/schema.ts";
import { JsonRecord, type RecordStore } from "../../../../core/datastore/json-record.ts";
import { isJsonObject } from "../../../../platform/encoding/codec.ts";
import type { Backup } from "../../../../protocol/backups/backup.ts";
import { claimsOf, type Pod } from "../move-pods.ts";
import {
  type ClaimedVolume,
  isClaimed,
  type LocalVolume,
  type Origin,
  type Source,
  toLocalVolume,
  type Volume,
} from "./local-path.ts";

/**
 * - `removed`: the box has left the cluster.
 * - `outage`: the box has been out of service for longer than `trivet/restore-after`.
 * - `missing`: the box lacks the copy, as it may after Kubernetes' objects have been restored.
 * - `request`: a person has asked.
 */
type Cause = "removed" | "outage" | "missing" | "request";

const ITEM = object({
  claim: v.string(),
  /** The names of the old copy and of the new one. */
  from: v.string(),
  to: v.string(),
  /** Null until a backup has been picked. A newer build may know other kinds of source. */
  source: v.nullable(v.custom<Source>(isJsonObject)),
  /** The PersistentVolume, saved before step 4 deletes it. From then on, the replacement cannot simply be dropped. */
  saved: v.exactOptional(v.custom<Volume>(isJsonObject)),
});
export type Item = Parsed<typeof ITEM>;

/**
 * A replacement gives some volumes new data, usually on another box. It is one object in Trivet's store, so any box can continue it.
 *
 * 1. It is opened by a person, or because the volumes' box is lost.
 * 2. The box that runs the controllers picks the backups, and then the box (`plan-replacement.ts`).
 * 3. That box makes a new copy of each volume, while the old copies stay in use (`run-replacement.ts`).
 * 4. It deletes the PersistentVolumes, which keeps new pods from starting, and waits until the old pods have ended.
 * 5. It creates the PersistentVolumes again, for the new copies. The claims never change.
 *
 * No step touches an old copy. A copy that no PersistentVolume refers to is "set aside": no pod can mount it, and nothing backs it up.
 */
const REPLACEMENT = object({
  /** The name of its object, which is that of its first volume. */
  name: v.string(),
  /** A newer build may know other causes. */
  cause: v.custom<Cause>((found) => typeof found === "string"),
  /** The volumes of one pod change together, or the pod would see two different moments, or need two boxes. */
  items: v.array(ITEM),
  /** The box for the new copies. It is null until step 2 is done. */
  nodeId: v.nullable(v.string()),
  /** Why the last attempt has failed, as a clause. */
  obstacle: v.nullable(v.string()),
});
export type Replacement = Parsed<typeof REPLACEMENT>;

export const REPLACEMENT_KIND = "volume";

const RECORD = new JsonRecord<Replacement | null>({
  kind: REPLACEMENT_KIND,
  timeoutMs: 10_000,
  absent: null,
  check: (found, refuse) => parse(REPLACEMENT, found, refuse),
});

export function parseReplacement({ body }: { readonly body: Uint8Array }): Replacement {
  return RECORD.parse(body);
}

/** Null stands for no object. See `JsonRecord.change`. */
export function changeReplacement(
  objects: RecordStore,
  name: string,
  change: (present: Replacement | null) => Replacement | null,
): Promise<Replacement | null> {
  return RECORD.change(objects, name, change);
}

/** Identifies what is to be done, whatever the progress. */
export function planOf({ nodeId, items }: Replacement): string {
  return JSON.stringify([nodeId, items.map(({ to, source }) => [to, source])]);
}

export function isSwitching({ items }: Replacement): boolean {
  return items.some(({ saved }) => saved !== undefined);
}

/** Adds the volumes whose PersistentVolumes step 4 has deleted. A replacement can get stuck there, so a person must still be able to name them. */
export function withSaved(
  volumes: readonly ClaimedVolume[],
  replacements: readonly Replacement[],
): readonly ClaimedVolume[] {
  const absent = replacements
    .flatMap(({ items }) => items.flatMap(({ saved }) => (saved && toLocalVolume(saved)) ?? []))
    .filter(isClaimed)
    .filter(({ claim }) => !volumes.some((each) => each.claim === claim));
  return [...volumes, ...absent];
}

const LEFT_MAX = 4;

/** Returns the `Origin.left` of a volume that moves to the box `nodeId`. A box that is removed cannot report its copies itself. */
export function copiesLeft(old: LocalVolume | null, nodeId: string): NonNullable<Origin["left"]> {
  const all = old ? [...(old.origin?.left ?? []), { nodeId: old.nodeId, copy: old.copy }] : [];
  return all.filter((each) => each.nodeId !== nodeId).slice(-LEFT_MAX);
}

/** Returns the source for the part of a backup that `matches`. Returns null if the backup has no such part. */
export function sourceIn(
  { id, repository, takenMs, parts }: Backup,
  matches: (part: Backup["parts"][number]) => boolean,
): Source | null {
  const part = parts.find(matches);
  return part
    ? { kind: "backup", id, repository, takenMs, part: { name: part.name, bytes: part.bytes } }
    : null;
}

/**
 * Returns the last backup of a volume's present copy, or else the backup from which that copy was made. It goes by the copy and not by the
 * claim, since a later backup of the claim may hold data that a person has discarded. `backups` has the last arrival first.
 */
export function findLastBackup(
  backups: readonly Backup[],
  { copy, origin }: Pick<LocalVolume, "copy" | "origin">,
): Source | null {
  const trusted = backups.filter(({ isSuspect }) => !isSuspect);
  const [own] = trusted.flatMap((backup) => sourceIn(backup, ({ name }) => name === copy) ?? []);
  const source = origin?.source;
  return own ?? (source?.kind === "backup" && trusted.some(({ id }) => id === source.id) ? source : null);
}

/**
 * Divides volumes into the groups that must stay together: those that share a pod, directly or through other volumes. The unused volumes of
 * one namespace and box also form a group, since a pod that does not exist yet may need them all. `pods` has each pod's claims.
 */
export function groupVolumes<Found extends Pick<LocalVolume, "name" | "claim" | "nodeId">>(
  volumes: readonly Found[],
  pods: readonly (readonly string[])[],
): readonly (readonly Found[])[] {
  const used = new Set(pods.flat());
  const tiesOf = ({ claim, nodeId }: Found): readonly unknown[] =>
    used.has(claim ?? "")
      ? pods.filter((claims) => claims.includes(claim ?? ""))
      : [`${nodeId} ${claim?.split("/")[0]}`];
  let groups: readonly { readonly members: readonly Found[]; readonly ties: readonly unknown[] }[] = [];
  for (const volume of volumes) {
    const ties = tiesOf(volume);
    const tied = groups.filter((group) => group.ties.some((tie) => ties.includes(tie)));
    const merged = {
      members: [...tied.flatMap(({ members }) => members), volume],
      ties: [...tied.flatMap((group) => group.ties), ...ties],
    };
    groups = [...groups.filter((group) => !tied.includes(group)), merged];
  }
  return groups.map(({ members }) => members.toSorted((one, other) => one.name.localeCompare(other.name)));
}

/** Returns the pods that mount one of the items' claims. */
export function usersOf(pods: readonly Pod[], items: readonly Item[]): readonly Pod[] {
  return pods.filter((pod) => items.some(({ claim }) => claimsOf(pod).includes(claim)));
}
