import type { Peer } from "../../bus/mesh/peer-table.ts";
import { describeTime } from "../../placement/plan/explain.ts";
import { parseScoreNote, type ScoreNote } from "../../placement/score-note.ts";
import { mapOf, uint } from "../../platform/codec.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import type { Transport } from "../../replica/ports.ts";
import type { AgentStatus } from "./agent-status.ts";

/** A node of the cluster as another one sees it, by what it tells of itself. */
export interface NodeInSight {
  readonly id: string;
  /** Empty while it has not been heard of. */
  readonly name: string;
  /** `voter`, `standby`, `spare`, or what a later version adds. */
  readonly role: string;
  readonly isUp: boolean;
  /** As `MemberStatus`; null also for one without data. */
  readonly awayMs: number | null;
  readonly host: string | null;
  readonly isLeader: boolean;
  /** Null while it is not known. */
  readonly version: string | null;
  /** Which machine it is, for people, such as `Raspberry Pi 4 Model B Rev 1.4`. */
  readonly machine: string | null;
  readonly score: number | null;
  /** What may fail as a whole, such as a rack; null if its operator named none. */
  readonly domain: string | null;
  /** As `ScoreNote`. */
  readonly freeBytes: number | null;
  /** See `Lags`. Null for the leader, for a node that is down, and while it is unknown. */
  readonly behind: number | null;
}

type Known = Pick<AgentStatus, "version" | "node" | "cluster" | "raft" | "members" | "links">;

/**
 * All nodes of the cluster, with or without data; this one first. `note`: its own. `recorded`: those that the cluster has recorded, null while
 * that is not known. Who was taken out is still remembered for a while. Pure.
 */
export function nodesInSight(
  { version, node, cluster, raft, members, links }: Known,
  peers: ReadonlyMap<string, Peer>,
  note: ScoreNote,
  lags: Lags,
  recorded: ReadonlySet<string> | null,
): readonly NodeInSight[] {
  const ofCluster = [...peers.values()].filter(
    ({ nodeId, up, presence }) =>
      presence?.clusterId === cluster.id && (up || recorded === null || recorded.has(nodeId)),
  );
  const ids = new Set([
    node.id,
    ...members.map(({ nodeId }) => nodeId),
    ...ofCluster.map(({ nodeId }) => nodeId),
  ]);
  return [...ids].map((id) => {
    const isOwn = id === node.id;
    const peer = peers.get(id);
    const presence = peer?.presence ?? null;
    const member = members.find(({ nodeId }) => nodeId === id);
    const told = isOwn ? note : parseScoreNote(presence?.extra?.["placement"]);
    const { machine, score, labels, freeBytes } = told;
    const isUp = isOwn || peer?.up === true;
    return {
      id,
      name: isOwn ? node.name : (presence?.name ?? member?.name ?? ""),
      role: member === undefined ? "spare" : member.role === "learner" ? "standby" : "voter",
      isUp,
      awayMs: member?.awayMs ?? null,
      host: hostOf(links.find(({ nodeId }) => nodeId === id)?.url ?? null),
      isLeader: raft.leader?.nodeId === id,
      version: isOwn ? version : (presence?.version ?? null),
      machine,
      score,
      domain: labels["domain"] ?? null,
      freeBytes,
      behind: isUp ? (lags.get(id) ?? null) : null,
    };
  });
}

/** Null for what is no URL. */
export function hostOf(url: string | null): string | null {
  return url !== null && URL.canParse(url) ? new URL(url).hostname : null;
}

/** What a node is to its cluster now, in one word. */
export function partOf({ isUp, isLeader, role, awayMs = null }: NodeInSight): string {
  if (!isUp) return awayMs === null ? "unreachable" : `unreachable for ${describeTime(awayMs)}`;
  return isLeader ? "leader" : role;
}

/**
 * Only who leads knows how far the others are. They ask, while somebody looks:
 *
 *     node                   leader
 *     cluster/lag        ->  [[node id, entries]...]
 */
const LAG = "cluster/lag";
const LAG_RESPONSE = mapOf(uint);
/** Who looks waits for the rest of the picture, too. */
const ASK_TIMEOUT_MS = 500;

/** By node id, how many entries of the leader's log it has not stored yet. */
type Lags = ReadonlyMap<string, number>;

type LagSource = Pick<AgentStatus, "raft" | "members">;

/** As this node knows it: empty unless it leads. */
export function lagsOf({ raft, members }: LagSource): Lags {
  const fed = members.flatMap(({ nodeId, replication }) =>
    // Who was away since before this leader was elected has not told it anything.
    replication && (replication.isActive || replication.matchIndex > 0) ? [{ nodeId, ...replication }] : [],
  );
  return new Map(fed.map(({ nodeId, matchIndex }) => [nodeId, Math.max(0, raft.lastIndex - matchIndex)]));
}

/** Answers the others. Returns what ends that. */
export function answerLags(bus: Pick<Transport, "handle">, status: () => LagSource): () => void {
  return bus.handle(LAG, async () => LAG_RESPONSE.encode(lagsOf(status())));
}

/** As the leader knows it; empty if it does not say so in time. */
export async function findLags(bus: Pick<Transport, "request">, status: LagSource): Promise<Lags> {
  const { role, leader } = status.raft;
  if (role === "leader" || leader === null) return lagsOf(status);
  const options = { timeoutMs: ASK_TIMEOUT_MS, signal: new AbortController().signal };
  try {
    const answer = await bus.request(leader.nodeId, LAG, new Uint8Array(0), options);
    return LAG_RESPONSE.decode(answer);
  } catch (error) {
    if (isTrivetError(error)) return new Map();
    throw error;
  }
}
