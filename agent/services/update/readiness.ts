import type { Peer } from "../../core/bus/mesh/peer-table.ts";
import { TIME_WINDOW } from "../../core/config/setting-kind.ts";
import type { Settings } from "../../core/config/settings.ts";
import { HA_VOTERS } from "../../core/placement/plan/choose-members.ts";
import { parseScoreNote } from "../../core/placement/score-note.ts";
import type { AgentStatus, MemberStatus } from "../../core/status/agent-status.ts";
import { announcedProblems, findPreventing, summarize } from "../../core/status/node-problems.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { Manifest } from "../../protocol/artifacts/artifact.ts";
import { KUBERNETES_PACKAGE, minorOf } from "../../protocol/kubernetes/names.ts";
import type { BoxReport } from "../kubernetes/report.ts";

/** Pure decisions about whether a box may be updated now. */

type Peers = ReadonlyMap<string, Peer>;

/** Caches the formatters by time zone, because creating one every second would cost the agent tens of megabytes. */
const FORMATS = new Map<string | undefined, Intl.DateTimeFormat>();

/** Returns a message if `wallMs` is outside the update window, and null if updates are allowed at that time. */
export function whyOutsideWindow(
  { updateWindow, timeZone }: Pick<Settings, "updateWindow" | "timeZone">,
  wallMs: number,
): string | null {
  if (updateWindow === null) return null;
  const [, from = "", to = "", zone = timeZone ?? undefined] = TIME_WINDOW.exec(updateWindow) ?? [];
  const format =
    FORMATS.get(zone) ?? new Intl.DateTimeFormat("en-GB", { timeZone: zone, timeStyle: "short" });
  FORMATS.set(zone, format);
  const now = format.format(wallMs);
  const isOpen = from < to ? from <= now && now < to : from <= now || now < to;
  return isOpen ? null : `waiting for the update window, ${updateWindow}`;
}

/** Returns why the cluster needs this box to stay up now, or null. This box's own problems are ignored, since the update may fix them. */
export function whyNeeded({ node, cluster, raft, members }: AgentStatus, peers: Peers): string | null {
  if (raft.leader === null) return "waiting for a leader";
  for (const { nodeId, name, role, reachable } of members) {
    if (role === "incoming" || role === "outgoing") return "waiting for a change of the voters";
    if (nodeId === node.id) continue;
    // Three voters can spare this box without any standby. A dead voter that has been replaced is such a standby.
    if (role === "learner" && cluster.voters >= HA_VOTERS) continue;
    const peer = peers.get(nodeId);
    if (!reachable || !peer?.up)
      return `${name} is unreachable. If it is gone for good, plug in a new box or run trivet node remove`;
    const problem = findPreventing("stand in", announcedProblems(peer));
    if (problem) return summarize(name, problem);
  }
  return null;
}

/** True if this box is the only voter, and a standby is eligible to take over. */
export function mustMoveVote({ node, members }: AgentStatus, peers: Peers): boolean {
  const mayVote = ({ nodeId }: MemberStatus): boolean =>
    parseScoreNote(peers.get(nodeId)?.presence?.extra?.["placement"]).ineligible.length === 0;
  const others = members.filter(({ nodeId }) => nodeId !== node.id);
  return others.every(({ role }) => role === "learner") && others.some(mayVote);
}

/** Returns the minor version of Kubernetes in an artifact, or null. A system names its version in a file, as a package does. */
function minorIn({ name, version, files }: Pick<Manifest, "name" | "version" | "files">): number | null {
  if (name === KUBERNETES_PACKAGE) return minorOf(version);
  const file = files.find((each) => each.name.startsWith(`${KUBERNETES_PACKAGE}_`));
  return minorOf(file?.name.split("_")[1] ?? "");
}

/**
 * Returns whether installing an artifact needs a drain or a backup, which is the case only for a new minor version of Kubernetes. Throws
 * `refused` for a version change that Kubernetes does not support (kubernetes.io/releases/version-skew-policy).
 */
export function planMinorUpgrade(
  manifest: Pick<Manifest, "name" | "version" | "files">,
  boxes: readonly Pick<BoxReport, "nodeId" | "version">[],
  nodeId: string,
): { readonly needsDrain: boolean; readonly needsBackup: boolean } {
  const minors = boxes.flatMap((box) => minorOf(box.version) ?? []);
  const next = minors.length > 0 ? minorIn(manifest) : null;
  if (next === null) return { needsDrain: false, needsBackup: false };
  const lowest = Math.min(...minors);
  const highest = Math.max(...minors);
  if (next < highest)
    throw new TrivetError(
      "refused",
      `Kubernetes cannot go back from 1.${highest} to 1.${next}. Publish a release of 1.${highest}.`,
    );
  if (next > lowest + 1)
    throw new TrivetError(
      "refused",
      `Kubernetes cannot skip a minor version. Install 1.${lowest + 1} on all boxes first.`,
    );
  const own = minorOf(boxes.find((box) => box.nodeId === nodeId)?.version ?? "");
  return { needsDrain: own !== null && next > own, needsBackup: next > highest };
}
