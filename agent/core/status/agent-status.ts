import type { LinkStatus } from "../bus/open-broker-client.ts";
import type { ScoreReport } from "../placement/score-note.ts";
import type { KeyStatus } from "../security/keys/key-manager.ts";
import type { Problem } from "./problems.ts";

/** The response of `/status`. It is built from local knowledge, so it never waits for the cluster. */
export interface AgentStatus {
  readonly version: string;
  /** The problems of the site, worst first. Clients judge its health by these alone. */
  readonly problems: readonly Problem[];
  readonly node: {
    readonly id: string;
    readonly name: string;
    readonly memberId: string;
    readonly uptimeMs: number;
    /** The base URL of the API for local clients; null if disabled. */
    readonly api: string | null;
    /** The base URL of the API for network clients; null if disabled. The host may be a wildcard. */
    readonly https: string | null;
    /** URL of the etcd API, whose host may be a wildcard; null if it has no port. */
    readonly etcd: string | null;
    /** URL of the embedded broker; null if off. */
    readonly broker: string | null;
  };
  readonly cluster: {
    readonly name: string;
    /** Null until the node belongs to a cluster. */
    readonly id: string | null;
    /** A one-line summary that shows the worst severity, such as "HA: yes, 3 of 3 voters, tolerates 1 more failure". */
    readonly health: string;
    /** During a membership change there are two voter sets. `voters` and `votersReachable` then describe the less healthy set. */
    readonly voters: number;
    readonly votersReachable: number;
    /** How many more voters can fail without stopping writes; -1 without a quorum. */
    readonly failuresTolerated: number;
    /** Sentences that explain the current placement and any pending change. Empty unless this node leads. */
    readonly placement: readonly string[];
    readonly keys: KeyStatus;
  };
  readonly raft: {
    readonly role: RaftRole;
    readonly term: number;
    readonly leader: { readonly nodeId: string; readonly name: string; readonly api: string | null } | null;
    /** First entry of the retained log; `lastIndex + 1` if it is empty. */
    readonly firstIndex: number;
    readonly lastIndex: number;
    /** The size of the retained log. */
    readonly logBytes: number;
    readonly commitIndex: number;
    readonly appliedIndex: number;
    /** True if the database has been stuck on the entries after `appliedIndex` for so long that this node is unusable. */
    readonly isStuck: boolean;
    /** The heartbeat interval in use. On slow links or disks, this and `electionTimeoutMs` can exceed the configured values. */
    readonly heartbeatMs: number;
    readonly electionTimeoutMs: number;
    /** The snapshot that this node is downloading, if any. */
    readonly snapshot: SnapshotStatus | null;
    /**
     * The reason why this node's replica is out of service, normally until a snapshot replaces it. A `forked` replica has committed entries
     * that the leader lacks, and stays out of service until an operator chooses which history to keep.
     */
    readonly replicaFault: "empty" | "diverged" | "damaged" | "doubtful" | "forked" | null;
    /** Describes known corruption in this node's replica, or null. The replica stays in service until another node can send a snapshot. */
    readonly replicaDamage: string | null;
  };
  /** The keys that clients have stored through the etcd API. */
  readonly etcd: {
    /** The size including history. It is 0 if nothing was ever written or this node has no replica. */
    readonly bytes: number;
    /** The size of the database file, including free pages. */
    readonly fileBytes: number;
    /** True if the size exceeds the leader's `etcd-quota`, so requests that add data are refused. */
    readonly isFull: boolean;
  };
  readonly unready: Unready;
  readonly members: readonly MemberStatus[];
  readonly links: readonly LinkStatus[];
}

/** The reasons why this node cannot serve a write, or a read at the default consistency level. A field is null if there is no obstacle. */
export interface Unready {
  /** Why the leader is unreachable or cannot accept writes. */
  readonly leader: string | null;
  /** Why the local replica cannot serve reads. Null if it can, or if another node serves them instead. */
  readonly store: string | null;
}

interface SnapshotStatus {
  /** The ID of the sending node. */
  readonly from: string;
  /** The log index of the snapshot. */
  readonly index: number;
  readonly receivedBytes: number;
  readonly totalBytes: number;
}

/** A `waiting` node belongs to no cluster yet. A `spare` belongs to a cluster, but has no replica. */
export const RAFT_ROLES = [
  "waiting",
  "spare",
  "learner",
  "follower",
  "pre-candidate",
  "candidate",
  "leader",
] as const;
type RaftRole = (typeof RAFT_ROLES)[number];

export interface MemberStatus {
  readonly nodeId: string;
  readonly memberId: string;
  /** Empty until the node's name is known. */
  readonly name: string;
  /** During a membership change, an `outgoing` voter is only in the old voter set, and an `incoming` one only in the new set. */
  readonly role: "voter" | "outgoing" | "incoming" | "learner";
  readonly reachable: boolean;
  /** How long the member has been unreachable; null if it is reachable. */
  readonly awayMs: number | null;
  /** The host name or address of the member's broker. Null for this node itself, or if this node has no link to that broker. */
  readonly host: string | null;
  /** The member's URLs, as in `AgentStatus.node`. */
  readonly api: string | null;
  readonly https: string | null;
  readonly etcd: string | null;
  /** The leader's view of the member's log. Only the leader's status has it, and it is null in the leader's own entry. */
  readonly replication: ReplicationStatus | null;
}

interface ReplicationStatus {
  /** The member has durably stored all entries up to this index. */
  readonly matchIndex: number;
  /**
   * - `probe`: the leader is searching for the last entry that both logs share.
   * - `replicate`: the member receives entries.
   * - `snapshot`: the member needs a snapshot.
   * - `forked`: the member has committed entries that the leader lacks, and does not count towards a quorum.
   */
  readonly state: "probe" | "replicate" | "snapshot" | "forked";
  /** The member has responded within the last election timeout. */
  readonly isActive: boolean;
  /** The member has missed one or two heartbeats. */
  readonly isLate?: true;
  /** The member has not responded for several election timeouts, so it counts as unreachable. */
  readonly isSilent?: true;
  /** Set if the member has been much slower than the other voters for some seconds. `network` also covers a lack of CPU time. */
  readonly slow?: "disk" | "network";
  /** The cluster is idle, and this member gets fewer heartbeats (`idle-heartbeat-ms`). */
  readonly isResting: boolean;
  /** The round-trip time; null until it is measured. */
  readonly rttMs: number | null;
}

/** The response of `/score`: how suitable this box is for holding a replica, and why. */
export interface AgentScore extends ScoreReport {
  readonly node: { readonly id: string; readonly name: string };
}

/** Describes how a client reached this node. */
interface ClientPath {
  readonly isNetwork: boolean;
  /** The host and optional port that the client used. */
  readonly host: string;
}

/** Loopback URLs, which only work on the same machine. */
const LOOPBACK = /^\w+:\/\/(?:127\.|localhost|\[::1\])/i;
const WILDCARD = /(?<=^\w+:\/\/)(?:0\.0\.0\.0|\[::\])/;
const HOST = /(?<=^\w+:\/\/)(?:\[.*\]|[^:/]+)/;

/**
 * Returns the base URL at which a client can reach a member's API, or null if there is none or it is unknown. The URL is for the same kind
 * of listener (local or network) that the client used on this node, because the client may lack a token or trusted CA for the other kind.
 */
export function apiUrlFor(
  { nodeId, api, https }: MemberStatus,
  { isNetwork, host }: ClientPath,
  { node, links }: Pick<AgentStatus, "node" | "links">,
): string | null {
  const here = `https://${host}`;
  const broker = links.find((link) => link.nodeId === nodeId)?.url ?? "";
  // A node whose broker has a loopback address runs on this machine.
  const isHere = nodeId === node.id || LOOPBACK.test(broker);
  const [seenAt = ""] = HOST.exec(isHere ? here : broker) ?? [];
  const url = (isNetwork ? https : api)?.replace(WILDCARD, () => seenAt) ?? "";
  if (!URL.canParse(url)) return null;
  const isLocal = !isNetwork || LOOPBACK.test(here);
  return LOOPBACK.test(url) && !(isHere && isLocal) ? null : new URL(url).origin;
}

/** Returns the API URLs of the members on this machine, for a local client. The boxes of `trivet dev --kubernetes` count as local. */
export function localApiUrls(status: AgentStatus): readonly string[] {
  const way = { isNetwork: false, host: "127.0.0.1" };
  return status.members
    .flatMap((member) => (status.cluster.name === "dev" ? member.api : apiUrlFor(member, way, status)) ?? [])
    .filter((url) => LOOPBACK.test(url));
}

/**
 * Formats the checks like rqlite's `/readyz`: `[+]node ok`, `[+]leader ok`, `[+]store ok`. A failed check has `[-]` and the reason.
 * `behind` says why the node could not catch up with the leader. It is null if the node caught up, and undefined if `?sync` was not given.
 */
export function checkReadiness(
  { unready: { leader, store } }: Pick<AgentStatus, "unready">,
  behind?: string | null,
): { readonly isReady: boolean; readonly lines: readonly string[] } {
  const lines = ["[+]node ok", formatCheck("leader", leader), formatCheck("store", store)];
  if (behind !== undefined) lines.push(formatCheck("sync", behind));
  return { isReady: leader === null && store === null && !behind, lines };
}

function formatCheck(what: string, obstacle: string | null): string {
  return obstacle === null ? `[+]${what} ok` : `[-]${what} ${obstacle}`;
}
