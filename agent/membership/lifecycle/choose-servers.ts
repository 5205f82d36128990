import type { Servers } from "../../replica/datastore.ts";
import { isMember, placeOfReads } from "../view/heard-members.ts";
import type { Member } from "./member.ts";
import type { OtherNodes } from "./other-nodes.ts";

/**
 * Chooses where this node's requests are served:
 * - A node with a sound replica handles both reads and writes.
 * - A node with a faulty replica handles writes, and forwards reads if another node has a sound replica.
 * - A node that is fetching its first snapshot handles writes, and forwards reads.
 * - A spare forwards both.
 *
 * A node that handles a write sends it to the leader that it replicates from. A spare learns the leader from the others' presence.
 */
export function chooseServers(member: Pick<Member, "replica" | "datastore">, others: OtherNodes): Servers {
  const { raft, state } = member.replica;
  const { id: memberId, leader, configuration } = raft;
  const hasPart = isMember({ memberId, leader, ...configuration }, () => others.members);
  const isSound = hasPart && state.fault === null;
  // The short circuit saves most requests from scanning the peers.
  const othersHaveCopy = !isSound && others.haveCopy;
  const reads = placeOfReads({ isMember: hasPart, replicaFault: state.fault, othersHaveCopy });
  return {
    writer: hasPart || leader !== null ? member.datastore : others.datastore,
    reader: reads === "here" ? member.datastore : others.datastore,
  };
}
