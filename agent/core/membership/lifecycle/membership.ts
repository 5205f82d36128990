import { Waiters } from "../../../platform/async/waiters.ts";
import { type Clock, pause, withWallTime } from "../../../platform/clock.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import { type Datastore, routedDatastore, type Servers } from "../../datastore/datastore.ts";
import type { ObjectsService } from "../../datastore/objects-service.ts";
import { clusterObjects } from "../../datastore/services/services.ts";
import type { ScoreCard } from "../../placement/score-note.ts";
import { Deadline } from "../../replica/deadline.ts";
import { stopping } from "../../replica/sql-errors.ts";
import type { JoinToken } from "../../security/keys/join-tokens.ts";
import { KeyManager } from "../../security/keys/key-manager.ts";
import type { AgentScore, AgentStatus } from "../../status/agent-status.ts";
import { describeHealth } from "../../status/health.ts";
import { describeReplaced, findNodeProblems } from "../../status/node-problems.ts";
import type { Problem } from "../../status/problems.ts";
import type { Services } from "../../status/service.ts";
import { buildStatus } from "../build-status.ts";
import { changeFilter } from "../change-filter.ts";
import { announcedSize, isOtherThan, reachableSuccessor, warnOfOtherClusters } from "../cluster-merge.ts";
import { ClusterNodes } from "../controller/cluster-nodes.ts";
import {
  type Departure,
  type Removal,
  removeNode,
  untilReleased,
  warnOfDeparture,
} from "../controller/leave.ts";
import { takeLead } from "../controller/membership-controller.ts";
import type { Damage } from "../data/open-storage.ts";
import { findKept } from "../data/quarantine.ts";
import { allMembers, findIncarnations } from "../member-sets.ts";
import { buildPresence } from "../presence.ts";
import { ABSENCES, AbsenceWatch } from "./absence-watch.ts";
import type { Member } from "./member.ts";
import { NodeLifecycle, type NodeLifecycleOptions } from "./node-lifecycle.ts";
import { startNodeSearch } from "./node-search.ts";
import { type History, type Recovered, Recovery, type RecoveryPlan } from "./recovery.ts";

/** The interval at which this node checks its state for changes. Conditions such as a stuck database arise without any event. */
const TICK_MS = 1_000;

/** How long after startup this node may need to discover all running nodes. `remove` is refused until then. */
const DISCOVERY_MS = 10_000;

/** The longest that the removal of a stolen node waits for this node to start ignoring it. Only a slow disk causes a wait. */
const SILENCE_MS_MAX = 5_000;
const SILENCE_POLL_MS = 50;

const SALVAGE_FIRST =
  "Its card may have acknowledged writes that the site lacks. Before you destroy it, run `trivet node salvage FILE --from DIR` on its data directory.";

interface MembershipOptions extends NodeLifecycleOptions {
  readonly node: Pick<AgentStatus["node"], "name" | "broker"> & { readonly version: string };
  readonly clusterName: string;
  /** The join token that this node was started with, if any. */
  readonly token: JoinToken | null;
  readonly scoreCard: Pick<ScoreCard, "report" | "note">;
  /** URLs at which others reach the broker of this node. */
  readonly brokers: () => readonly string[];
  /** Node names from the cluster's records, by node ID, because an offline node cannot announce its name. Empty until first loaded. */
  readonly names: () => ReadonlyMap<string, string>;
  /** Called when the node has left its cluster permanently, so the agent can exit. */
  readonly onLeft: () => void;
  /** Services may be added until `start`. */
  readonly services: Services;
}

/** This node's interface to its cluster: the status, the route to the data, and the operator's membership commands. */
export class Membership {
  /** Routes each request to the local replica or to another node's. Without a cluster, a request waits for one until its deadline. */
  readonly datastore: Datastore = routedDatastore((deadline) => this.#servers ?? this.#whenServed(deadline));
  /** See `Member.clusterClock`. While no member runs, this is the box's own clock. */
  readonly clusterClock: Clock;
  readonly #objects: ObjectsService;
  readonly #options: MembershipOptions;
  readonly #lifecycle: NodeLifecycle;
  readonly #recovery: Recovery;
  readonly #absences: AbsenceWatch;
  readonly #search: ReturnType<typeof startNodeSearch>;
  readonly #waiters: Waiters;
  /** When each other cluster with the same name was first seen, by cluster ID; see `warnOfOtherClusters`. */
  readonly #otherClustersMs = new Map<string, number | null>();
  readonly keys: KeyManager;
  #leaving: Promise<Departure> | null = null;
  #isCheckingSuccessor = false;
  #hasLeader = false;

  constructor(options: MembershipOptions) {
    this.#options = options;
    const { scope, clock } = options;
    this.clusterClock = withWallTime(clock, () => (this.#lifecycle.member?.clusterClock ?? clock).wallMs());
    this.#waiters = new Waiters(clock);
    scope.defer(() => this.#waiters.fail(stopping()));
    this.#objects = clusterObjects(this.datastore, clock);
    const ignoresLeader = (nodeId: string): boolean => this.#absences.mustIgnore(nodeId);
    this.#lifecycle = new NodeLifecycle({ ...options, ignoresLeader }, () => {
      this.#waiters.changed();
      this.#announce();
    });
    this.#recovery = new Recovery({ ...options, lifecycle: this.#lifecycle });
    this.#absences = new AbsenceWatch({
      ...options,
      lifecycle: this.#lifecycle,
      objects: this.#objects,
      wallMs: () => this.clusterClock.wallMs(),
    });
    options.services.add(ABSENCES, this.#absences);
    this.#search = startNodeSearch(options);
    const { clusterName: cluster, data } = options;
    this.keys = new KeyManager({
      ...options,
      cluster,
      objects: this.#objects,
      clusterId: () => data.clusterId,
      onChange: () => this.#announce(),
    });
  }

  /** Resumes, founds or joins a cluster. Resolves once the node is a member. Rejects with `stopping` if the scope closes first. */
  async start(): Promise<void> {
    await this.#followHost();
    const begun = this.#lifecycle.begin();
    // Start ticking only after calling `begin`, because a tick may cancel the attempt that `begin` starts.
    const hasWork = changeFilter(this.#options.clock);
    this.#options.scope.every(TICK_MS, () => this.#tick(hasWork), "now");
    await begun;
  }

  /** The running member. Null if there is none, or if it is about to stop because its data is damaged. */
  get #present(): Member | null {
    const { member, damage } = this.#lifecycle;
    return damage === null ? member : null;
  }

  /** Builds the status from local knowledge, without waiting. It lacks the services' problems, because the services need it to find those. */
  status(): AgentStatus {
    return this.#buildStatus(this.#nodeProblems(), []);
  }

  /** Like `status`, with the problems of all services. This is the status that people and monitoring tools get. */
  fullStatus(): AgentStatus {
    return this.#buildStatus(this.#nodeProblems(), this.#options.services.problems());
  }

  #buildStatus(nodeProblems: readonly Problem[], serviceProblems: readonly Problem[]): AgentStatus {
    const { node, clusterName, expect, data, bus, services } = this.#options;
    return buildStatus({
      node: { ...node, ...services.urls },
      identity: { id: data.identity.nodeId, memberId: data.memberId },
      uptimeMs: this.#lifecycle.upMs,
      clusterName,
      clusterId: data.clusterId,
      expect,
      size: this.#present?.openCluster?.size ?? announcedSize(bus.peers(), data.clusterId),
      nodeProblems,
      serviceProblems: [...(this.#present?.comparisonProblems ?? []), ...serviceProblems],
      etcdSize: this.#lifecycle.member?.etcdSize,
      replica: this.#present?.replica.status() ?? null,
      peers: bus.peers(),
      names: this.#options.names(),
      awayMs: (nodeId) => bus.awayMs(nodeId),
      decision: this.#present?.planner.decision ?? [],
      links: bus.links(),
      keyMismatches: bus.keyMismatches(),
      keys: this.keys.status,
    });
  }

  /** Builds the score report from local knowledge, without waiting. */
  score(): AgentScore {
    const { node, data, scoreCard } = this.#options;
    return { node: { id: data.identity.nodeId, name: node.name }, ...scoreCard.report };
  }

  /** Transfers leadership before the API closes, so that no write has to wait for an election. */
  async handOver(): Promise<void> {
    await this.#lifecycle.member?.handOver();
  }

  /**
   * Leaves the cluster permanently. Once other nodes have taken over and the keys are erased, calls `onLeft` and resolves. Rejects with
   * `last-node`, `no-cluster` or `not-drained` if the node cannot leave. Rejects with `leaving` after `timeoutMs`, but
   * keeps trying in the background.
   */
  leave(timeoutMs: number): Promise<Departure> {
    this.#leaving ??= this.#leave().catch((error: unknown) => {
      this.#leaving = null;
      throw error;
    });
    return new Deadline(this.#options.clock, timeoutMs).race(this.#leaving, stillLeaving);
  }

  /** Makes this node the leader. Rejects with `not-elected` or `no-cluster`. */
  async lead(): Promise<void> {
    await takeLead(this.#asRequester());
  }

  /** See `removeNode`. Rejects with `busy` shortly after startup, when this node may not have discovered all others. */
  async remove(node: string, { isStolen, isForced, prepare }: Removal): Promise<Departure> {
    const { bus, data, clock } = this.#options;
    if (this.#lifecycle.upMs < DISCOVERY_MS) throw justStarted();
    const nodes = new ClusterNodes(this.#objects);
    const silence = async (nodeId: string): Promise<boolean> => {
      if (!(await nodes.silence(nodeId))) return false;
      // Wait until the silenced node appears to be down. Otherwise the planner would recreate its record after the removal.
      const deadline = new Deadline(clock, SILENCE_MS_MAX);
      while (bus.peers().get(nodeId)?.up === true && !deadline.hasPassed)
        await pause(clock, SILENCE_POLL_MS, this.#options.scope.signal);
      return true;
    };
    const ownNodeId = data.identity.nodeId;
    const search = isStolen || isForced ? undefined : this.#search;
    const cluster = { nodes, peers: bus.peers(), ownNodeId, silence: isStolen ? silence : null, search };
    const { nodeId, name } = await removeNode(node, { ...cluster, prepare });
    const doubts = await this.#absences.dismiss(nodeId);
    const warnings = [doubts.length > 0 && SALVAGE_FIRST, this.#warnOfDeparture(nodeId)];
    return { nodeId, name, warning: warnings.filter(Boolean).join(" ") || null };
  }

  /** Ends the report that `node` may have writes that the site lacks. Rejects with `not-found`, and like `ObjectsService`. */
  async dismiss(node: string): Promise<void> {
    if ((await this.#absences.dismiss(node)).length > 0) return;
    const message = `The site misses no writes of a node named ${JSON.stringify(node)}. See \`trivet status\`.`;
    throw new TrivetError("not-found", message);
  }

  /** Writes the tables of the replica that this node has last set aside to `path`. Rejects like `salvageReplica`. */
  async salvage(path: string): Promise<void> {
    const { data, diskWatch, storage } = this.#options;
    const from = await findKept(data.path);
    if (from === null)
      throw new TrivetError(
        "not-found",
        "This node has set no data aside. Ask the box that `trivet status` names.",
      );
    await storage.salvage(from, path, diskWatch.watermarkBytes);
  }

  /**
   * Recovers from a lost quorum: the cluster continues with this node's data and no other member. Returning nodes join as new members. The
   * data is backed up first. Rejects with `not-lost` while a majority of the voters is online. May also reject with `no-cluster`, `damaged`
   * or an error from `Recovery.run`.
   *
   * If this node's log conflicts with the leader's, `kept` must select the history to keep, or the call rejects with `two-histories`.
   */
  async recover(kept: History | null): Promise<Recovered> {
    const { clusterId, isForked } = await this.#requireRecoverable(kept);
    if (kept === "others") return this.#recovery.adoptOthers(clusterId);
    return this.#recovery.run(clusterId, isForked);
  }

  /** Resolves with what `recover` would give up, and changes nothing. Rejects like `recover`, but does not ask the other nodes. */
  async planRecovery(kept: History | null): Promise<RecoveryPlan> {
    const { member } = await this.#requireRecoverable(kept);
    const { node, members } = this.status();
    const lost = members.filter(({ reachable }) => !reachable);
    return {
      nodeId: node.id,
      node: node.name,
      lastWriteMs: member.localData.wallMs,
      lost: lost.map(({ name, nodeId }) => name || nodeId.slice(0, 8)),
    };
  }

  async #requireRecoverable(kept: History | null) {
    const { clusterId } = this.#options.data;
    const { damage } = this.#lifecycle;
    const member = this.#present;
    if (damage !== null) throw damaged(damage);
    if (clusterId === null || member === null) throw noCluster();
    const isForked = member.replica.state.fault === "forked";
    if (isForked && kept === null) throw await this.#recovery.twoHistories();
    const { failuresTolerated, health } = this.status().cluster;
    if (!isForked && (failuresTolerated >= 0 || kept === "others")) throw notLost(health);
    return { clusterId, member, isForked };
  }

  async #leave(): Promise<Departure> {
    const { data, clock, random, logger, services, onLeft } = this.#options;
    const requester = this.#asRequester();
    const { member, clusterId } = requester;
    const isPresent = (): boolean => this.#present === member;
    const release = () => untilReleased({ ...requester, planner: member.planner, isPresent, clock });
    const retire = async (): Promise<void> => {
      const quarantine = await data.retire(random);
      const message = "This node has left its cluster, and has erased its keys. Stopping the agent.";
      logger.log("info", message, { cluster: clusterId, quarantine });
    };
    const warning = this.#warnOfDeparture(requester.nodeId);
    await services.leaveWith(() => this.#lifecycle.leave(release, retire));
    onLeft();
    return { nodeId: requester.nodeId, name: this.#options.node.name, warning };
  }

  #warnOfDeparture(nodeId: string): string | null {
    const { bus, scoreCard } = this.#options;
    return warnOfDeparture(nodeId, this.status(), scoreCard.note, bus.peers());
  }

  /** Returns the options for sending a request to this member's leader. Throws `no-cluster` if no member is running. */
  #asRequester() {
    const { data, bus, scope } = this.#options;
    const { clusterId, memberId, identity } = data;
    const member = this.#present;
    if (clusterId === null || member === null) throw noCluster();
    const { leadership } = member.replica;
    return { bus, nodeId: identity.nodeId, clusterId, memberId, member, leadership, signal: scope.signal };
  }

  /** Moves this node to the cluster that issued its join token, and quarantines the node's old data. */
  async #followHost(): Promise<void> {
    const { data, keys, random, logger } = this.#options;
    const { host } = keys;
    if (host === null || !isOtherThan(data.clusterId, host)) return;
    const left = data.clusterId;
    const quarantine = await data.beginIncarnation(random, { leavesCluster: true, follows: host });
    const message =
      "Switching to the cluster that issued the join token. This node's old data was quarantined.";
    logger.log("warn", message, { cluster: host, left, quarantine });
  }

  /** Moves this node to another cluster if a recovery has replaced its current cluster, or if `NodeLifecycle.isOrphan` is true. */
  async #maybeFollow(): Promise<void> {
    const { data, bus, random, logger } = this.#options;
    if (data.clusterId === null || this.#isCheckingSuccessor) return;
    const successor = reachableSuccessor(bus.peers(), data.clusterId);
    if (successor !== null) {
      // Presence may be stale, so wait for a quorum of the recovered cluster to respond before this node quarantines its data.
      this.#isCheckingSuccessor = true;
      const hasQuorum = await this.#lifecycle.isExpendable(successor).finally(() => {
        this.#isCheckingSuccessor = false;
      });
      if (!hasQuorum) return;
      const why = "The cluster was recovered on another node. Joining the recovered cluster.";
      await this.#lifecycle.change(why, async () => {
        const quarantine = await data.beginIncarnation(random, { leavesCluster: true, follows: successor });
        logger.log("warn", "Quarantined this node's old data.", { successor, quarantine });
      });
    } else if (this.#lifecycle.isOrphan) await this.#lifecycle.clusterEnded();
  }

  /** Null while this node cannot serve requests. */
  get #servers(): Servers | null {
    return this.#lifecycle.damage === null && !this.#options.scope.isClosed ? this.#lifecycle.servers : null;
  }

  /** Resolves once the node belongs to a cluster. */
  async #whenServed(deadline: Deadline): Promise<Servers> {
    const { damage } = this.#lifecycle;
    if (damage !== null) throw damaged(damage);
    await this.#waiters.until(
      () => this.#lifecycle.member !== null,
      deadline.remainingMs,
      () => new TrivetError("no-leader", `The request was not executed: ${describeHealth(this.status())}`),
    );
    const { servers } = this.#lifecycle;
    if (servers === null) throw stopping();
    return servers;
  }

  /** Announces this node's state, and reacts to the other nodes' state. Skips most ticks while there is a leader and nothing changes. */
  #tick(hasWork: (inputs: string) => boolean): void {
    const { bus, data, scope, logger } = this.#options;
    const own = this.#ownState();
    if (!hasWork(JSON.stringify([this.#present?.version, own])) && this.#hasLeader) return;
    this.#announce(own);
    this.keys.tick(this.#hasLeader);
    warnOfOtherClusters(this.#options, bus.peers(), data.clusterId, this.#otherClustersMs);
    this.#recordMembers().catch((error: unknown) => {
      // The disk may be full. The next tick retries.
      logger.log("debug", "Failed to save the membership state.", { reason: error });
    });
    scope.spawn(this.#maybeFollow());
  }

  /** Saves whether the cluster has other members, because the next start may be unable to read the log. Also prunes quarantined data. */
  async #recordMembers(): Promise<void> {
    const { data } = this.#options;
    const { member } = this.#lifecycle;
    const status = member?.replica.status();
    if (status === undefined) return;
    const members = allMembers(status);
    if (members.length > 0) await data.recordOtherMembers(members.some((each) => each !== data.memberId));
    // The rejoin is complete once this node's previous member ID has left the configuration.
    const ours = findIncarnations(status, data.identity.nodeId);
    if (ours.length === 1 && ours[0] === data.memberId) await data.finishRejoin();
    if (!data.isRejoining && member?.replica.hasIntactReplica === true) await data.pruneQuarantine();
  }

  /** Builds the status, passes it to the services, and announces this node's presence. */
  #announce({ nodeProblems, ...announced } = this.#ownState()): void {
    const { bus, services } = this.#options;
    const status = this.#buildStatus(nodeProblems, services.problems());
    this.#hasLeader = status.raft.leader !== null;
    services.onStatus(status);
    bus.announce(buildPresence(status, nodeProblems, announced));
  }

  #ownState() {
    const { scoreCard, data, keys, services } = this.#options;
    return {
      placement: scoreCard.note,
      cluster: this.#present?.openCluster ?? null,
      isAbsent: data.clusterId !== null && this.#present === null,
      keys: keys.report,
      banned: keys.ring.revoked,
      founding: this.#lifecycle.foundingIntent,
      baseline: this.#present?.baseline ?? null,
      services: services.presence(),
      nodeProblems: this.#nodeProblems(),
    };
  }

  #nodeProblems(): readonly Problem[] {
    const { node, data, diskWatch, bus, services, clock } = this.#options;
    const { member, damage } = this.#lifecycle;
    const own = findNodeProblems({
      name: node.name,
      duplicate: bus.duplicate,
      damage,
      isRejoining: data.isRejoining,
      disk: diskWatch,
      replica: member?.replica.status() ?? null,
      time: member?.time ?? null,
      exceededQuota: member?.exceededQuota ?? null,
    });
    const { diverged } = data;
    const replaced = diverged
      ? describeReplaced(node.name, diverged.path, clock.wallMs() - diverged.keptWallMs)
      : [];
    return [...own, ...replaced, ...services.nodeProblems(node.name)];
  }
}

function damaged({ error, waitsFor }: Damage): TrivetError {
  return new TrivetError(
    "damaged",
    `The request was not executed: this node has corrupt data and is waiting for a snapshot (${waitsFor}). Use another node.`,
    { cause: error },
  );
}

function justStarted(): TrivetError {
  return new TrivetError(
    "busy",
    "This node has just started and is still discovering the others. Nothing was changed. Try again in a few seconds.",
  );
}

function noCluster(): TrivetError {
  return new TrivetError(
    "no-cluster",
    "This node is not active in a cluster. Nothing was changed. See `trivet status`.",
  );
}

function notLost(health: string): TrivetError {
  return new TrivetError(
    "not-lost",
    `No recovery is needed: a majority of the voters is online (${health}). Nothing was changed.`,
  );
}

function stillLeaving(): TrivetError {
  return new TrivetError(
    "leaving",
    "The node is still handing over its data, and will stop automatically when done. Run the command again to keep waiting.",
  );
}
