import type { Context } from "../../platform/async/context.ts";
import type { Scope } from "../../platform/async/scope.ts";
import { oneOf } from "../../platform/codec.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { Transport } from "../../replica/ports.ts";
import { type AskedLeader, type Asker, askLeaders, handleAsLeader, leadersOf } from "../ask-leaders.ts";
import { incarnationsOf, type Members, type PresentMembers, withReturner } from "../member-sets.ts";

/**
 * A node sends `cluster/join` to the leader to join a running cluster, or to rejoin as a new member. The leader does one of these:
 * - If another incarnation of the node is a member, it adds the new one as a learner, and later swaps the two (see `nextRepair`).
 * - Otherwise it records the node (see `ClusterNodes`). The planner may then give the node a replica and a vote.
 * - If this incarnation was removed permanently, it only says so.
 *
 * The request is idempotent, so an interrupted join can start over. It names a term because a delayed duplicate could reach a restarted
 * leader after the node has changed its member ID again. Adding the stale member would then evict the current one.
 */
const JOIN = "cluster/join";

/**
 * - `returned`: the cluster knows the node, and this incarnation will replace the previous one.
 * - `joined`: the node belongs to the cluster.
 * - `retired`: this incarnation was removed permanently, but the node may join as a new one.
 */
const WELCOMES = ["returned", "joined", "retired"] as const;
type Welcome = (typeof WELCOMES)[number];
const WELCOME = oneOf(WELCOMES);

interface JoinTarget extends AskedLeader {
  readonly members: () => PresentMembers;
  /** True if the member has responded to the leader within the last election timeout. */
  readonly isActive: (member: string) => boolean;
  /** True if the member was removed from the configuration. A removed ID is never used again. */
  readonly isRetired: (member: string) => boolean;
  /** True for a node whose release cannot read the cluster's data. */
  readonly isTooOld: (nodeId: string) => boolean;
  /** Resolves once the new configuration is committed. Rejects if another change is in progress. */
  readonly changeMembers: (members: Members) => Promise<void>;
  /** Resolves once the node's record is committed. Rejects if the cluster does not admit new nodes. */
  readonly admit: (nodeId: string) => Promise<void>;
}

/** Handles join requests. Returns a function that removes the handler. */
export function answerJoiners(bus: Pick<Transport, "handle">, target: JoinTarget): () => void {
  return handleAsLeader(bus, target, JOIN, async (from, id) =>
    WELCOME.encode(await welcome(from, id, target)),
  );
}

async function welcome(from: string, memberId: string, target: JoinTarget): Promise<Welcome> {
  if (target.isRetired(memberId)) return "retired";
  const members = target.members();
  const known = incarnationsOf(members, from);
  if (known.length === 0) {
    // mark: join: a new node is taken in
    await target.admit(from);
    return "joined";
  }
  // An agent with a copy of the node's key must not evict a live member. A member that has really stopped soon becomes inactive.
  if (known.some((member) => member !== memberId && target.isActive(member))) throw stillActive();
  if (target.isTooOld(from))
    throw new TrivetError(
      "release-too-old",
      "This node's release is too old for the cluster's data. Upgrade it.",
    );
  const isVoter = members.voters.includes(memberId);
  // mark: join: a new incarnation becomes a learner
  // Request the change even if the node already appears to be a member: that entry may be uncommitted, and could be rolled back.
  await target.changeMembers(isVoter ? members : withReturner(members, memberId));
  return "returned";
}

export type Joining = { readonly kind: Welcome } | { readonly kind: "refused"; readonly reason: string };

/** Makes one attempt to join the cluster. Idempotent. `refused` means that the leader declined for now, or that none is reachable. */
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

const CHECK_MS = 1_000;
/** Longer than any election. If a reachable leader is silent for this long, it is not replicating to this member. */
const UNLED_MS = 3_000;
/** The interval at which a spare confirms that it still belongs to the cluster. */
const ASSURANCE_MS = 30_000;

interface MembershipCheckOptions extends Omit<Asker, "signal">, Omit<Context, "random"> {
  readonly memberId: string;
  /** True while this incarnation is waiting to replace an earlier one. */
  readonly isReturning: () => boolean;
  /** True while the node is leaving, when it must not send join requests. */
  readonly isLeaving: () => boolean;
  /** True if a leader is replicating to this member. */
  readonly isLed: () => boolean;
  /** Called when the node has joined and there is no earlier incarnation to replace. */
  readonly onJoined: () => Promise<void>;
  /** Called once if this incarnation was removed from the cluster permanently. */
  readonly onRetired: () => void;
}

/**
 * Sends join requests when the cluster may not know this member. A new incarnation must ask to replace the old one. A member that was
 * removed while offline can only find out by asking, because the leader no longer contacts it.
 */
export class MembershipCheck {
  readonly #options: MembershipCheckOptions;
  /** Closes early if the member is retired. */
  readonly #scope: Scope;
  /** The time at which this member lost contact with a leader; null while it has one. */
  #unledSinceMs: number | null = null;
  #assuredMs = Number.NEGATIVE_INFINITY;
  #isAccepted = false;

  constructor(options: MembershipCheckOptions) {
    this.#options = options;
    this.#scope = options.scope.child();
    this.#scope.every(CHECK_MS, () => this.#maybeAsk(), 0);
  }

  /** The time since this member lost contact with a leader. */
  get unledMs(): number {
    return this.#unledSinceMs === null ? 0 : this.#options.clock.nowMs() - this.#unledSinceMs;
  }

  async #maybeAsk(): Promise<void> {
    const { bus, clusterId, memberId, clock, logger, isLeaving, onJoined, onRetired } = this.#options;
    if (!this.#isInDoubt() || isLeaving() || leadersOf(bus.peers(), clusterId).length === 0) return;
    const answer = await askToJoin({ ...this.#options, signal: this.#scope.signal }, memberId);
    if (this.#scope.isClosed) return;
    if (answer.kind === "refused") return logger.log("debug", "Not a member yet.", { reason: answer.reason });
    this.#assuredMs = clock.nowMs();
    if (answer.kind === "joined") return onJoined();
    if (answer.kind === "retired") {
      // mark: membership: a member hears that it was put out
      void this.#scope.close();
      return onRetired();
    }
    if (!this.#isAccepted) logger.log("info", "Rejoined the cluster as a new member.", { member: memberId });
    this.#isAccepted = true;
  }

  #isInDoubt(): boolean {
    const { clock, isReturning, isLed } = this.#options;
    const nowMs = clock.nowMs();
    if (isLed()) {
      this.#unledSinceMs = null;
      this.#assuredMs = Number.NEGATIVE_INFINITY;
      return false;
    }
    this.#unledSinceMs ??= nowMs;
    // A confirmation stays valid for a while, but a rejoining member must keep asking until the leader accepts it.
    if (isReturning() && !this.#isAccepted) return true;
    return nowMs - this.#unledSinceMs >= UNLED_MS && nowMs - this.#assuredMs >= ASSURANCE_MS;
  }
}
