import type { PlanStep } from "../../placement/plan/plan-types.ts";
import type { Scope } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import type { Logger } from "../../platform/logger.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import type { Leadership } from "../../replica/member/leadership.ts";
import type { Replica } from "../../replica/member/replica.ts";
import { nodeIdOf } from "../../replica/member-id.ts";
import type { Transport } from "../../replica/ports.ts";
import type { KeyRotation } from "../../security/keys/key-rotation.ts";
import { type AskedLeader, type Asker, askLeaders, readAsked } from "../ask-leaders.ts";
import { allMembers, type PresentMembers } from "../member-sets.ts";
import { type ClusterPlanner, requirePlanner } from "./cluster-planner.ts";
import { type ClusterEndOptions, maybeEndCluster } from "./end-cluster.ts";
import { answerJoiners } from "./join.ts";
import { answerLeavers } from "./leave.ts";
import { hasCaughtUp, type LeaderView } from "./planner-view.ts";

const TICK_MS = 1_000;
/** The interval while the log is growing, because one step often leads to another. */
const BUSY_TICK_MS = 500;
const CHANGE_TIMEOUT_MS = 10_000;
const HAND_OVER_MS = 2_000;
/** Shorter than the joining node's own timeout, so that it receives the reason for a failure. */
const JOIN_TIMEOUT_MS = 8_000;

interface MembershipControllerOptions {
  readonly replica: Pick<
    Replica,
    "status" | "leadership" | "members" | "raft" | "proposer" | "hasIntactReplica"
  >;
  /** See `MemberReports`. */
  readonly reports: () => LeaderView["reports"];
  /** Null with manual placement. */
  readonly planner: ClusterPlanner | null;
  /** Null without a cluster key. */
  readonly keys: KeyRotation | null;
  /** See `ClusterEndOptions`. */
  readonly writes: ClusterEndOptions["writes"];
  /** See `ClusterFormat.isTooOld`. */
  readonly isTooOld: (nodeId: string) => boolean;
  readonly clusterId: string;
  readonly bus: Pick<Transport, "handle"> & ClusterEndOptions["bus"];
  readonly scope: Scope;
  readonly clock: Clock;
  readonly logger: Logger;
}

/**
 * While this node is the leader, moves the cluster step by step towards the desired membership. Replacing the old member of a node that has
 * rejoined takes priority over the planner's steps. Also handles join and leave requests.
 */
export class MembershipController {
  readonly #options: MembershipControllerOptions;
  /** The last log index after the previous tick. */
  #lastIndex = 0;

  constructor(options: MembershipControllerOptions) {
    this.#options = options;
    const { replica, planner, bus, clusterId, scope } = options;
    const asked = { clusterId, leadsIn: (term: number) => replica.leadership.leadsIn(term) };
    scope.defer(
      answerJoiners(bus, {
        ...asked,
        members: () => replica.status(),
        isActive: (member) =>
          replica.status().peers?.some((peer) => peer.member === member && peer.isActive) === true,
        isRetired: (member) => replica.members.isRetired(member),
        isTooOld: options.isTooOld,
        changeMembers: (members) => replica.members.change(members, JOIN_TIMEOUT_MS),
        admit: async (nodeId) => {
          await options.keys?.requireUncompromisedKey();
          await requirePlanner(planner).admit(nodeId);
        },
      }),
    );
    scope.defer(
      answerCandidates(bus, {
        ...asked,
        leadership: replica.leadership,
        isVoter: (member) => replica.status().voters.includes(member),
      }),
    );
    scope.defer(
      answerLeavers(bus, { ...asked, release: (nodeId) => requirePlanner(planner).release(nodeId) }),
    );
    scope.every(TICK_MS, () => this.#tick(), BUSY_TICK_MS);
  }

  /** Resolves with the time until the next tick. */
  async #tick(): Promise<number> {
    const { replica, logger } = this.#options;
    try {
      await this.#step();
    } catch (error) {
      // The next tick, here or on another leader, starts from the state that the failed step has left.
      if (!isTrivetError(error)) throw error;
      logger.log("debug", "Failed to change the cluster membership.", { reason: error.message });
    }
    const isBusy = replica.leadership.isLeader && replica.raft.lastIndex !== this.#lastIndex;
    this.#lastIndex = replica.raft.lastIndex;
    return isBusy ? BUSY_TICK_MS : TICK_MS;
  }

  async #step(): Promise<void> {
    const { replica, reports, planner } = this.#options;
    planner?.noteAttendance();
    if (!replica.leadership.isLeader) {
      planner?.forget();
      return;
    }
    if (planner !== null) await maybeEndCluster(this.#options, planner.size);
    await this.#keepKeys();
    const repair = nextRepair({ ...replica.status(), reports: reports() });
    if (repair !== null) {
      // mark: membership: a node's new member takes the place of the damaged one
    }
    const step = repair ?? (await planner?.next()) ?? null;
    if (step !== null && !this.#options.scope.isClosed) await this.#take(step);
  }

  /** A failed key update, such as on a full disk, must not block membership changes. */
  async #keepKeys(): Promise<void> {
    const { replica, planner, keys, logger } = this.#options;
    if (keys === null || !replica.hasIntactReplica) return;
    const { appliedIndex, ...status } = replica.status();
    try {
      const nodeIds = (await planner?.members()) ?? allMembers(status).map(nodeIdOf);
      await keys.step(nodeIds, appliedIndex);
    } catch (error) {
      if (!isTrivetError(error)) throw error;
      logger.log("debug", "Failed to update the cluster keys.", { reason: error.message });
    }
  }

  async #take(step: PlanStep): Promise<void> {
    const { replica, logger } = this.#options;
    const { why, ...what } = step;
    logger.log("info", why, what);
    if (step.kind === "transfer-leadership") await replica.leadership.handOver(HAND_OVER_MS, step.to);
    else await replica.members.change(step, CHANGE_TIMEOUT_MS);
  }
}

type RepairInput = PresentMembers & LeaderView;

/**
 * Returns the next step towards one member per node, or null. A node that rejoins is first a learner next to its old voter. Once the
 * learner has caught up, it replaces that voter in a single step, so the cluster never loses a vote.
 *
 * The result depends only on the current state, so any leader can continue where its predecessor stopped.
 */
export function nextRepair(input: RepairInput): PlanStep | null {
  const { voters, outgoing, learners, peers } = input;
  // Only one change may be in progress at a time.
  if (peers === null || outgoing.length > 0) return null;
  const returner = learners.find(
    (learner) => voters.some((voter) => isSameNode(voter, learner)) && hasCaughtUp(learner, input),
  );
  if (returner === undefined) return null;
  return {
    kind: "change-members",
    why: "a node becomes a voter again after rejoining and catching up",
    voters: voters.map((voter) => (isSameNode(voter, returner) ? returner : voter)),
    learners: learners.filter((learner) => learner !== returner),
  };
}

function isSameNode(one: string, other: string): boolean {
  return nodeIdOf(one) === nodeIdOf(other);
}

/** A node sends this when an operator wants it to lead. The leader updates its log and hands over (Raft dissertation, 3.10). */
const LEAD = "cluster/lead";
const TAKE_LEAD_MS = 5_000;

interface LeadTarget extends AskedLeader {
  readonly leadership: Pick<Leadership, "handOver">;
  readonly isVoter: (memberId: string) => boolean;
}

/** Handles requests to take over leadership. Returns a function that removes the handler. */
function answerCandidates(bus: Pick<Transport, "handle">, target: LeadTarget): () => void {
  return bus.handle(LEAD, async (from, body) => {
    const memberId = readAsked(from, body, target);
    if (!target.isVoter(memberId))
      throw new TrivetError(
        "no-vote",
        "Only a voter can become the leader. Voters are chosen automatically by score.",
      );
    await target.leadership.handOver(TAKE_LEAD_MS, memberId);
    return new Uint8Array(0);
  });
}

/** Resolves once this node is the leader. Rejects with `not-elected`, which includes the reason. */
export async function takeLead(
  options: Asker & { readonly memberId: string; readonly leadership: Pick<Leadership, "isLeader" | "wait"> },
): Promise<void> {
  const { leadership, memberId } = options;
  if (leadership.isLeader) return;
  const answer = await askLeaders(options, LEAD, memberId);
  if (answer.kind === "refused") throw notElected(answer.reason);
  try {
    await leadership.wait(() => leadership.isLeader, TAKE_LEAD_MS);
  } catch (cause) {
    throw notElected("it did not win the election", cause);
  }
}

function notElected(reason: string, cause?: unknown): TrivetError {
  return new TrivetError(
    "not-elected",
    `This node did not become the leader: ${reason.replace(/\.$/, "")}.`,
    { cause },
  );
}
