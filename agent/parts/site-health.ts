import type { Bus } from "../bus/bus.ts";
import { parseWord, type SiteHealth } from "../fleet/site/fleet-report.ts";
import type { AgentStatus } from "../membership/view/agent-status.ts";
import { TROUBLES, type Trouble, troubleCodesOf } from "../membership/view/trouble.ts";
import type { RunningNode } from "./services.ts";

interface SiteView {
  readonly status: AgentStatus;
  /** The troubles of this node. */
  readonly troubles: readonly Trouble[];
  readonly peers: ReturnType<Bus["peers"]>;
  /** The names of the nodes that the cluster has recorded, by id. A dead box stays here after it has lost its vote. */
  readonly recorded: ReadonlyMap<string, string> | null;
  readonly services: Pick<RunningNode, "fleet" | "failover" | "kubernetes">;
}

/** The site as this node sees it. The other nodes announce their part with their presence. */
export function siteHealthOf(view: SiteView): SiteHealth {
  const { version, node, cluster, raft } = view.status;
  const others = [...view.peers].flatMap(([nodeId, { up, presence }]) =>
    up && presence?.clusterId === cluster.id ? [[nodeId, parseWord(presence.extra?.["fleet"])] as const] : [],
  );
  const { voters, failuresTolerated: tolerates } = cluster;
  const own = view.services.fleet?.word ?? null;
  const words = new Map([[node.id, own] as const, ...others]);
  const outage = outageOf(view.status);
  const problems = [
    ...(outage === null ? [] : [outage.problem]),
    ...(own === null ? [] : [...nodeProblemsOf(view, words), ...serviceProblemsOf(view.services)]),
  ];
  return {
    ...{ nodeId: node.id, leader: raft.leader?.nodeId ?? null, voters, tolerates, agent: version },
    ...{ health: outage?.health ?? (problems.length > 0 ? "degraded" : "ok"), problems, words },
  };
}

/** Null while the site takes writes. No sentence has a duration in it: a site sends its report whenever that changes. */
function outageOf({ cluster, raft, unready }: AgentStatus) {
  const reachable = `${cluster.votersReachable} of ${cluster.voters} voters are reachable`;
  if (cluster.failuresTolerated < 0) return { health: "no quorum", problem: reachable } as const;
  if (unready.leader === null) return null;
  const problem = raft.leader === null ? "there is no leader" : `the leader ${unready.leader}`;
  return { health: "no writes", problem } as const;
}

function nodeProblemsOf({ status, troubles, peers, recorded }: SiteView, up: SiteHealth["words"]): string[] {
  const members = new Map(status.members.map((member) => [member.nodeId, member]));
  const nameOf = (id: string): string =>
    peers.get(id)?.presence?.name || recorded?.get(id) || members.get(id)?.name || id.slice(0, 8);
  const known = new Set([...members.keys(), ...(recorded?.keys() ?? [])]);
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

function serviceProblemsOf({ failover, kubernetes }: SiteView["services"]): readonly string[] {
  const report = kubernetes?.report;
  return [
    ...(failover?.report.troubles ?? []),
    ...(report?.isWell === false ? [`Kubernetes: ${report.troubles[0] ?? report.health}`] : []),
  ];
}
