import type { Bus } from "../../core/bus/bus.ts";
import type { RemoteAccess } from "../../core/config/settings.ts";
import type { AgentStatus } from "../../core/status/agent-status.ts";
import { PROBLEM_LIST } from "../../core/status/node-problems.ts";
import type { ProblemId } from "../../core/status/problem-kinds.ts";
import { createProblem, type Problem } from "../../core/status/problems.ts";
import { isJsonObject } from "../../platform/encoding/codec.ts";
import type { CheckedDocument } from "../../protocol/documents/fleet-document.ts";
import {
  changeProblem,
  isAboutChange,
  isFailure,
  isGap,
  isWait,
} from "../../protocol/reports/change-problems.ts";
import {
  BOXES_MAX,
  type BoxReport,
  type FleetReport,
  NAMES_MAX,
  type SoftwareReport,
  shortId,
} from "../../protocol/reports/report-format.ts";
import { healthOf, reportProblems } from "../../protocol/reports/reported-problems.ts";

/** Describes how up to date the site's backups and the data at head office are. */
type DataStatus = Pick<FleetReport, "backupAt" | "unsentSince" | "lost">;

/** What a node announces about remote access. */
export interface AccessStatus {
  /** The node's `remote-access` setting. */
  readonly remoteAccess: RemoteAccess;
  /** See `Revocations.digest`. */
  readonly revocations: string;
  /** The Unix time in milliseconds of the newest list of revoked grants that the node has, or 0. */
  readonly revokedMs: number;
}

/** The fleet status that each node announces in its presence. */
export interface NodeFleetStatus extends DataStatus, AccessStatus {
  /** The etag of the documents that the node has applied, or null if there are none. */
  readonly etag: string | null;
  readonly problems: readonly Problem[];
  readonly architecture?: string;
  /** The version of Node.js. */
  readonly nodeVersion?: string;
  /** True if the node can reach the broker. */
  readonly isLinked: boolean;
  /** The `Enrolment.joinId` with which the node last tried to connect to the broker. */
  readonly tried: string | null;
  /** The reason why that attempt failed, if it did. */
  readonly linkFault?: string;
  /** The id of the node that should hold the uplink, the site's connection to the fleet's broker. Only the node that chooses sets this. */
  readonly holder: string | null;
  /** See `TheftRecovery.isRunning`. Boxes of earlier releases read it under this name. */
  readonly isCuring?: true;
  /** See `AppsLink.presence`. Absent if the fleet has no apps. */
  readonly apps?: object;
}

export interface SiteHealth extends Pick<FleetReport, "boxes"> {
  /** The problems in this node's status, without those about changes. `buildReport` gets those afresh. */
  readonly problems: readonly Problem[];
  /** This node's id. */
  readonly nodeId: string;
  /** The leader's node id, or null if there is no leader. */
  readonly leader: string | null;
  readonly voters: number;
  /** How many more voters can fail before the site loses its quorum. */
  readonly tolerates: number;
  readonly agent: string;
  /** The status of every reachable node, including this one, by id. It is null for a node that has not loaded the enrolment. */
  readonly statuses: ReadonlyMap<string, NodeFleetStatus | null>;
}

/** Returns null for a status that this release does not understand. */
function parseNodeStatus(found: unknown): NodeFleetStatus | null {
  if (!isJsonObject(found)) return null;
  return { ...(found as unknown as NodeFleetStatus), problems: PROBLEM_LIST.read(found["problems"]) };
}

const NOT_MOVED = "the site will switch once the new broker delivers a document";
const UNSENT = "Head office is more than ten minutes behind.";
const REVOKED = "the document is signed with a revoked key";

/** Lists the problems that the reachable nodes announce, and those of the stored documents. */
export function findFleetProblems(input: {
  readonly documents: Readonly<Record<"fleet" | "site", CheckedDocument | null>>;
  readonly statuses: SiteHealth["statuses"];
  /** True if the documents name a broker or CA certificates that the site is not using yet. */
  readonly isMoving: boolean;
}): readonly Problem[] {
  const statuses = [...input.statuses.values()];
  const problems = statuses.flatMap((status) => status?.problems ?? []);
  if (statuses.some((status) => status?.unsentSince))
    problems.push(createProblem("head-office-is-behind", "head office", UNSENT));
  if (input.isMoving)
    problems.push({
      ...changeProblem("a-change-is-incomplete", "next broker", NOT_MOVED),
      remedy: "Publish the document on the new broker.",
    });
  for (const [name, document] of Object.entries(input.documents)) {
    for (const note of document?.notes ?? [])
      problems.push(changeProblem("a-document-is-partly-ignored", name, note));
    if (document?.isRevoked) problems.push(changeProblem("a-signing-key-is-revoked", name, REVOKED));
  }
  return problems;
}

/** Builds the site's report. The result is the same on every node. */
export function buildReport(input: {
  readonly site: string;
  readonly atS: number;
  readonly etag: string;
  readonly trusts: readonly string[];
  readonly clusterId: string;
  readonly clusterKey: string;
  readonly tokenRevision: number;
  readonly tokenMakers?: readonly string[];
  readonly documents: Readonly<Record<"fleet" | "site", CheckedDocument | null>>;
  readonly health: SiteHealth;
  /** The problems of the fleet's service and of the updates. Unlike those in `health`, they must be as recent as `documents`. */
  readonly changes: readonly Problem[];
  /** Null if the site has never been asked to install anything. */
  readonly updates: SoftwareReport | null;
  readonly apps?: Pick<FleetReport, "apps" | "failing"> | undefined;
  readonly tables?: readonly string[];
}): FleetReport {
  const { site, atS: at, etag, trusts, documents, health, updates, tables = [], tokenMakers = [] } = input;
  const { voters, tolerates, agent, statuses } = health;
  const all = [...statuses.values()];
  // Drop failures that concern older documents. A node's presence may still report a failure that the current documents have fixed.
  const changes = input.changes.filter(({ id, digest }) => id !== "a-change-has-failed" || digest === etag);
  // A failure comes first among the warnings, because it is the one that the operator has just caused.
  const problems = reportProblems([...changes.filter(isFailure), ...health.problems, ...changes]);
  const fleet = documents.fleet?.content.version ?? null;
  const own = documents.site?.content.version ?? null;
  const failed = problems.filter(isFailure).length;
  const has = (wanted: ProblemId): boolean => problems.some(({ id }) => id === wanted);
  const isApplying = has("an-app-has-not-confirmed") || has("an-update-is-running");
  const states = [
    ["failed", failed > 0],
    ["applying", isApplying || all.some((status) => status?.etag !== etag)],
    ["waiting", problems.some(isWait)],
    ["refused", has("a-document-is-refused")],
    ["incomplete", problems.some(isGap)],
  ] as const;
  const [state = "applied"] = states.find(([, applies]) => applies) ?? [];
  return {
    site,
    at,
    state,
    etag,
    seen: { fleet, site: own },
    trusts,
    revokedMs: Math.min(...all.map((status) => status?.revokedMs ?? 0)),
    cluster: shortId(input.clusterId),
    clusterKey: input.clusterKey,
    tokenRevision: input.tokenRevision,
    ...(tokenMakers.length > 0 && { tokenMakers: tokenMakers.slice(0, NAMES_MAX) }),
    health: healthOf(problems),
    problems,
    nodes: statuses.size,
    boxes: health.boxes.slice(0, BOXES_MAX),
    voters,
    tolerates,
    agent,
    software: updates?.software ?? {},
    ...(updates?.patchedAt && { patchedAt: updates.patchedAt }),
    ...input.apps,
    ...(tables.length > 0 && { tables }),
    architectures: [...new Set(all.flatMap((status) => status?.architecture ?? []))].sort(),
    failed,
    ...highest(all, "backupAt"),
    ...highest(all, "unsentSince"),
    ...highest(all, "lost"),
  };
}

function highest(statuses: readonly (DataStatus | null)[], field: keyof DataStatus): DataStatus {
  const value = Math.max(...statuses.map((status) => status?.[field] ?? 0));
  return value > 0 ? { [field]: value } : {};
}

export interface SiteView {
  readonly status: AgentStatus;
  readonly peers: ReturnType<Bus["peers"]>;
  /** The node names by id. Dead boxes that have lost their vote are included, so that they are still reported. */
  readonly names: () => ReadonlyMap<string, string>;
}

/** Returns the site's health as this node sees it, using the presence of the other nodes. */
export function assessSiteHealth(view: SiteView, own: NodeFleetStatus | null): SiteHealth {
  const { version, node, cluster, raft, problems } = view.status;
  const others = [...view.peers].flatMap(([nodeId, { up, presence }]) =>
    up && presence?.clusterId === cluster.id
      ? [[nodeId, parseNodeStatus(presence.extra?.["fleet"])] as const]
      : [],
  );
  const { voters, failuresTolerated: tolerates } = cluster;
  const statuses = new Map([[node.id, own] as const, ...others]);
  const boxes = own === null ? [] : listBoxes(view, statuses);
  return {
    nodeId: node.id,
    leader: raft.leader?.nodeId ?? null,
    voters,
    tolerates,
    agent: version,
    problems: problems.filter((problem) => !isAboutChange(problem)),
    boxes: boxes.toSorted((one, other) => one.name.localeCompare(other.name)),
    statuses,
  };
}

function listBoxes({ status, peers, names }: SiteView, up: SiteHealth["statuses"]): readonly BoxReport[] {
  const recorded = names();
  const members = new Map(status.members.map((member) => [member.nodeId, member]));
  return [...new Set([...members.keys(), ...recorded.keys(), ...up.keys()])].map((id) => {
    const member = members.get(id);
    const { name, version = "unknown" } =
      id === status.node.id ? { ...status.node, version: status.version } : (peers.get(id)?.presence ?? {});
    const nodeVersion = up.get(id)?.nodeVersion;
    return {
      id,
      name: name || recorded.get(id) || member?.name || shortId(id),
      isVoter: member !== undefined && member.role !== "learner",
      agent: (member?.reachable ?? up.has(id)) ? version : null,
      ...(nodeVersion && { nodeVersion }),
    };
  });
}
