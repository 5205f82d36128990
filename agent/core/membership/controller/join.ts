import type { Context } from "../../../platform/async/context.ts";
import type { Scope } from "../../../platform/async/scope.ts";
import { oneOf } from "../../../platform/encoding/codec.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import type { Transport } from "../../replica/ports.ts";
import {
  announcedLeaders,
  handleAsLeader,
  type LeaderRole,
  type Requester,
  sendToLeader,
} from "../leader-requests.ts";
import { findIncarnations, type Members, type PresentMembers, withLearner } from "../member-sets.ts";

/**
 * A node sends `cluster/join` to the leader to join a running cluster, or to rejoin as a new member. The leader does one of these:
 * - If another incarnation of the node is a member, the leader adds the new one as a learner, and later swaps the two (see `nextRepair`).
 * - If this incarnation was removed permanently, the leader responds with `retired` and changes nothing.
 * - Otherwise the leader records the node (see `ClusterNodes`). The planner may then give the node a replica and a vote.
 *
 * The request is idempotent, so an interrupted join can start over. It includes the leader's term, so that a restarted leader rejects a
 * delayed duplicate. The node may have a newer member ID by then, and adding the old ID would evict the current member.
 */
const JOIN = "cluster/join";

/**
 * - `returned`: the cluster knows the node, and this incarnation will replace the previous one.
 * - `joined`: the node belongs to the cluster.
 * - `retired`: this incarnation was removed permanently, but the node may join as a new one.
 */
const JOIN_RESULTS = ["returned", "joined", "retired"] as const;
type JoinResult = (typeof JOIN_RESULTS)[number];
const JOIN_RESULT = oneOf(JOIN_RESULTS);

interface JoinTarget extends LeaderRole {
  readonly members: () => PresentMembers;
  /** True if the member has responded to the leader within the last election timeout. */
  readonly isActive: (member: string) => boolean;
  /** True if the member was removed from the configuration. A removed ID is never used again. */
  readonly isRetired: (member: string) => boolean;
  /** True if the node runs a release that is too old to read the cluster's data. */
  readonly isTooOld: (nodeId: string) => boolean;
  /** Resolves once the new configuration is committed. Rejects if another change is in progress. */
  readonly changeMembers: (members: Members) => Promise<void>;
  /** Resolves once the node's record is committed. Rejects if the cluster does not admit new nodes. */
  readonly admit: (nodeId: string) => Promise<void>;
}

/** Handles join requests. Returns a function that removes the handler. */
export function handleJoinRequests(bus: Pick<Transport, "handle">, target: JoinTarget): () => void {
  return handleAsLeader(bus, target, JOIN, async (from, id) =>
    JOIN_RESULT.encode(await handleJoin(from, id, target)),
  );
}

async function handleJoin(from: string, memberId: string, target: JoinTarget): Promise<JoinResult> {
  if (target.isRetired(memberId)) return "retired";
  const members = target.members();
  const known = findIncarnations(members, from);
  if (known.length === 0) {
    // mark: join: a new node is admitted
    await target.admit(from);
    return "joined";
  }
  // Refuse while the old member is active, so that an agent with a copied key cannot evict it. A stopped member soon becomes inactive.
  if (known.some((member) => member !== memberId && target.isActive(member))) throw stillActive();
  if (target.isTooOld(from))
    throw new TrivetError(
      "release-too-old",
      "This node's release is too old for the cluster's data. Upgrade it.",
    );
  const isVoter = members.voters.includes(memberId);
  // mark: join: a new incarnation becomes a learner
  // Request the change even if the member is already listed: the entry that added it may be uncommitted, and could be rolled back.
  await target.changeMembers(isVoter ? members : withLearner(members, memberId));
  return "returned";
}

export type Joining = { readonly kind: JoinResult } | { readonly kind: "refused"; readonly reason: string };

/** Makes one attempt to join the cluster. Idempotent. `refused` means that the leader declined for now, or that none is reachable. */
export async function requestJoin(options: Requester, memberId: string): Promise<Joining> {
  const response = await sendToLeader(options, JOIN, memberId);
  if (response.kind === "refused") return response;
  const kind = JOIN_RESULT.tryDecode(response.body);
  return kind === null
    ? { kind: "refused", reason: "the leader's response is from an incompatible version" }
    : { kind };
}

function stillActive(): TrivetError {
  return new TrivetError(
    "failed",
    "An earlier instance of this node is still an active member. This node can rejoin once that instance stops.",
  );
}

const CHECK_MS = 1_000;
/** After this long without a leader, a member asks whether it still belongs to the cluster. This is longer than any election. */
const LEADERLESS_MS = 3_000;
/** How often a member without a leader, such as a spare, checks that it still belongs to the cluster. */
const RECHECK_MS = 30_000;

interface MembershipCheckOptions extends Omit<Requester, "signal">, Omit<Context, "random"> {
  readonly memberId: string;
  /** True while this incarnation is waiting to replace an earlier one. */
  readonly isRejoining: () => boolean;
  /** True while the node is leaving. It must not send join requests during that time. */
  readonly isLeaving: () => boolean;
  /** True if a leader is replicating to this member. */
  readonly hasLeader: () => boolean;
  /** Called when the node has joined the cluster, unless it is replacing an earlier incarnation of itself. */
  readonly onJoined: () => Promise<void>;
  /** Called once if this incarnation was removed from the cluster permanently. */
  readonly onRetired: () => void;
}

/**
 * Sends join requests when the cluster may not know this member. A new incarnation must ask to replace the old one. Also, a member that was
 * removed while offline learns of its removal only by asking, because the leader no longer contacts it.
 */
export class MembershipCheck {
  readonly #options: MembershipCheckOptions;
  /** Closes early if the member is retired. */
  readonly #scope: Scope;
  /** The time at which this member lost contact with a leader; null while it has one. */
  #leaderlessSinceMs: number | null = null;
  #confirmedMs = Number.NEGATIVE_INFINITY;
  #isAccepted = false;

  constructor(options: MembershipCheckOptions) {
    this.#options = options;
    this.#scope = options.scope.child();
    this.#scope.every(CHECK_MS, () => this.#maybeRequestJoin(), 0);
  }

  /** The time since this member lost contact with a leader. */
  get leaderlessMs(): number {
    return this.#leaderlessSinceMs === null ? 0 : this.#options.clock.nowMs() - this.#leaderlessSinceMs;
  }

  async #maybeRequestJoin(): Promise<void> {
    const { bus, clusterId, memberId, clock, logger, isLeaving, onJoined, onRetired } = this.#options;
    if (!this.#isInDoubt() || isLeaving() || announcedLeaders(bus.peers(), clusterId).length === 0) return;
    const response = await requestJoin({ ...this.#options, signal: this.#scope.signal }, memberId);
    if (this.#scope.isClosed) return;
    if (response.kind === "refused")
      return logger.log("debug", "Not a member yet.", { reason: response.reason });
    this.#confirmedMs = clock.nowMs();
    if (response.kind === "joined") return onJoined();
    if (response.kind === "retired") {
      // mark: membership: a member learns that it was removed
      void this.#scope.close();
      return onRetired();
    }
    if (!this.#isAccepted && this.#options.isRejoining())
      logger.log("info", "Rejoined the cluster as a new member.", { member: memberId });
    this.#isAccepted = true;
  }

  #isInDoubt(): boolean {
    const { clock, isRejoining, hasLeader } = this.#options;
    const nowMs = clock.nowMs();
    if (hasLeader()) {
      this.#leaderlessSinceMs = null;
      this.#confirmedMs = Number.NEGATIVE_INFINITY;
      return false;
    }
    this.#leaderlessSinceMs ??= nowMs;
    // A rejoining member asks until the leader accepts it. Any other member waits `RECHECK_MS` after a confirmation before it asks again.
    if (isRejoining() && !this.#isAccepted) return true;
    return nowMs - this.#leaderlessSinceMs >= LEADERLESS_MS && nowMs - this.#confirmedMs >= RECHECK_MS;
  }
}
