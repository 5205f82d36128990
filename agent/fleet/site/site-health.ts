import type { Bus } from "../../bus/bus.ts";
import type { AgentStatus } from "../../membership/view/agent-status.ts";
import { TROUBLES, type Trouble, troubleCodesOf } from "../../membership/view/trouble.ts";
import { type NodeFleetStatus, parseNodeStatus, type SiteHealth } from "./fleet-report.ts";

export interface SiteView {
  readonly status: AgentStatus;
  /** This node's active problems. */
  readonly troubles: readonly Trouble[];
  readonly peers: ReturnType<Bus["peers"]>;
  /** See `Membership.names`. A dead box stays here after it has lost its vote. */
  readonly names: () => ReadonlyMap<string, string>;
  /** See `Service.problems`. */
  readonly serviceProblems: () => readonly string[];
}

/** Returns the site's health as this node sees it, using the presence of the other nodes. */
export function siteHealthOf(view: SiteView, own: NodeFleetStatus | null): SiteHealth {
  const { version, node, cluster, raft } = view.status;
  const others = [...view.peers].flatMap(([nodeId, { up, presence }]) =>
    up && presence?.clusterId === cluster.id
      ? [[nodeId, parseNodeStatus(presence.extra?.["fleet"])] as const]
      : [],
  );
  const { voters, failuresTolerated: tolerates } = cluster;
  const statuses = new Map([[node.id, own] as const, ...others]);
  const outage = outageOf(view.status);
  const problems = [
    ...(outage === null ? [] : [outage.problem]),
    ...(own === null ? [] : [...nodeProblemsOf(view, statuses), ...view.serviceProblems()]),
  ];
  return {
    nodeId: node.id,
    leader: raft.leader?.nodeId ?? null,
    voters,
    tolerates,
    agent: version,
    health: outage?.health ?? (problems.length > 0 ? "degraded" : "ok"),
    problems,
    statuses,
  };
}

/** Returns null while the site accepts writes. The messages contain no durations, since every change of text triggers a new report. */
function outageOf({ cluster, raft, unready }: AgentStatus) {
  const reachable = `${cluster.votersReachable} of ${cluster.voters} voters are reachable`;
  if (cluster.failuresTolerated < 0) return { health: "no quorum", problem: reachable } as const;
  if (unready.leader === null) return null;
  const problem = raft.leader === null ? "there is no leader" : `the leader ${unready.leader}`;
  return { health: "no writes", problem } as const;
}

function nodeProblemsOf({ status, troubles, peers, names }: SiteView, up: SiteHealth["statuses"]): string[] {
  const recorded = names();
  const members = new Map(status.members.map((member) => [member.nodeId, member]));
  const nameOf = (id: string): string =>
    peers.get(id)?.presence?.name || recorded.get(id) || members.get(id)?.name || id.slice(0, 8);
  const known = new Set([...members.keys(), ...recorded.keys()]);
  const lost = [...known].filter((id) => !(members.get(id)?.reachable ?? up.has(id)));
  const troubled = [...peers.values()].filter(({ nodeId }) => up.has(nodeId));
  return [
    ...lost.map((id) => `${nameOf(id)} is unreachable`),
    ...troubles.map(({ code }) => `${status.node.name} ${TROUBLES[code]}`),
    ...troubled.flatMap((peer) =>
      troubleCodesOf(peer).map((code) => `${nameOf(peer.nodeId)} ${TROUBLES[code]}`),
    ),
  ];
}
