import type { Context } from "../../../platform/async/context.ts";
import { bool } from "../../../platform/encoding/codec.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import type { PlanStep } from "../../placement/plan/plan-types.ts";
import type { Replica } from "../../replica/member/replica.ts";
import { nodeIdOf } from "../../replica/member-id.ts";
import type { Transport } from "../../replica/ports.ts";
import type { KeyRotation } from "../../security/keys/key-rotation.ts";
import { changeFilter } from "../change-filter.ts";
import { handleAsLeader, type MemberRequester, sendToLeader } from "../leader-requests.ts";
import type { PresentMembers } from "../member-sets.ts";
import { announcedFormat } from "../presence.ts";
import { type ClusterPlanner, logFailure } from "./cluster-planner.ts";
import { type ClusterEndOptions, maybeEndCluster } from "./end-cluster.ts";
import { handleJoinRequests } from "./join.ts";
import { LEAVE } from "./leave.ts";
import { hasCaughtUp, type LeaderView } from "./planner-view.ts";

const TICK_MS = 1_000;
/** The tick interval after the members or the objects have changed. It is shorter because one membership change often leads to another. */
const BUSY_TICK_MS = 500;
const CHANGE_TIMEOUT_MS = 10_000;
const HAND_OVER_MS = 2_000;
/** The leader's timeout for a join. It is shorter than the joining node's timeout, so that the node still learns why the join failed. */
const JOIN_TIMEOUT_MS = 8_000;

interface ControllerOptions extends Context, Pick<ClusterEndOptions, "writes" | "clusterId"> {
  readonly replica: Replica;
  readonly store: { readonly format: number };
  /** Returns the status reports that the other members sent to this leader; see `MemberReports`. */
  readonly reports: () => LeaderView["reports"];
  /** See `ClusterPlannerOptions`. */
  readonly objectsVersion: () => number;
  /** Returns a string that changes whenever the membership may need attention; see `Member.version`. */
  readonly version: () => string;
  readonly planner: ClusterPlanner;
  readonly keys: KeyRotation;
  readonly bus: Pick<Transport, "handle"> & ClusterEndOptions["bus"];
}

/**
 * While this node is the leader, moves the cluster step by step towards the desired membership. If a node has rejoined as a new member,
 * replacing its old member comes before the planner's steps. This function also handles the requests to join, leave and lead.
 */
export function controlMembership(options: ControllerOptions): void {
  const { replica, objectsVersion, scope, logger } = options;
  handleRequests(options);
  const hasWork = changeFilter(options.clock);
  let lastVersion = 0;
  const tick = async (): Promise<number> => {
    // Never skip a tick while a node is lost, because no event signals the end of that node's grace period.
    if (!hasWork(options.version()) && !options.planner.hasLostNodes) return TICK_MS;
    // If a step fails, the next tick continues from the resulting state, on this leader or on the next one.
    await takeNextStep(options).catch(logFailure(logger, "Failed to change the cluster membership."));
    const version = replica.raft.configurationIndex + objectsVersion();
    const isBusy = replica.leadership.isLeader && version !== lastVersion;
    lastVersion = version;
    return isBusy ? BUSY_TICK_MS : TICK_MS;
  };
  scope.every(TICK_MS, tick, BUSY_TICK_MS);
}

function handleRequests({ replica, store, planner, keys, bus, clusterId, scope }: ControllerOptions): void {
  const target = { clusterId, leadsIn: (term: number) => replica.leadership.leadsIn(term) };
  scope.defer(
    handleJoinRequests(bus, {
      ...target,
      members: () => replica.status(),
      isActive: (member) =>
        replica.status().peers?.some((peer) => peer.member === member && peer.isActive) === true,
      isRetired: (member) => replica.members.isRetired(member),
      isTooOld: (nodeId) => {
        const presence = bus.peers().get(nodeId)?.presence;
        return presence ? announcedFormat(presence) < store.format : false;
      },
      changeMembers: (members) => replica.members.change(members, JOIN_TIMEOUT_MS),
      admit: async (nodeId) => {
        await keys.requireUncompromisedKey();
        await planner.admit(nodeId);
      },
    }),
  );
  scope.defer(handleAsLeader(bus, target, LEAD, (_, memberId) => giveLead(replica, memberId)));
  const release = async (nodeId: string) => bool.encode(await planner.release(nodeId));
  scope.defer(handleAsLeader(bus, target, LEAVE, release));
}

async function takeNextStep(options: ControllerOptions): Promise<void> {
  const { replica, reports, planner, scope, logger } = options;
  planner.trackPresence();
  if (!replica.leadership.isLeader) return planner.forget();
  await maybeEndCluster(options, planner.size);
  // A failed key update, such as on a full disk, must not block membership changes.
  await updateKeys(options).catch(logFailure(logger, "Failed to update the cluster keys."));
  const repair = nextRepair({ ...replica.status(), reports: reports() });
  if (repair !== null) {
    // mark: membership: a node's new member takes the place of the damaged one
  }
  const step = repair ?? (await planner.next());
  if (step === null || scope.isClosed) return;
  const { why, ...what } = step;
  logger.log("info", why, what);
  if (step.kind === "transfer-leadership") await replica.leadership.handOver(HAND_OVER_MS, step.to);
  else await replica.members.change(step, CHANGE_TIMEOUT_MS);
}

async function updateKeys({ replica, planner, keys, objectsVersion }: ControllerOptions): Promise<void> {
  if (!replica.hasIntactReplica) return;
  await keys.step(await planner.members(), objectsVersion());
}

type RepairInput = PresentMembers & LeaderView;

/**
 * Returns the next step in replacing a rejoined node's old member, or null. The node's new member starts as a learner, while its old member
 * is still a voter. Once the learner has caught up, it replaces that voter in a single step, so the cluster never loses a vote.
 *
 * The result depends only on the current state, so any leader can continue where its predecessor stopped.
 */
export function nextRepair(input: RepairInput): PlanStep | null {
  const { voters, outgoing, learners, peers } = input;
  // Only one change may be in progress at a time.
  if (peers === null || outgoing.length > 0) return null;
  const rejoined = learners.find(
    (learner) => voters.some((voter) => isSameNode(voter, learner)) && hasCaughtUp(learner, input),
  );
  if (rejoined === undefined) return null;
  return {
    kind: "change-members",
    why: "a node becomes a voter again after rejoining and catching up",
    voters: voters.map((voter) => (isSameNode(voter, rejoined) ? rejoined : voter)),
    learners: learners.filter((learner) => learner !== rejoined),
  };
}

function isSameNode(one: string, other: string): boolean {
  return nodeIdOf(one) === nodeIdOf(other);
}

/** A node sends this when an operator wants it to lead. The leader catches the node up, then hands over (Raft dissertation, 3.10). */
const LEAD = "cluster/lead";
const TAKE_LEAD_MS = 5_000;

async function giveLead(replica: Replica, memberId: string): Promise<Uint8Array> {
  if (!replica.status().voters.includes(memberId))
    throw new TrivetError(
      "failed",
      "Only a voter can become the leader. Voters are chosen automatically by score.",
    );
  await replica.leadership.handOver(TAKE_LEAD_MS, memberId);
  return new Uint8Array(0);
}

/** Resolves once this node is the leader. Rejects with `not-elected`, which includes the reason. */
export async function takeLead(options: MemberRequester): Promise<void> {
  const { leadership, memberId } = options;
  if (leadership.isLeader) return;
  const response = await sendToLeader(options, LEAD, memberId);
  if (response.kind === "refused") throw notElected(response.reason);
  await leadership
    .wait(() => leadership.isLeader, TAKE_LEAD_MS)
    .catch((cause: unknown) => {
      throw notElected("it did not win the election", cause);
    });
}

function notElected(reason: string, cause?: unknown): TrivetError {
  const message = `This node did not become the leader: ${reason.replace(/\.$/, "")}.`;
  return new TrivetError("not-elected", message, { cause });
}
