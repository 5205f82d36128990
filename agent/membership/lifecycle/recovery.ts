import type { Bus } from "../../bus/bus.ts";
import type { Peer } from "../../bus/mesh/peer-table.ts";
import type { Scope } from "../../platform/async/scope.ts";
import { type Clock, timeStampOf } from "../../platform/clock.ts";
import { bool, struct, text, uint } from "../../platform/codec.ts";
import type { Random } from "../../platform/random.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import { nodeIdOf } from "../../replica/member-id.ts";
import type { Transport } from "../../replica/ports.ts";
import type { DiskWatch } from "../../replica/snapshot/disk-watch.ts";
import { leadersOf } from "../ask-leaders.ts";
import { successorInSight, successorOf } from "../cluster-merge.ts";
import { plannerOf } from "../controller/cluster-planner.ts";
import type { DataDirectory } from "../data/data-directory.ts";
import { isExpendable } from "../data/expendable.ts";
import { everyoneOf } from "../member-sets.ts";
import type { LeftCopy } from "./member.ts";
import type { NodeLifecycle } from "./node-lifecycle.ts";

/**
 * How a lost quorum is given up (`trivet recover`):
 *
 *     node                                     every other one in reach
 *     cluster/may-recover
 *       [cluster, term, index]             ->  says whether it has more of the data; if not, it will not do the same for a while
 *                                          <-  it has more, or not
 *     copies what it has,
 *     takes the next id of the cluster's line,
 *     makes itself the only member             sees that, puts by what it has, and joins
 */
const MAY_RECOVER = "cluster/may-recover";
const REQUEST = struct({ clusterId: text, term: uint, index: uint });
const ASK_TIMEOUT_MS = 3_000;
/** After a start: the network may come up later than the agent, and the others take some time to meet it, and to elect a leader. */
const WELL_AWAKE_MS = 30_000;
/** Longer than the other one needs to ask, and to be seen. Two that went on alone side by side would never be one again. */
const PROMISE_MS = 60_000;

/** Of two histories the one that goes on, as a person says on a node whose own is not the leader's. */
export const HISTORIES = ["own", "others"] as const;
export type History = (typeof HISTORIES)[number];

export interface Recovered {
  readonly clusterId: string;
  /** Where a copy is of what the node had. */
  readonly backup: string;
}

interface RecoveryOptions {
  readonly bus: Pick<Bus, "peers" | "rival" | "unheard"> & Pick<Transport, "request" | "handle">;
  readonly data: DataDirectory;
  readonly lifecycle: NodeLifecycle;
  readonly diskWatch: Pick<DiskWatch, "freeBytes" | "watermarkBytes">;
  readonly scope: Scope;
  readonly clock: Clock;
  readonly random: Random;
}

export class Recovery {
  readonly #options: RecoveryOptions;
  #isRunning = false;
  #promiseEndMs = Number.NEGATIVE_INFINITY;

  constructor(options: RecoveryOptions) {
    this.#options = options;
    options.scope.defer(options.bus.handle(MAY_RECOVER, (_from, body) => this.#answer(body)));
  }

  /**
   * The cluster goes on with what this node has, and alone. Resolves with its new id, and where a copy is of what the node had.
   *
   * Rejects with `members-fixed`, `unusable-copy`, `better-copy`, `silent-copy`, `unheard-nodes`, `recovering`, `not-lost`,
   * `no-backup-room` or `busy`, or as the disk does: then nothing was changed. `isChosen`: a person knows that the others go on, and with
   * what.
   */
  async run(clusterId: string, isChosen: boolean): Promise<Recovered> {
    const { lifecycle, data, random, clock, diskWatch } = this.#options;
    const { member } = lifecycle;
    // Whoever comes back could not join.
    plannerOf(member?.planner ?? null);
    const copy = member?.leftCopy;
    if (copy === undefined || !copy.isUsable || data.isRejoining)
      throw unusableCopy(member?.isBlank === true);
    if (this.#isRunning || clock.nowMs() < this.#promiseEndMs) throw recovering();
    if (lifecycle.upMs < WELL_AWAKE_MS && !isChosen) throw justStarted();
    this.#isRunning = true;
    try {
      if (!isChosen) await this.#assertLastHope(clusterId, copy);
      const next = successorOf(clusterId, random);
      let backup: string | null = null;
      await lifecycle.change("Recovering the cluster with this node as its only voter.", async () => {
        backup = await data.backUp(
          (diskWatch.freeBytes ?? Number.POSITIVE_INFINITY) - diskWatch.watermarkBytes,
        );
        // That may have taken long, and the others have gone on without this node.
        if (!isChosen) await this.#assertLastHope(clusterId, copy);
        await data.succeed(next);
      });
      if (backup === null) throw busyChanging();
      return { clusterId: next, backup };
    } finally {
      this.#isRunning = false;
    }
  }

  /**
   * This node goes on with what the others have, as a new member; what it had is put by. Rejects with `no-quorum` or `busy`: then nothing was
   * changed.
   */
  async giveWay(clusterId: string): Promise<Recovered> {
    const { bus, lifecycle, data, random } = this.#options;
    const asker = { bus, nodeId: data.identity.nodeId, clusterId, signal: this.#options.scope.signal };
    if (!(await isExpendable(asker, data.memberId))) throw noOthers();
    let backup: string | null = null;
    await lifecycle.change("Replacing this node's diverged data with the other nodes' data.", async () => {
      backup = await data.beginAnew(random, { isKept: true });
    });
    if (backup === null) throw busyChanging();
    return { clusterId, backup };
  }

  /** Nobody can tell which of two histories should go on: what a person needs to know for that. */
  twoHistories(): TrivetError {
    const { bus, lifecycle, data } = this.#options;
    const { member } = lifecycle;
    const [led] = data.clusterId === null ? [] : leadersOf(bus.peers(), data.clusterId);
    const presence = led && bus.peers().get(led.leader)?.presence;
    const others = presence
      ? `The leader${presence.name && ` (${presence.name})`} is at entry ${presence.raft.commit}`
      : "The other nodes have no leader";
    const until = timeStampOf(member?.leftCopy.wallMs ?? 0);
    return new TrivetError(
      "two-histories",
      `The logs conflict because a disk lost writes. This node is at entry ${member?.leftCopy.index ?? 0}, written at ${until}. ${others}. Nothing was changed. Run \`trivet recover\` with --keep own or --keep others. The data that you do not keep is quarantined.`,
    );
  }

  async #answer(body: Uint8Array): Promise<Uint8Array> {
    const { data, lifecycle, clock } = this.#options;
    const { clusterId, term, index } = REQUEST.decode(body);
    if (clusterId !== data.clusterId)
      throw new TrivetError("other-cluster", "This node belongs to a different cluster with the same name.");
    if (this.#isRunning) throw recovering();
    const { member, damage } = lifecycle;
    if (member === null && damage === null)
      throw new TrivetError("not-serving", "This node is starting and has not loaded its data yet.");
    const own = damage === null ? member?.leftCopy : undefined;
    const hasMore = own?.isUsable === true && isBeyond(own, { term, index });
    if (!hasMore) this.#promiseEndMs = clock.nowMs() + PROMISE_MS;
    return bool.encode(hasMore);
  }

  /** Nobody leads the cluster, has given it up, or has more of it. */
  async #assertLastHope(clusterId: string, own: LeftCopy): Promise<void> {
    const { bus, lifecycle } = this.#options;
    if (successorInSight(bus.peers(), clusterId) !== null) throw recovering();
    if (leadersOf(bus.peers(), clusterId).length > 0) throw isLed();
    // Anybody can leave words that nobody understands: they count where they are of a node that could have more.
    const { member } = lifecycle;
    const members = member === null ? [] : everyoneOf(member.replica.raft.configuration).map(nodeIdOf);
    const unheard = bus.unheard().find(({ nodeId }) => members.includes(nodeId));
    if (unheard !== undefined) throw cannotHear(unheard.nodeId);
    const peers = [...bus.peers().values()];
    const others = peers.filter(({ up, presence }) => up && presence?.clusterId === clusterId);
    const body = REQUEST.encode({ clusterId, term: own.term, index: own.index });
    await Promise.all(others.map((peer) => this.#assertNoBetter(peer, body)));
  }

  async #assertNoBetter({ nodeId, presence }: Peer, body: Uint8Array): Promise<void> {
    const name = presence?.name || nodeId.slice(0, 8);
    const options = { timeoutMs: ASK_TIMEOUT_MS, signal: this.#options.scope.signal };
    try {
      const hasMore = bool.decode(await this.#options.bus.request(nodeId, MAY_RECOVER, body, options));
      if (hasMore) throw betterCopy(name, presence?.api ?? null);
    } catch (error) {
      throw isTrivetError(error) && error.code !== "better-copy" ? silentCopy(name, error) : error;
    }
  }
}

/** As voters judge it (Raft 5.4.1). */
function isBeyond(one: Pick<LeftCopy, "term" | "index">, other: Pick<LeftCopy, "term" | "index">): boolean {
  return one.term > other.term || (one.term === other.term && one.index > other.index);
}

function noOthers(): TrivetError {
  return new TrivetError(
    "no-quorum",
    "Could not confirm that a quorum of the other nodes has the data. Nothing was changed. Bring those nodes back online, then try again.",
  );
}

function unusableCopy(isBlank: boolean): TrivetError {
  const remedy = isBlank
    ? "Run the command on another node. If no node has data, stop this agent, empty its data directory and start the agent again"
    : "Run the command on another node, or restore a node's data";
  return new TrivetError(
    "unusable-copy",
    `This node has no usable replica to recover from. Nothing was changed. ${remedy}.`,
  );
}

function justStarted(): TrivetError {
  return new TrivetError(
    "busy",
    `This node started less than ${WELL_AWAKE_MS / 1_000} s ago and may not have found the others yet. Nothing was changed. Try again in half a minute.`,
  );
}

function isLed(): TrivetError {
  return new TrivetError(
    "not-lost",
    "The cluster still has a leader. Nothing was changed. Run `trivet status` on the leader.",
  );
}

function cannotHear(nodeId: string): TrivetError {
  return new TrivetError(
    "unheard-nodes",
    `Node ${nodeId.slice(0, 8)} uses a different cluster key. Nothing was changed. If \`trivet status\` on that node shows a healthy cluster, this node was removed: run \`trivet token create\` there to rejoin. Otherwise, give all nodes the same key.`,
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

function betterCopy(name: string, api: string | null): TrivetError {
  const where = api === null ? "there" : `there: trivet recover --api ${api}`;
  return new TrivetError(
    "better-copy",
    `${name} has newer data than this node. Nothing was changed. Run the command ${where}`,
  );
}

function silentCopy(name: string, cause: TrivetError): TrivetError {
  return new TrivetError(
    "silent-copy",
    `${name} is online, but could not be checked for newer data (${cause.message}). Nothing was changed. Try again. If this persists, stop the agent on ${name} first.`,
    { cause },
  );
}
