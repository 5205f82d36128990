import { UNIT_MS } from "../../../../core/config/duration.ts";
import { createProblem, type Problem } from "../../../../core/status/problems.ts";
import { count } from "../../../../platform/text/count.ts";
import { VOLUMES_DIRECTORY, volumeOf } from "../../box-layout.ts";
import type { VolumeList } from "../../report.ts";
import type { BoxStates } from "../cluster-view.ts";
import type { Roster } from "../roster.ts";
import type { ClaimedVolume, Origin } from "./local-path.ts";
import { isSwitching, type Replacement } from "./replacement.ts";

/** Pure functions that tell a person about the volumes. */

export interface VolumesView {
  readonly roster: Roster;
  readonly states: BoxStates;
  readonly volumes: readonly ClaimedVolume[];
  readonly replacements: readonly Replacement[];
}

/** Status reports a loss of data for this long, so that it outlasts a holiday. */
const NOTICE_MS = 7 * UNIT_MS.d;
const CAUSES: Readonly<Record<Replacement["cause"], string>> = {
  removed: "was on a box that has left the cluster",
  outage: "is on a box that is out of service",
  missing: "is missing from its box",
  request: "is to be replaced",
};

export function findVolumeProblems(view: VolumesView, wallMs: number): readonly Problem[] {
  const waiting = view.replacements.flatMap((replacement) =>
    replacement.items.map(({ claim }) => {
      const text = `The volume of ${claim} ${CAUSES[replacement.cause]}, and is ${describeProgress(replacement, view)}`;
      return createProblem("a-volume-is-being-replaced", `volume ${claim}`, text.replace(/\.?$/, "."));
    }),
  );
  const restored = view.volumes.flatMap(({ claim, origin }) =>
    origin !== null && origin.source.kind !== "copy" && wallMs - origin.atMs < NOTICE_MS
      ? createProblem(
          "a-volume-was-replaced",
          `volume ${claim}`,
          `The volume of ${claim} was ${describeOrigin(origin)}.`,
        )
      : [],
  );
  const setAside = listVolumes(view).setAside.map(({ claim, box, copy }) =>
    createProblem(
      "a-volume-is-set-aside",
      `volume ${claim ?? copy}`,
      `${box} keeps an unused copy of ${claim ?? "a deleted volume"}: ${copy}.`,
    ),
  );
  return [...waiting, ...restored, ...setAside];
}

/** Reports the copies on removed boxes that are running again. `heard` has the nodes whose messages the site ignores. */
export function findLeftCopies(
  { roster, volumes }: VolumesView,
  heard: readonly string[],
): readonly Problem[] {
  return volumes.flatMap((volume) =>
    [volume, ...(volume.origin?.left ?? [])]
      .filter(({ nodeId }) => heard.includes(nodeId) && !(nodeId in roster.boxes))
      .map(({ nodeId, copy }) =>
        createProblem(
          "a-removed-box-keeps-a-volume",
          `volume ${volume.claim}`,
          `The removed box ${nodeId.slice(0, 8)} is running, and keeps a copy of ${volume.claim} in ${VOLUMES_DIRECTORY}/${copy}.`,
        ),
      ),
  );
}

/** Returns why the box `nodeId` must not leave, and what to do. Null if nothing keeps it. `saved` has the copies that get backups. */
export function findReasonToStay(
  { volumes, replacements }: Pick<VolumesView, "volumes" | "replacements">,
  nodeId: string,
  saved: readonly string[],
): string | null {
  const own = volumes.filter((volume) => volume.nodeId === nodeId);
  // A volume gets no backups during its switch, whatever its claim asks for.
  const switching = replacements
    .filter(isSwitching)
    .flatMap(({ items, nodeId: to }) =>
      items.filter(({ from }) => to === nodeId || own.some(({ copy }) => copy === from)),
    );
  const claimsOf = (all: readonly { readonly claim: string }[]) => all.map(({ claim }) => claim).join(", ");
  if (switching.length > 0)
    return `it has volumes that are being switched to another copy: ${claimsOf(switching)}. Try again once \`trivet volume list\` shows them as in use.`;
  const lost = own.filter(({ copy }) => !saved.includes(copy));
  if (lost.length === 0) return null;
  return `it has volumes that are not backed up: ${claimsOf(lost)}. Turn their backups on (see docs/data.md), or delete their claims. To give up their data, switch the box off, and run trivet node remove.`;
}

export function listVolumes(view: VolumesView): VolumeList {
  const { roster, states, volumes, replacements } = view;
  const nameOf = (nodeId: string) => roster.boxes[nodeId]?.name ?? null;
  const progressOf = (claim: string): string | null => {
    const replacement = replacements.find(({ items }) => items.some((item) => item.claim === claim));
    return replacement ? describeProgress(replacement, view) : null;
  };
  return {
    volumes: volumes
      .map(({ claim, nodeId, copy, origin }) => ({
        claim,
        box: nameOf(nodeId),
        copy,
        origin: origin && describeOrigin(origin),
        progress: progressOf(claim),
      }))
      .sort((one, other) => one.claim.localeCompare(other.claim)),
    setAside: [...states].flatMap(([nodeId, { setAside }]) =>
      setAside.map((copy) => ({
        claim: volumes.find(({ name }) => name === volumeOf(copy))?.claim ?? null,
        box: nameOf(nodeId) ?? nodeId,
        copy,
      })),
    ),
  };
}

/** Completes "The volume is …". */
export function describeProgress(
  { nodeId, obstacle }: Replacement,
  { roster }: Pick<VolumesView, "roster">,
): string {
  if (obstacle !== null) return `waiting: ${obstacle}`;
  const box = roster.boxes[nodeId ?? ""]?.name;
  return box === undefined ? "waiting for a backup and a box to be picked" : `being set up on ${box}`;
}

/** Completes "The volume was …". */
function describeOrigin({ source, atMs }: Origin): string {
  if (source.kind === "empty") return `emptied at ${formatTime(atMs)}`;
  if (source.kind === "copy") return `switched to a copy that was set aside, at ${formatTime(atMs)}`;
  const age = formatAge(Math.max(0, atMs - source.takenMs));
  return `restored at ${formatTime(atMs)} with data that was ${age} old, from ${formatTime(source.takenMs)}`;
}

function formatTime(wallMs: number): string {
  return new Date(wallMs).toISOString().replace(/\.\d+/, "");
}

function formatAge(ms: number): string {
  const units = [
    ["day", UNIT_MS.d],
    ["hour", UNIT_MS.h],
    ["minute", UNIT_MS.m],
  ] as const;
  const [unit, unitMs] = units.find(([, each]) => ms >= 2 * each) ?? ["second", UNIT_MS.s];
  return count(Math.round(ms / unitMs), unit);
}
