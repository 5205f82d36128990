import type { Peer } from "../../../agent/core/bus/mesh/peer-table.ts";
import { nodeIdOf } from "../../../agent/core/replica/member-id.ts";
import { FORMAT } from "../../../agent/platform/encoding/format.ts";
import type { SimNetwork } from "./sim-network.ts";
import type { SimNode } from "./sim-node.ts";

/** A node's view of the other nodes. Each continuously announces its leader, and is visible as long as its link is up. */
export function peersSeenFrom(
  number: number,
  nodes: readonly SimNode[],
  network: SimNetwork,
): ReadonlyMap<string, Peer> {
  const peers = new Map<string, Peer>();
  for (const { number: other, nodeId, memberId, process, score } of nodes) {
    const replica = process?.replica;
    if (other === number || process == null || replica == null || network.isCut(other, number)) continue;
    const { term, leader } = replica.raft;
    const presence = {
      name: nodeId,
      version: "1",
      memberId,
      clusterId: process.clusterId,
      api: null,
      broker: null,
      role: "voter",
      raft: { term, leader: leader === null ? null : nodeIdOf(leader) },
      extra: { format: FORMAT, placement: score.note, cluster: process.openCluster },
    };
    peers.set(nodeId, { nodeId, epoch: 1, presence, up: true, suspect: false });
  }
  return peers;
}
