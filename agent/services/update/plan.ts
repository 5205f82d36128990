import type { PendingSettings } from "../../core/startup/live-settings.ts";
import type { AgentStatus } from "../../core/status/agent-status.ts";
import type { Problem } from "../../core/status/problems.ts";
import { messageOf } from "../../platform/trivet-error.ts";
import { PATCHES } from "../../protocol/artifacts/artifact.ts";
import { ARCHITECTURE, checkOrder, type Installed } from "../../protocol/artifacts/artifact-policy.ts";
import { parseChannel } from "../../protocol/documents/channel-document.ts";
import { desiredState } from "../../protocol/documents/desired-state.ts";
import { type ChangeProblemId, changeProblem } from "../../protocol/reports/change-problems.ts";
import type { SiteFleet } from "../fleet/fleet-documents.ts";
import type { BoxReport } from "../kubernetes/report.ts";
import type { CachedFile } from "./artifact-cache.ts";
import { planMinorUpgrade } from "./readiness.ts";
import { releaseProblem } from "./report.ts";
import { findFailure, type Release, SETTINGS_RELEASE, type SiteState, type Wanted } from "./site-state.ts";
import type { Job, Staged } from "./staging.ts";
import type { Candidate } from "./update-locker.ts";

/** The input to planning that comes from the fleet's documents, the channel and the stored `SiteState`. */
export interface Goal {
  readonly state: SiteState;
  /** The software for this box. */
  readonly wanted: readonly Wanted[];
  readonly channelExpiresMs: number | null;
}

/** Throws `document-refused` if the stored channel is unreadable. */
export function findGoal(state: SiteState, fleet: SiteFleet | null, { node, cluster }: AgentStatus): Goal {
  const channel = state.channel && parseChannel(state.channel);
  const documents = { fleet: null, site: null, ...fleet?.documents, channel: channel?.document ?? null };
  const place = fleet?.enrolment ?? { fleet: "", site: cluster.id ?? "" };
  const { software } = desiredState(documents, { ...place, node: node.name, arch: ARCHITECTURE });
  const wanted = [...software].map(([name, entry]) => ({ ...entry, name }));
  return { state, wanted, channelExpiresMs: channel?.expiresMs ?? null };
}

export interface Situation extends Goal {
  readonly node: AgentStatus["node"];
  /** What the installer has installed on this box. */
  readonly packages: Installed;
  readonly jobOf: (wanted: Wanted) => Job | undefined;
  readonly files: readonly CachedFile[];
  /** The boxes that run Kubernetes. Empty if this box does not. */
  readonly boxes: readonly BoxReport[];
  /** Why this box cannot install packages now, or null. Waiting for the lock does not count as an obstacle. */
  readonly obstacle: string | null;
}

export interface Plan {
  readonly installed: Installed;
  /** `needed` lists the artifacts to stage. `kept` lists the hashes of the files to keep. */
  readonly needed: readonly Wanted[];
  readonly kept: readonly string[];
  /** The packages that are ready, in the order of `rankOf`. Empty while another artifact is still being downloaded. */
  readonly candidates: readonly Candidate[];
  /** True if this box is waiting for the lock: it has no obstacle, and it has packages ready or is still downloading. */
  readonly isQueued: boolean;
  readonly problems: readonly Problem[];
}

/** This box's progress with one software entry. `staged` is set once the artifact is ready and acceptable. */
interface Progress {
  readonly problem: Problem;
  readonly staged?: Staged;
}

/** Decides what this box does next, and what it reports. Pure. */
export function planUpdates(situation: Situation): Plan {
  const { state, wanted, node, packages: installed, obstacle } = situation;
  const lacking = wanted.filter((each) => !isSatisfied(each, installed));
  const progress = new Map(lacking.map((each) => [each.name, assess(each, installed, situation)]));
  const ready = [...progress.values()].flatMap((each) => each.staged ?? []);
  const isDownloading = [...progress.values()].some((each) => isRunning(each));
  ready.sort((one, other) => rankOf(one.release) - rankOf(other.release));
  // Drop the progress of the release that this box is installing, because `listUpdateProblems` already reports that installation.
  if (state.turn?.nodeId === node.id && obstacle === null) progress.delete(state.turn.release.name);
  const problems = [...progress.values()].map(({ problem }) => problem);
  // Report a change that root has made with apt, but do not revert it, because it may be a repair.
  for (const { name } of wanted) {
    const { version, actual } = installed[name] ?? {};
    if (actual === undefined) continue;
    const why = `${version} has been ${actual === null ? "removed" : `replaced by ${actual}`} on the box`;
    problems.push(changeProblem("a-box-overrides-the-fleet", `software/${name}`, why, node.name));
  }
  return {
    installed,
    needed: lacking.filter((each) => !findFailure(state, each)),
    kept: wanted.map(({ sha256 }) => sha256),
    candidates: isDownloading ? [] : ready.map((each) => ({ ...each, drain: needsDrain(each, situation) })),
    isQueued: (isDownloading || ready.length > 0) && obstacle === null,
    problems,
  };
}

export interface RestartSituation extends Pick<Situation, "state" | "node"> {
  /** Null if no setting needs a restart. */
  readonly pending: Pick<PendingSettings, "names" | "sha256"> | null;
  /** The setting `restart-attempt`. */
  readonly attempt: number;
  /** Why this box cannot restart now, or null. */
  readonly obstacle: string | null;
}

export type RestartPlan = Pick<Plan, "candidates" | "isQueued" | "problems">;

/** Like `planUpdates`, for settings. Their values stand in for a release's file, so only other values or a new attempt follow a failure. */
export function planRestart({ state, node, pending, attempt, obstacle }: RestartSituation): RestartPlan {
  const idle = { candidates: [], isQueued: false, problems: [] };
  if (pending === null) return idle;
  const { names, sha256 } = pending;
  const release = {
    name: SETTINGS_RELEASE,
    version: names.join(", "),
    sha256,
    attempt,
    number: 0,
    from: "",
    bytes: 0,
  };
  const failure = findFailure(state, release);
  if (failure) {
    const why = `${failure.why.replace(/\.$/, "")}. To try again, set restart-attempt: ${attempt + 1}`;
    return { ...idle, problems: [releaseProblem("a-change-has-failed", { ...failure, why })] };
  }
  const why = obstacle ?? "waiting for its turn to restart";
  const holdsLock = state.turn?.nodeId === node.id && state.turn.release.name === SETTINGS_RELEASE;
  return {
    candidates: [{ release, drain: false, path: "" }],
    isQueued: obstacle === null,
    problems: holdsLock ? [] : [releaseProblem("an-update-is-pending", { release, node: node.name, why })],
  };
}

/** Patches cannot be removed, and a box that installed an earlier entry again, as after an undo, would only get newer and untried ones. */
function isSatisfied({ name, sha256, version }: Wanted, installed: Installed): boolean {
  const present = installed[name];
  if (present === undefined) return false;
  return (
    present.sha256 === sha256 || (name === PATCHES && version !== undefined && version < present.version)
  );
}

/** Releases are installed in the order in which they were built. Patches go last, since they may wait for a mirror for ever. */
function rankOf({ name, number }: Release): number {
  return name === PATCHES ? Number.MAX_SAFE_INTEGER : number;
}

function assess(wanted: Wanted, installed: Installed, situation: Situation): Progress {
  const { state, jobOf, files, boxes, obstacle } = situation;
  const { name, sha256 } = wanted;
  const { name: node, id: nodeId } = situation.node;
  const failure = findFailure(state, wanted);
  if (failure) return { problem: releaseProblem("a-change-has-failed", failure) };
  const progress = (id: ChangeProblemId, why: string, box?: string): Progress => ({
    problem: changeProblem(id, `software/${name}`, why, box),
  });
  const { staged, fault } = jobOf(wanted) ?? {};
  // Show progress in steps of 10 %, because each change of a text is reported to the operator.
  const tenths = Math.floor((10 * (files.find((file) => file.sha256 === sha256)?.bytes ?? 0)) / wanted.bytes);
  if (!staged && fault)
    return progress(fault.is === "failed" ? "a-change-has-failed" : "an-update-is-stuck", fault.why, node);
  if (!staged) return progress("an-update-is-running", `downloading, ${10 * tenths} %`, node);
  const { manifest } = staged;
  try {
    checkOrder(manifest, installed[name]);
    planMinorUpgrade(manifest, boxes, nodeId);
  } catch (error) {
    return progress("a-change-has-failed", messageOf(error), node);
  }
  const why = `${manifest.version}: ${obstacle ?? "waiting for its turn, and for any other download"}`;
  return { ...progress("an-update-is-pending", why, node), staged };
}

function isRunning({ problem }: Progress): boolean {
  return problem.id === "an-update-is-running";
}

function needsDrain({ manifest }: Staged, { boxes, node }: Situation): boolean {
  const ready = boxes.filter(({ isReady }) => isReady);
  // Drain only if this box and another are ready. A Kubernetes node that is not ready cannot be drained, and the update may repair it.
  if (ready.length < 2 || !ready.some(({ nodeId }) => nodeId === node.id)) return false;
  return (
    manifest.drain || manifest.kind === "system" || planMinorUpgrade(manifest, boxes, node.id).needsDrain
  );
}
