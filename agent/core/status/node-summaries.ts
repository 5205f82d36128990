import { mapOf, uint } from "../../platform/encoding/codec.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import type { Peer } from "../bus/mesh/peer-table.ts";
import { describeTime } from "../placement/plan/explain.ts";
import { parseScoreNote, type ScoreNote } from "../placement/score-note.ts";
import type { Transport } from "../replica/ports.ts";
import type { AgentStatus } from "./agent-status.ts";

/** A node of the cluster, as described by its presence. */
export interface NodeSummary {
  readonly id: string;
  /** Empty until the node's name is known. */
  readonly name: string;
  /** `voter`, `standby`, `spare`, or a role that a later version adds. */
  readonly role: string;
  readonly isUp: boolean;
  /** How long the node has been unreachable. Null if it is reachable or is a spare. */
  readonly awayMs: number | null;
  readonly host: string | null;
  readonly isLeader: boolean;
  /** Null if unknown. */
  readonly version: string | null;
  /** The hardware model, such as `Raspberry Pi 4 Model B Rev 1.4`. */
  readonly machine: string | null;
  readonly score: number | null;
  /** The failure domain, such as a rack; null if the operator has not set one. */
  readonly domain: string | null;
  /** The approximate free space on the node's data disk; null if not reported. */
  readonly freeBytes: number | null;
  /** How many of the leader's log entries the node lacks. Null for the leader, for a node that is down, and if unknown. */
  readonly behind: number | null;
}

type Known = Pick<AgentStatus, "version" | "node" | "cluster" | "raft" | "members" | "links">;

/**
 * Lists all nodes of the cluster including spares, this node first. `note` is this node's score. `recorded` holds the node IDs in the
 * cluster's records, or is null if unknown. It is used to omit removed nodes, which are down but whose presence lingers for a while.
 */
export function nodeSummaries(
  { version, node, cluster, raft, members, links }: Known,
  peers: ReadonlyMap<string, Peer>,
  note: ScoreNote,
  lags: Lags,
  recorded: ReadonlySet<string> | null,
): readonly NodeSummary[] {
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
    const announced = isOwn ? note : parseScoreNote(presence?.extra?.["placement"]);
    const { machine, score, labels, freeBytes } = announced;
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

/** Returns the host name in `url`, or null if `url` is not a valid URL. */
export function hostOf(url: string | null): string | null {
  return url !== null && URL.canParse(url) ? new URL(url).hostname : null;
}

/** Returns a label for display: the node's current role, or "unreachable". */
export function partOf({ isUp, isLeader, role, awayMs = null }: NodeSummary): string {
  if (!isUp) return awayMs === null ? "unreachable" : `unreachable for ${describeTime(awayMs)}`;
  return isLeader ? "leader" : role;
}

/** Only the leader knows how many entries each node lags behind. The other nodes fetch those numbers on demand with this request. */
const LAG = "cluster/lag";
const LAG_RESPONSE = mapOf(uint);
/** The timeout is short, because the `/overview` response waits for this request. */
const REQUEST_TIMEOUT_MS = 500;

/** The number of the leader's log entries that each node has not stored yet, by node ID. */
type Lags = ReadonlyMap<string, number>;

type LagSource = Pick<AgentStatus, "raft" | "members">;

/** Returns how many entries each node lags behind the leader. The result is empty unless this node is the leader. */
export function computeLags({ raft, members }: LagSource): Lags {
  const fed = members.flatMap(({ nodeId, replication }) =>
    // Skip a node that has been offline since before the election, because this leader does not know its log position.
    replication && (replication.isActive || replication.matchIndex > 0) ? [{ nodeId, ...replication }] : [],
  );
  return new Map(fed.map(({ nodeId, matchIndex }) => [nodeId, Math.max(0, raft.lastIndex - matchIndex)]));
}

/** Handles lag requests. Returns a function that removes the handler. */
export function handleLagRequests(bus: Pick<Transport, "handle">, status: () => LagSource): () => void {
  return bus.handle(LAG, async () => LAG_RESPONSE.encode(computeLags(status())));
}

/** Gets the lags from the leader. The result is empty if the leader does not respond in time. */
export async function findLags(bus: Pick<Transport, "request">, status: LagSource): Promise<Lags> {
  const { role, leader } = status.raft;
  if (role === "leader" || leader === null) return computeLags(status);
  const options = { timeoutMs: REQUEST_TIMEOUT_MS, signal: new AbortController().signal };
  try {
    const response = await bus.request(leader.nodeId, LAG, new Uint8Array(0), options);
    return LAG_RESPONSE.decode(response);
  } catch (error) {
    if (isTrivetError(error)) return new Map();
    throw error;
  }
}
