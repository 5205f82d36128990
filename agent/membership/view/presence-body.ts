import type { Peer } from "../../bus/mesh/peer-table.ts";
import type { PresenceBody } from "../../bus/presence.ts";
import { parseScoreNote, type ScoreNote } from "../../placement/score-note.ts";
import { FORMAT } from "../../platform/format.ts";
import { SQL_MEMORY_BYTES } from "../../replica/proposal.ts";
import type { KeyReport } from "../../security/keys/cluster-keys.ts";
import type { OpenCluster } from "../cluster-merge.ts";
import type { FoundingWish } from "../founders.ts";
import type { Members } from "../member-sets.ts";
import type { AgentStatus, MemberStatus } from "./agent-status.ts";
import type { Trouble } from "./trouble.ts";

interface PresenceExtras {
  readonly placement: ScoreNote | null;
  readonly cluster: OpenCluster | null;
  /** True if the node belongs to a cluster, but its member is not running. */
  readonly isAbsent?: boolean;
  readonly keys: KeyReport | null;
  readonly founding?: FoundingWish | null;
  /** See `Services.presence`. */
  readonly services?: Readonly<Record<string, object>>;
}

/** The `FORMAT` that the node has announced; 0 if it has announced none. */
export function formatOf(presence: PresenceBody | null | undefined): number {
  return Number(presence?.extra?.["format"]) || 0;
}

/**
 * Returns the free disk space and SQL memory that the other replicas announce, or infinity for a missing value. Every replica must be able
 * to apply every entry. Nodes that are down are ignored, because they may never return.
 */
export function resourcesOf(peers: Iterable<Peer>, clusterId: string | null) {
  return [...peers].flatMap(({ up, presence }) => {
    if (!up || presence?.clusterId !== clusterId || presence.role === "spare") return [];
    const { placement, sqlMemoryBytes } = presence.extra ?? {};
    const freeBytes = parseScoreNote(placement).freeBytes ?? Number.POSITIVE_INFINITY;
    return {
      name: presence.name,
      freeBytes,
      memoryBytes: Number(sqlMemoryBytes) || Number.POSITIVE_INFINITY,
    };
  });
}

/** Builds the presence that this node announces. */
export function presenceOf(
  { version, node, cluster: { id: clusterId }, raft, members }: AgentStatus,
  troubles: readonly Trouble[],
  announced: PresenceExtras = { placement: null, cluster: null, keys: null },
): PresenceBody {
  const codes = troubles.map(({ code }) => code);
  const { placement, cluster, isAbsent = false, keys, founding, services } = announced;
  const silent = members.filter(({ replication }) => replication?.isSilent).map(({ memberId }) => memberId);
  const extra = {
    ...services,
    format: FORMAT,
    sqlMemoryBytes: SQL_MEMORY_BYTES,
    ...(node.https && { https: node.https }),
    ...(node.etcd && { etcd: node.etcd }),
    ...(codes.length > 0 && { troubles: codes }),
    ...(silent.length > 0 && { silent }),
    ...(placement && { placement }),
    ...(cluster && { cluster }),
    ...(keys && { keys }),
    ...(founding && { founding }),
    // Spares learn the configuration only from this field; see `heardMembers`.
    ...(raft.role === "leader" && { members: memberIdsOf(members) }),
  };
  return {
    name: node.name,
    version,
    // A stopped member must not announce its ID, or it would count as reachable.
    memberId: isAbsent ? "" : node.memberId,
    clusterId,
    api: node.api,
    broker: node.broker,
    // A spare knows its role and leader only second-hand. If it repeated them, two spares could keep stale values alive forever.
    role:
      raft.role === "spare"
        ? "spare"
        : roleOf(members.find(({ memberId }) => memberId === node.memberId)?.role),
    raft: {
      term: raft.term,
      commit: raft.commitIndex,
      leader: raft.role === "spare" ? null : (raft.leader?.nodeId ?? null),
    },
    extra,
  };
}

function memberIdsOf(members: readonly MemberStatus[]): Members {
  const idsOf = (...wanted: readonly MemberStatus["role"][]): readonly string[] =>
    members.filter(({ role }) => wanted.includes(role)).map(({ memberId }) => memberId);
  return { voters: idsOf("voter", "incoming"), learners: idsOf("learner") };
}

/** A node that is in the cluster but not in its Raft configuration is a spare. */
function roleOf(role: MemberStatus["role"] | undefined): string {
  if (role === undefined) return "spare";
  return role === "learner" ? "standby" : "voter";
}
