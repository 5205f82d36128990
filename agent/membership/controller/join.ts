import { oneOf } from "../../platform/codec.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { Transport } from "../../replica/ports.ts";
import { type AskedLeader, type Asker, askLeaders, readAsked } from "../ask-leaders.ts";
import { incarnationsOf, type Members, type PresentMembers, withReturner } from "../member-sets.ts";

/**
 * How a node comes into a living cluster, or back into it as another member:
 *
 *     node                                     leader
 *     cluster/join
 *       [cluster, member id, term]         ->  where another incarnation of the node is a member: makes this one a learner beside it,
 *                                              and once it has caught up, swaps it for the old one (see `nextRepair`)
 *                                              where none is: records that the node belongs to the cluster (see `ClusterNodes`), and gives
 *                                              it a copy of the data, and a vote, if the planner wants it to have them
 *                                          <-  which of the two; or that this very incarnation has left for good
 *
 * It may be cut off anywhere and begin anew: to ask twice changes nothing more.
 *
 * Asked of the leader of a term: a copy of the request may come late, to a leader that has started again, when the node is yet another
 * member. To make the one of then a learner would put out the one of now.
 */
const JOIN = "cluster/join";

/**
 * `returned`: the cluster knows the node, and takes this incarnation for the one before. `joined`: the node belongs to the cluster.
 * `retired`: this incarnation has left for good; the next one may come.
 */
const WELCOMES = ["returned", "joined", "retired"] as const;
type Welcome = (typeof WELCOMES)[number];
const WELCOME = oneOf(WELCOMES);

/** What the leader's side needs. */
interface JoinTarget extends AskedLeader {
  readonly members: () => PresentMembers;
  /** True for who has answered the leader within the last election timeout. */
  readonly isActive: (member: string) => boolean;
  /** True for an id that has left the configuration: it never comes back. */
  readonly isRetired: (member: string) => boolean;
  /** True for a node whose release cannot read the cluster's data. */
  readonly isTooOld: (nodeId: string) => boolean;
  /** Resolves when these are the members, committed; rejects if another change is under way. */
  readonly changeMembers: (members: Members) => Promise<void>;
  /** Resolves once it is committed that the node belongs to the cluster. Rejects if no new ones are taken. */
  readonly admit: (nodeId: string) => Promise<void>;
}

/** Answers nodes that want to join. Returns what ends that. */
export function answerJoiners(bus: Pick<Transport, "handle">, target: JoinTarget): () => void {
  return bus.handle(JOIN, async (from, body) => WELCOME.encode(await welcome(from, body, target)));
}

async function welcome(from: string, body: Uint8Array, target: JoinTarget): Promise<Welcome> {
  const memberId = readAsked(from, body, target);
  if (target.isRetired(memberId)) return "retired";
  const members = target.members();
  const known = incarnationsOf(members, from);
  if (known.length === 0) {
    // mark: join: a new node is taken in
    await target.admit(from);
    return "joined";
  }
  // A copy of the node's key must not put out a member that lives. One that ended by itself is silent soon.
  if (known.some((member) => member !== memberId && target.isActive(member))) throw stillActive();
  if (target.isTooOld(from))
    throw new TrivetError(
      "release-too-old",
      "This node's release is too old for the cluster's data. Upgrade it.",
    );
  const isVoter = members.voters.includes(memberId);
  // mark: join: a new incarnation becomes a learner
  // Asked also where it seems to be a member already: that may not be committed, and be taken back.
  await target.changeMembers(isVoter ? members : withReturner(members, memberId));
  return "returned";
}

export type Joining = { readonly kind: Welcome } | { readonly kind: "refused"; readonly reason: string };

/** Asks once to belong to the cluster. Idempotent. `refused`: not now, or there is no leader in sight. */
export async function askToJoin(options: Asker, memberId: string): Promise<Joining> {
  const answer = await askLeaders(options, JOIN, memberId);
  if (answer.kind === "refused") return answer;
  const kind = WELCOME.tryDecode(answer.body);
  return kind === null
    ? { kind: "refused", reason: "the leader's response is from an incompatible version" }
    : { kind };
}

function stillActive(): TrivetError {
  return new TrivetError(
    "member-active",
    "An earlier instance of this node is still an active member. This node can rejoin once that instance stops.",
  );
}
