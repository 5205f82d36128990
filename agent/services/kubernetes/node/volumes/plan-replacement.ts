import type { Context } from "../../../../platform/async/context.ts";
import { AGAIN, retry } from "../../../../platform/async/retry.ts";
import { fieldsOf } from "../../../../platform/encoding/codec.ts";
import { randomHex } from "../../../../platform/random.ts";
import { ignore, TrivetError } from "../../../../platform/trivet-error.ts";
import type { BackupStore } from "../../../../protocol/backups/backup.ts";
import { PAUSE_IMAGE } from "../../box-layout.ts";
import type { KubeClient } from "../kube-client.ts";
import { claimsOf, listActivePods, type Pod } from "../move-pods.ts";
import type { Roster } from "../roster.ts";
import { BOX_LABEL, type LocalVolume } from "./local-path.ts";
import { findLastBackup, type Item, type Replacement, usersOf } from "./replacement.ts";

/** Step 2 of a `Replacement`. The functions here reject with a clause that says what the replacement is waiting for. */

const SCHEDULE_MS = 20_000;
const POLL_MS = 250;

/** Returns the items with a source for each. */
export async function pickBackups(
  items: readonly Item[],
  volumes: readonly LocalVolume[],
  store: Pick<BackupStore, "list"> | null,
): Promise<readonly Item[]> {
  if (items.every(({ source }) => source !== null)) return items;
  const backups = (await store?.list()) ?? [];
  return items.map((item) => {
    const origin = volumes.find(({ copy }) => copy === item.from)?.origin ?? null;
    const source = item.source ?? findLastBackup(backups, { copy: item.from, origin });
    if (source !== null) return { ...item, source };
    const hasSuspect = backups.some(({ parts }) => parts.some(({ name }) => name === item.from));
    throw waiting(
      `it has no backup${hasSuspect ? " from before the theft" : ""}. To start with an empty volume, run \`trivet volume reset ${item.claim}\``,
    );
  });
}

interface Site extends Context {
  readonly client: KubeClient;
  readonly roster: Roster;
  readonly volumes: readonly LocalVolume[];
  /** The room for volumes on each box that can run pods, by node id. */
  readonly rooms: ReadonlyMap<string, number>;
}

/** Resolves with the node id of the box that should get the new copies. */
export async function pickBox({ items }: Replacement, site: Site): Promise<string> {
  const { client, roster, volumes, rooms } = site;
  const pods = usersOf(await listActivePods(client), items);
  const isReplaced = ({ claim }: LocalVolume) => items.some((item) => item.claim === claim);
  const staying = volumes.filter(
    (each) => !isReplaced(each) && pods.flatMap(claimsOf).includes(each.claim ?? ""),
  );
  const required = new Set([
    ...staying.map(({ nodeId }) => nodeId),
    ...items.flatMap(({ source }) => (source?.kind === "copy" ? source.nodeId : [])),
  ]);
  if (required.size > 1 || !required.isSubsetOf(rooms))
    throw waiting("its pod needs other volumes or copies, which are not all on one working box");
  const bytes = items.reduce(
    (sum, { source }) => sum + (source?.kind === "backup" ? source.part.bytes : 0),
    0,
  );
  const fitting = [...(required.size > 0 ? required : rooms.keys())].filter(
    (each) => bytes <= (rooms.get(each) ?? 0),
  );
  if (fitting.length === 0) throw waiting(`no suitable box has room for ${Math.ceil(bytes / 1e6)} MB`);
  const settled = fitting.find(
    (each) => required.has(each) || volumes.some((old) => isReplaced(old) && old.nodeId === each),
  );
  if (settled !== undefined) return settled;
  const name = await askScheduler(site, pods[0], fitting);
  const chosen = fitting.find((nodeId) => roster.boxes[nodeId]?.name === name);
  if (chosen === undefined) throw waiting(`the scheduler has picked ${name}, which is no box of the site`);
  return chosen;
}

/**
 * Resolves with the Node on which the scheduler would put `pod` if it had no volumes. The pod itself cannot be scheduled until its volumes
 * have moved, so a stand-in with the same demands is scheduled, and deleted at once.
 */
async function askScheduler(
  { client, clock, random }: Site,
  pod: Pod | undefined,
  nodeIds: readonly string[],
): Promise<string> {
  const metadata = { namespace: "kube-system", name: `trivet-place-volume-${randomHex(random, 4)}` };
  const path = `/api/v1/namespaces/${metadata.namespace}/pods/${metadata.name}`;
  const endMs = clock.nowMs() + SCHEDULE_MS;
  try {
    await client.create({ apiVersion: "v1", kind: "Pod", metadata, spec: standInFor(pod, nodeIds) });
    return await retry({ clock, signal: client.signal }, POLL_MS, async () => {
      const found = await client.get<Pod>(path);
      if (found?.spec.nodeName) return found.spec.nodeName;
      const refusal = found?.status.conditions?.find(({ type }) => type === "PodScheduled")?.message;
      if (refusal === undefined && clock.nowMs() < endMs) return AGAIN;
      throw waiting(
        `no box can run its pod (${refusal?.split(/\.? preemption:|\. no new/)[0] ?? "the scheduler does not respond"})`,
      );
    });
  } finally {
    await client.request("DELETE", path, { gracePeriodSeconds: 0 }).catch(ignore("not-found"));
  }
}

/** The fields of a pod's spec that decide where it fits. */
interface Placement {
  readonly affinity?: {
    readonly nodeAffinity?: Record<string, { readonly nodeSelectorTerms?: readonly SelectorTerm[] }>;
    readonly podAffinity?: PodRules;
    readonly podAntiAffinity?: PodRules;
  };
  readonly nodeSelector?: object;
  readonly tolerations?: readonly object[];
  readonly containers?: readonly { readonly resources?: object; readonly ports?: readonly object[] }[];
}
type SelectorTerm = { readonly matchExpressions?: readonly object[] };
type PodRules = Record<string, readonly Record<string, unknown>[]>;

/** Returns the spec of a pod that does nothing, and that fits where `pod` does, on one of the boxes `nodeIds`. */
export function standInFor(pod: Pod | undefined, nodeIds: readonly string[]): object {
  const { affinity = {}, nodeSelector, tolerations, containers = [{}] }: Placement = fieldsOf(pod?.spec);
  const REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution";
  const PREFERRED = "preferredDuringSchedulingIgnoredDuringExecution";
  // A term without namespaces means those of its own pod. The API server has already merged `matchLabelKeys` into the selector.
  const inNamespace = ({
    labelSelector,
    topologyKey,
    namespaceSelector,
    namespaces,
  }: Record<string, unknown>) => ({
    labelSelector,
    topologyKey,
    namespaceSelector,
    namespaces: namespaces ?? (namespaceSelector ? [] : [pod?.metadata.namespace]),
  });
  const ofPods = (rules: PodRules = {}) => ({
    [REQUIRED]: rules[REQUIRED]?.map(inNamespace),
    [PREFERRED]: rules[PREFERRED]?.map((rule) => ({
      ...rule,
      podAffinityTerm: inNamespace(fieldsOf(rule["podAffinityTerm"])),
    })),
  });
  const terms: readonly SelectorTerm[] = affinity.nodeAffinity?.[REQUIRED]?.nodeSelectorTerms ?? [{}];
  const onBoxes = { key: BOX_LABEL, operator: "In", values: nodeIds };
  const nodeSelectorTerms = terms.map((term) => ({
    ...term,
    matchExpressions: [...(term.matchExpressions ?? []), onBoxes],
  }));
  return {
    containers: containers.map(({ resources, ports }, nth) => ({
      name: `pause-${nth}`,
      image: PAUSE_IMAGE,
      ports,
      resources: { ...resources, claims: undefined },
    })),
    affinity: {
      nodeAffinity: { ...affinity.nodeAffinity, [REQUIRED]: { nodeSelectorTerms } },
      podAffinity: ofPods(affinity.podAffinity),
      podAntiAffinity: ofPods(affinity.podAntiAffinity),
    },
    nodeSelector,
    tolerations,
    restartPolicy: "Never",
    activeDeadlineSeconds: 1,
    automountServiceAccountToken: false,
  };
}

export function waiting(clause: string): TrivetError {
  return new TrivetError("failed", clause);
}
