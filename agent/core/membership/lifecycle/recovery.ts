import { formatTimeStamp } from "../../../platform/clock.ts";
import { bool, struct, text, uint } from "../../../platform/encoding/codec.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import type { Peer } from "../../bus/mesh/peer-table.ts";
import { nodeIdOf } from "../../replica/member-id.ts";
import { newSuccessorId, reachableSuccessor } from "../cluster-merge.ts";
import { announcedLeaders, requireSameCluster } from "../leader-requests.ts";
import { allMembers } from "../member-sets.ts";
import { peersIn } from "../presence.ts";
import type { LocalData } from "./member.ts";
import type { NodeLifecycle, NodeLifecycleOptions } from "./node-lifecycle.ts";

/**
 * `trivet recover` restores a cluster that has lost its quorum:
 * 1. The recovering node sends its last log position to every reachable node in a `cluster/may-recover` request.
 * 2. Each node replies whether it has newer data. A node without newer data promises not to start its own recovery for a while.
 * 3. The recovering node backs up its data, takes a new cluster ID (see `newSuccessorId`), and makes itself the only member.
 * 4. The other nodes see the new cluster, quarantine their data, and join that cluster.
 */
const MAY_RECOVER = "cluster/may-recover";
const REQUEST = struct({ clusterId: text, term: uint, index: uint });
/** Asks a node for the index of its last log entry. */
const LAST_INDEX = "cluster/last-index";
const REQUEST_TIMEOUT_MS = 3_000;
/** For this long after startup, recovery is refused unless `isChosen` is set. The network may come up late, and elections take time. */
const STARTUP_MS = 30_000;
/**
 * After agreeing to another node's recovery, a node refuses to start its own for this long, because two independently recovered clusters
 * would never merge. This is enough time for the other node to announce its new cluster.
 */
const PROMISE_MS = 60_000;

/** The operator's choice of which history to keep when this node's log conflicts with the leader's. */
export const HISTORIES = ["own", "others"] as const;
export type History = (typeof HISTORIES)[number];

export interface Recovered {
  readonly clusterId: string;
  /** The path of the backup of this node's previous data. */
  readonly backup: string;
}

/** What a recovery would keep, and what it would give up. */
export interface RecoveryPlan {
  /** The id and the name of the node whose data would be kept. */
  readonly nodeId: string;
  readonly node: string;
  /** The cluster's time at the last write that this node has applied. */
  readonly lastWriteMs: number;
  /** The names of the members that are unreachable. */
  readonly lost: readonly string[];
}

type RecoveryOptions = NodeLifecycleOptions & { readonly lifecycle: NodeLifecycle };

export class Recovery {
  readonly #options: RecoveryOptions;
  #isRunning = false;
  #promiseEndMs = Number.NEGATIVE_INFINITY;

  constructor(options: RecoveryOptions) {
    this.#options = options;
    const { scope, bus, lifecycle } = options;
    scope.defer(bus.handle(MAY_RECOVER, (_from, body) => this.#respond(body)));
    scope.defer(bus.handle(LAST_INDEX, async () => uint.encode(lifecycle.member?.localData.index ?? 0)));
  }

  /**
   * Continues the cluster with this node's data and no other member. Resolves with the new cluster ID and the backup path. `isChosen` means
   * that the operator has chosen this node's history, so the other nodes are not checked for a leader or for newer data.
   *
   * Rejects with `unusable-replica`, `better-replica`, `silent-replica`, `unheard-nodes`, `recovering`, `not-lost`,
   * `no-backup-space`, `busy` or a disk error. Nothing has changed in that case.
   */
  async run(clusterId: string, isChosen: boolean): Promise<Recovered> {
    const { lifecycle, data, random, clock, diskWatch } = this.#options;
    const { member } = lifecycle;
    const own = member?.localData;
    if (own === undefined || !own.isUsable || data.isRejoining)
      throw unusableReplica(member?.isBlank === true);
    if (this.#isRunning || clock.nowMs() < this.#promiseEndMs) throw recovering();
    if (lifecycle.upMs < STARTUP_MS && !isChosen) throw justStarted();
    this.#isRunning = true;
    try {
      if (!isChosen) await this.#assertNoAlternative(clusterId, own);
      const next = newSuccessorId(clusterId, random);
      const why = "Recovering the cluster with this node as its only voter.";
      const backup = await lifecycle.change(why, async () => {
        const { freeBytes, watermarkBytes } = diskWatch;
        const path = await data.backUp((freeBytes ?? Number.POSITIVE_INFINITY) - watermarkBytes);
        // Check again: the backup may have taken so long that the other nodes have continued without this one.
        if (!isChosen) await this.#assertNoAlternative(clusterId, own);
        await data.succeed(next);
        return path;
      });
      if (backup === null) throw busyChanging();
      return { clusterId: next, backup };
    } finally {
      this.#isRunning = false;
    }
  }

  /** Quarantines this node's data and rejoins as a new member. Rejects with `no-quorum` or `busy` without changing anything. */
  async adoptOthers(clusterId: string): Promise<Recovered> {
    const { lifecycle, data, random } = this.#options;
    if (!(await lifecycle.isExpendable(clusterId))) throw noOthers();
    const why = "Replacing this node's diverged data with the other nodes' data.";
    const backup = await lifecycle.change(why, () => data.beginIncarnation(random, { isKept: true }));
    if (backup === null) throw busyChanging();
    return { clusterId, backup };
  }

  /** Builds the error that gives the operator the facts for choosing between two histories. */
  async twoHistories(): Promise<TrivetError> {
    const { bus, lifecycle, data, scope } = this.#options;
    const { member } = lifecycle;
    const [led] = data.clusterId === null ? [] : announcedLeaders(bus.peers(), data.clusterId);
    let others = "The other nodes have no leader";
    if (led !== undefined) {
      const options = { timeoutMs: REQUEST_TIMEOUT_MS, signal: scope.signal };
      const position = await bus.request(led.leader, LAST_INDEX, new Uint8Array(0), options).then(
        (body) => `is at entry ${uint.decode(body)}`,
        () => "did not respond",
      );
      others = `The leader (${bus.peers().get(led.leader)?.presence?.name || led.leader.slice(0, 8)}) ${position}`;
    }
    const until = formatTimeStamp(member?.localData.wallMs ?? 0);
    return new TrivetError(
      "two-histories",
      `The logs conflict because a disk lost writes. This node is at entry ${member?.localData.index ?? 0}, written at ${until}. ${others}. Nothing was changed. Run \`trivet recover\` with --keep own or --keep others. The data that you do not keep is quarantined.`,
    );
  }

  async #respond(body: Uint8Array): Promise<Uint8Array> {
    const { data, lifecycle, clock } = this.#options;
    const { clusterId, term, index } = REQUEST.decode(body);
    requireSameCluster(clusterId, data.clusterId);
    if (this.#isRunning) throw recovering();
    const { member, damage } = lifecycle;
    if (member === null && damage === null)
      throw new TrivetError("not-serving", "This node is starting and has not loaded its data yet.");
    const own = damage === null ? member?.localData : undefined;
    // The asking node can repair this one, whose log then saves the writes that a recovery would give up.
    if (member?.replica.state.fault === "empty" && !isBeyond(member.replica.raft.base, { term, index }))
      throw new TrivetError(
        "not-serving",
        "This node is about to download a snapshot, and will then elect a leader.",
      );
    const hasMore = own?.isUsable === true && isBeyond(own, { term, index });
    if (!hasMore) this.#promiseEndMs = clock.nowMs() + PROMISE_MS;
    return bool.encode(hasMore);
  }

  /** Rejects if the cluster has a leader, was already recovered, or has a node that may hold newer data. */
  async #assertNoAlternative(clusterId: string, own: LocalData): Promise<void> {
    const { bus, lifecycle } = this.#options;
    if (reachableSuccessor(bus.peers(), clusterId) !== null) throw recovering();
    if (announcedLeaders(bus.peers(), clusterId).length > 0) throw stillHasLeader();
    // A member with another key cannot be asked, but may have newer data. Ignore non-members, since anyone can send undecryptable messages.
    const { member } = lifecycle;
    const members = member === null ? [] : allMembers(member.replica.raft.configuration).map(nodeIdOf);
    const mismatch = bus.keyMismatches().find((nodeId) => members.includes(nodeId));
    if (mismatch !== undefined) throw keyMismatch(mismatch);
    const body = REQUEST.encode({ clusterId, term: own.term, index: own.index });
    await Promise.all(peersIn(bus.peers(), clusterId).map((peer) => this.#assertNoBetter(peer, body)));
  }

  async #assertNoBetter({ nodeId, presence }: Peer, body: Uint8Array): Promise<void> {
    const name = presence?.name || nodeId.slice(0, 8);
    const options = { timeoutMs: REQUEST_TIMEOUT_MS, signal: this.#options.scope.signal };
    try {
      const hasMore = bool.decode(await this.#options.bus.request(nodeId, MAY_RECOVER, body, options));
      if (hasMore) throw betterReplica(name, presence?.api ?? null);
    } catch (error) {
      throw isTrivetError(error) && error.code !== "better-replica" ? silentReplica(name, error) : error;
    }
  }
}

/** Compares log positions as Raft elections do (Raft 5.4.1). */
function isBeyond(one: Pick<LocalData, "term" | "index">, other: Pick<LocalData, "term" | "index">): boolean {
  return one.term > other.term || (one.term === other.term && one.index > other.index);
}

function noOthers(): TrivetError {
  return new TrivetError(
    "no-quorum",
    "Could not confirm that a quorum of the other nodes has the data. Nothing was changed. Bring those nodes back online, then try again.",
  );
}

function unusableReplica(isBlank: boolean): TrivetError {
  const remedy = isBlank
    ? "Run the command on another node. If no node has data, stop this agent, empty its data directory and start the agent again"
    : "Run the command on another node, or restore a node's data";
  return new TrivetError(
    "unusable-replica",
    `This node has no usable replica to recover from. Nothing was changed. ${remedy}.`,
  );
}

function justStarted(): TrivetError {
  return new TrivetError(
    "busy",
    `This node started less than ${STARTUP_MS / 1_000} s ago and may not have found the others yet. Nothing was changed. Try again in half a minute.`,
  );
}

function stillHasLeader(): TrivetError {
  return new TrivetError(
    "not-lost",
    "The cluster still has a leader. Nothing was changed. Run `trivet status` on the leader.",
  );
}

function keyMismatch(nodeId: string): TrivetError {
  return new TrivetError(
    "unheard-nodes",
    `Node ${nodeId.slice(0, 8)} uses a different cluster key. Nothing was changed. If \`trivet status\` on that node shows a healthy cluster, this node was removed: run \`trivet token create --join\` there to rejoin. Otherwise, give all nodes the same key.`,
  );
}

function recovering(): TrivetError {
  return new TrivetError(
    "recovering",
    "A recovery is already in progress. Nothing was changed. Check `trivet status` in a minute.",
  );
}

function busyChanging(): TrivetError {
  return new TrivetError(
    "busy",
    "This node is busy with another membership change. Nothing was changed. Check `trivet status`, then try again.",
  );
}

function betterReplica(name: string, api: string | null): TrivetError {
  const where = api === null ? "there" : `there: trivet recover --api ${api}`;
  return new TrivetError(
    "better-replica",
    `${name} has newer data than this node. Nothing was changed. Run the command ${where}\nWith --site, add --node ${name}.`,
  );
}

function silentReplica(name: string, cause: TrivetError): TrivetError {
  return new TrivetError(
    "silent-replica",
    `${name} is online, but could not be checked for newer data (${cause.message}). Nothing was changed. Try again. If this persists, stop the agent on ${name} first.`,
    { cause },
  );
}
