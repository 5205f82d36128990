import type { Servers } from "../../replica/datastore.ts";
import { isMember, placeOfReads } from "../view/heard-members.ts";
import type { Member } from "./member.ts";
import type { OtherNodes } from "./other-nodes.ts";

/**
 * Who serves what comes to this node now:
 *
 *                                    writes    reads
 *     it has a copy of the data      itself    itself
 *     its copy is out of use         itself    others, if one of them has a sound copy
 *     its first copy is on its way   itself    others
 *     it is a spare                  others    others
 *
 * Itself, it sends writes to the leader that feeds it; others tell a spare who leads.
 */
export function chooseServers(member: Pick<Member, "replica" | "datastore">, others: OtherNodes): Servers {
  const { raft, copy } = member.replica;
  const { id: memberId, leader, configuration } = raft;
  const hasPart = isMember({ memberId, leader, ...configuration }, () => others.members);
  const isSound = hasPart && copy.fault === null;
  // Few requests have to look at the others for that.
  const othersHaveCopy = !isSound && others.haveCopy;
  const reads = placeOfReads({ isMember: hasPart, copyFault: copy.fault, othersHaveCopy });
  return {
    writer: hasPart || leader !== null ? member.datastore : others.datastore,
    reader: reads === "here" ? member.datastore : others.datastore,
  };
}
