import { createHash } from "node:crypto";
import type { Bus } from "../../../core/bus/bus.ts";
import type { RemoteAccess } from "../../../core/config/settings.ts";
import type { AgentStatus } from "../../../core/membership/view/agent-status.ts";
import { announcedConditions, CONDITIONS, type Condition } from "../../../core/membership/view/conditions.ts";
import { isJsonObject, type JsonObject } from "../../../platform/codec.ts";
import type { CheckedDocument } from "../document/fleet-document.ts";
import type { SenderStatus } from "./data-sender.ts";
import type { FleetNote } from "./fleet-note.ts";

/** Worst first. */
const HEALTHS = ["no quorum", "no writes", "degraded", "ok"] as const;
/** These lists are capped because a report must fit into one message, and may be sent over a metered link. */
const [PROBLEMS_MAX, APP_NOTES_MAX, BOXES_MAX] = [10, 20, 20];

/** Describes how up to date the site's backups and the data at head office are. */
interface DataStatus extends SenderStatus {
  /** The Unix time in seconds of the newest scheduled backup. Left out if there is none. */
  readonly backupAt?: number;
}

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
  readonly notes: readonly FleetNote[];
  /** True if the node can reach the broker. */
  readonly isLinked: boolean;
  /** The `Enrolment.joinId` with which the node last tried to connect to the broker. If that attempt failed, a note gives the reason. */
  readonly tried: string | null;
  /** The id of the node that should hold the uplink, the site's connection to the fleet's broker. Only the node that chooses sets this. */
  readonly holder: string | null;
  /** See `Receipt.problem`. Only the holder of the uplink sets this. */
  readonly officeProblem?: string;
}

export interface BoxReport {
  readonly name: string;
  readonly isVoter: boolean;
  /** The release of the box's agent, or null if the box is unreachable. */
  readonly agent: string | null;
}

export interface SiteHealth extends Pick<FleetReport, "health" | "problems" | "boxes"> {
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

/** The state of the software that the documents ask for, across the site. */
export interface SoftwareReport {
  /** The installed version of each piece of software, by name: for example `0.4`, or `0.3, 0.4` while the boxes have different versions. */
  readonly software: Readonly<Record<string, string>>;
  readonly notes: readonly FleetNote[];
}

export interface FleetReport extends DataStatus {
  readonly site: string;
  /** Unix time in seconds, by the site's clock. */
  readonly at: number;
  /**
   * If several states apply, the first one in this list is reported. `refused` therefore implies that the site has finished applying the
   * documents that it did accept. `waiting` means that a software update is `pending`. For `incomplete`, see `isGap`.
   */
  readonly state: "failed" | "applying" | "waiting" | "refused" | "incomplete" | "applied";
  /** The health of the cluster, which is independent of the documents. */
  readonly health: (typeof HEALTHS)[number];
  /** The reasons why `health` is not `ok`, worst first. */
  readonly problems: readonly string[];
  /** A hash of the fleet document and the site document. It is equal on all sites that have the same documents. */
  readonly etag: string;
  /** The versions of the documents that the site has accepted. */
  readonly seen: { readonly fleet: number | null; readonly site: number | null };
  /** The ids of the operator keys that the site trusts. */
  readonly trusts: readonly string[];
  /** The Unix time in milliseconds of the newest list of revoked grants that all running boxes have, or 0. */
  readonly revokedMs: number;
  /** The id of the cluster key, which does not reveal the key. */
  readonly clusterKey: string;
  readonly nodes: number;
  readonly boxes: readonly BoxReport[];
  readonly voters: number;
  readonly tolerates: number;
  readonly agent: string;
  readonly software: SoftwareReport["software"];
  /** The number of failure notes, for monitoring tools that handle only numbers. */
  readonly failed: number;
  readonly notes: readonly FleetNote[];
}

/** Returns null if `found` is not a valid report. A site can sign anything, so a signed report must still be validated. */
export function parseReport(found: JsonObject): FleetReport | null {
  const { seen, notes, health, problems, trusts, software, boxes, ...rest } = found;
  const isValid =
    typeof rest["state"] === "string" && [rest, seen, software].every(isFlat) && areNotes(notes);
  if (!isValid) return null;
  // Treat an unknown health value as degraded.
  return {
    ...(found as unknown as FleetReport),
    health: HEALTHS.find((each) => each === health) ?? "degraded",
    problems: keepStrings(problems),
    trusts: keepStrings(trusts),
    boxes: Array.isArray(boxes) && boxes.every(isFlat) ? (boxes as unknown as BoxReport[]) : [],
  };
}

function keepStrings(found: unknown): readonly string[] {
  return Array.isArray(found) ? found.filter((each) => typeof each === "string") : [];
}

/** Returns null for a status that this release does not understand. */
function parseNodeStatus(found: unknown): NodeFleetStatus | null {
  const isValid = isJsonObject(found) && areNotes(found["notes"]);
  return isValid ? (found as unknown as NodeFleetStatus) : null;
}

function areNotes(notes: unknown): boolean {
  return Array.isArray(notes) && notes.every((note) => isFlat(note) && typeof note["why"] === "string");
}

/** True if all values are scalars. A value such as `{"toString": 0}` throws when printed, which would crash the operator's site list. */
function isFlat(found: unknown): found is JsonObject {
  return (
    isJsonObject(found) && Object.values(found).every((value) => typeof value !== "object" || value === null)
  );
}

/** Identifies a document by its content. */
export function hashDocument(content: Uint8Array): string {
  return createHash("sha256").update(content).digest("hex").slice(0, 16);
}

/** True if the note makes a site `incomplete`. Nothing has failed, but part of a document needs a restart, an upgrade or a new broker. */
export function isGap({ is }: FleetNote): boolean {
  return is === "waiting" || is === "partly ignored";
}

const NOT_MOVED = "the site will switch once the new broker delivers a document";
const UNSENT = "head office is more than ten minutes behind: check that trivet fleet collect runs";
const REVOKED = "the document is signed with a revoked key. Publish it again with the current key";

/** Builds the site's report. The result is the same on every node. */
export function buildReport(input: {
  readonly site: string;
  readonly atS: number;
  readonly etag: string;
  readonly trusts: readonly string[];
  readonly clusterKey: string;
  readonly documents: Readonly<Record<"fleet" | "site", CheckedDocument | null>>;
  readonly health: SiteHealth;
  /** See `appHealthNotes`. */
  readonly apps: readonly FleetNote[];
  /** Null if the site has never been asked to install anything. */
  readonly updates: SoftwareReport | null;
  /** True if the documents name a broker or CA certificates that the site is not using yet. */
  readonly isMoving: boolean;
}): FleetReport {
  const { site, atS: at, etag, trusts, documents, health, updates } = input;
  const { voters, tolerates, agent, statuses } = health;
  const all = [...statuses.values()];
  // Sort failures first, so that the limit drops other notes before them.
  const apps = input.apps.toSorted((one, other) => one.is.localeCompare(other.is)).slice(0, APP_NOTES_MAX);
  const notes = [
    // Drop failures that concern older documents. A node's presence may still report a failure that the current documents have fixed.
    ...[updates, ...all]
      .flatMap((status) => status?.notes ?? [])
      .filter(({ is, digest }) => is !== "failed" || digest === etag),
    ...apps,
    ...(input.isMoving ? [{ what: "next broker", is: "waiting", why: NOT_MOVED } as const] : []),
    ...(["fleet", "site"] as const).flatMap((what) =>
      (documents[what]?.notes ?? []).map((why) => ({ what, is: "partly ignored", why }) as const),
    ),
    ...(["fleet", "site"] as const)
      .filter((what) => documents[what]?.isRevoked)
      .map((what) => ({ what, is: "revoked", why: REVOKED }) as const),
  ];
  const [fleet, own] = [documents.fleet?.content.version ?? null, documents.site?.content.version ?? null];
  const failed = notes.filter(({ is }) => is === "failed").length;
  const has = (wanted: FleetNote["is"]): boolean => notes.some(({ is }) => is === wanted);
  const states = [
    ["failed", failed > 0],
    ["applying", apps.length > 0 || has("updating") || all.some((status) => status?.etag !== etag)],
    ["waiting", has("pending")],
    ["refused", has("refused")],
    ["incomplete", notes.some(isGap)],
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
    clusterKey: input.clusterKey,
    health: health.health,
    problems: health.problems.slice(0, PROBLEMS_MAX),
    nodes: statuses.size,
    boxes: health.boxes.slice(0, BOXES_MAX),
    voters,
    tolerates,
    agent,
    software: updates?.software ?? {},
    failed,
    ...highest(all, "backupAt"),
    ...highest(all, "unsentSince"),
    ...highest(all, "lost"),
    notes,
  };
}

function highest(statuses: readonly (DataStatus | null)[], field: keyof DataStatus): DataStatus {
  const value = Math.max(...statuses.map((status) => status?.[field] ?? 0));
  return value > 0 ? { [field]: value } : {};
}

export interface SiteView {
  readonly status: AgentStatus;
  /** This node's active problems. */
  readonly conditions: readonly Condition[];
  readonly peers: ReturnType<Bus["peers"]>;
  /** The node names by id (see `Membership.names`). Dead boxes that have lost their vote are included, so that they are still reported. */
  readonly names: () => ReadonlyMap<string, string>;
  /** See `Service.problems`. */
  readonly serviceProblems: () => readonly string[];
}

/** Returns the site's health as this node sees it, using the presence of the other nodes. */
export function assessSiteHealth(view: SiteView, own: NodeFleetStatus | null): SiteHealth {
  const { version, node, cluster, raft } = view.status;
  const others = [...view.peers].flatMap(([nodeId, { up, presence }]) =>
    up && presence?.clusterId === cluster.id
      ? [[nodeId, parseNodeStatus(presence.extra?.["fleet"])] as const]
      : [],
  );
  const { voters, failuresTolerated: tolerates } = cluster;
  const statuses = new Map([[node.id, own] as const, ...others]);
  const outage = findOutage(view.status);
  const boxes = own === null ? [] : listBoxes(view, statuses);
  const problems = [
    ...(outage === null ? [] : [outage.problem]),
    ...(own === null ? [] : [...listNodeProblems(view, statuses, boxes), ...view.serviceProblems()]),
    ...([...statuses.values()].some((status) => status?.unsentSince) ? [UNSENT] : []),
    ...keepStrings([...statuses.values()].map((status) => status?.officeProblem)),
  ];
  return {
    nodeId: node.id,
    leader: raft.leader?.nodeId ?? null,
    voters,
    tolerates,
    agent: version,
    health: outage?.health ?? (problems.length > 0 ? "degraded" : "ok"),
    problems,
    boxes: boxes.map(({ id: _, ...box }) => box).sort((one, other) => one.name.localeCompare(other.name)),
    statuses,
  };
}

/** Returns why the site cannot accept writes, or null. The text contains no durations, because every change to it triggers a report. */
function findOutage({ cluster, raft, unready }: AgentStatus) {
  const reachable = `${cluster.votersReachable} of ${cluster.voters} voters are reachable`;
  if (cluster.failuresTolerated < 0) return { health: "no quorum", problem: reachable } as const;
  if (unready.leader === null) return null;
  const problem = raft.leader === null ? "there is no leader" : `the leader ${unready.leader}`;
  return { health: "no writes", problem } as const;
}

type Box = BoxReport & { readonly id: string };

function listBoxes({ status, peers, names }: SiteView, up: SiteHealth["statuses"]): readonly Box[] {
  const recorded = names();
  const members = new Map(status.members.map((member) => [member.nodeId, member]));
  return [...new Set([...members.keys(), ...recorded.keys(), ...up.keys()])].map((id) => {
    const member = members.get(id);
    const { name, version = "unknown" } =
      id === status.node.id ? { ...status.node, version: status.version } : (peers.get(id)?.presence ?? {});
    return {
      id,
      name: name || recorded.get(id) || member?.name || id.slice(0, 8),
      isVoter: member !== undefined && member.role !== "learner",
      agent: (member?.reachable ?? up.has(id)) ? version : null,
    };
  });
}

function listNodeProblems(
  { status, conditions, peers }: SiteView,
  up: SiteHealth["statuses"],
  boxes: readonly Box[],
): string[] {
  return [
    ...boxes.filter(({ agent }) => agent === null).map(({ name }) => `${name} is unreachable`),
    ...conditions.map(({ code }) => `${status.node.name} ${CONDITIONS[code]}`),
    ...boxes.flatMap(({ id, name }) => {
      const peer = up.has(id) ? peers.get(id) : undefined;
      return (peer ? announcedConditions(peer) : []).map((code) => `${name} ${CONDITIONS[code]}`);
    }),
  ];
}
