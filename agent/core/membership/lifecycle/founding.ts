import type { Context } from "../../../platform/async/context.ts";
import { list, nullable, struct, text, where } from "../../../platform/encoding/codec.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import type { Bus } from "../../bus/bus.ts";
import type { Peer } from "../../bus/mesh/peer-table.ts";
import type { ConsensusOptions } from "../../replica/consensus/consensus.ts";
import { foundCluster } from "../../replica/consensus/log-startup.ts";
import { isMemberId } from "../../replica/member-id.ts";
import type { ReplicaLog, Transport } from "../../replica/ports.ts";
import { announcedProblems } from "../../status/node-problems.ts";
import { newClusterId } from "../cluster-merge.ts";
import { requestJoin } from "../controller/join.ts";
import type { DataDirectory } from "../data/data-directory.ts";
import { byNodeId, chooseFounder, type FoundingIntent, type Newcomer, parseNewcomer } from "../founders.ts";
import { clustersWithLeader } from "../leader-requests.ts";

/** A newcomer sends this to any member, to ask whether the cluster's configuration includes the newcomer. The body is its member ID. */
const WHICH_CLUSTER = "cluster/which";
const INVITATION = struct({
  clusterId: text,
  founders: nullable(list(where(text, "a member ID", isMemberId))),
});
/** A founder sends this to ask a newcomer for a promise to be a voter of the new cluster. The body is the newcomer's member ID. */
const MAY_NAME = "cluster/may-name";

/** Logged if a newcomer has no `MAY_NAME` handler yet. That is normal: a node announces its presence before it opens its storage. */
const NOT_READY = "The node is not ready yet.";

/** Newcomers retry at this interval, and whenever a peer changes. */
const RETRY_MS = 500;
const REQUEST_TIMEOUT_MS = 2_000;

/**
 * How long a newcomer's promise lasts. The promise allows exactly one founder to include the newcomer in a cluster. It expires so that a
 * dead founder cannot block the others forever. A founder must therefore finish well within this time. The newcomer stores the promise on
 * disk before it responds. After a restart, it honours the stored promise for the full duration again.
 */
const PROMISE_MS = 30_000;
/** The time limit from a founder's first request until its cluster is durable. */
const FOUNDING_MS_MAX = 10_000;

export type Founded =
  /** `endMs` is the monotonic time until which the other nodes' promises can be relied on. It is null if this node is alone. */
  | { readonly kind: "founder"; readonly voters: readonly string[]; readonly endMs: number | null }
  /** `founders` lists the voters in the cluster's first log entry, or is null if the configuration may have changed since that entry. */
  | { readonly kind: "invited"; readonly clusterId: string; readonly founders: readonly string[] | null }
  /** This incarnation was removed from the cluster, but the node may join as a new one. */
  | { readonly kind: "retired" };

interface FoundingOptions extends Omit<Context, "random"> {
  /** Returns this node's current conditions for founding a cluster. The node also announces them in its presence. */
  readonly intent: () => FoundingIntent;
  readonly bus: Bus;
  readonly nodeId: string;
  readonly memberId: string;
  /** Remembers across restarts which founder this node has promised to join. */
  readonly promises: Pick<DataDirectory, "promisedTo" | "promiseTo">;
  /** Returns how long to search for an existing cluster before founding one. `newcomers` includes this node. The value may decrease. */
  readonly discoveryMs: (newcomers: number) => number;
}

/**
 * Joins an existing cluster, or founds one together with other newcomers (`bootstrap-expect: N`).
 *
 * The founder (see `chooseFounder`) starts once it sees N newcomers and no cluster. Nodes may see different peers and choose different
 * founders, so each future voter must first promise not to join another founder. The founder then writes the configuration as its first log
 * entry. The other voters learn of the cluster from the founder or from each other, and begin their logs with the same entry. From then on,
 * any majority of the voters can run the cluster, even without the founder.
 *
 * Rejects with `stopping` if the scope closes first.
 */
export function foundOrJoin(options: FoundingOptions): Promise<Founded> {
  const scope = options.scope.child();
  const founding = new Founding({ ...options, scope });
  return new Promise<Founded>((resolve, reject) => {
    scope.defer(() => reject(new TrivetError("stopping", "The node stopped before it joined a cluster.")));
    const settle = (founded: Founded | null): void => {
      if (founded !== null) resolve(founded);
    };
    const attempts = scope.every(RETRY_MS, () => founding.attempt().then(settle, reject), "now");
    scope.defer(options.bus.onPeer(attempts.wake));
  }).finally(() => scope.close());
}

class Founding {
  readonly #options: FoundingOptions;
  readonly #startedMs: number;
  /** The founder that last got this node's promise, and when that promise expires. */
  #promise: { readonly founder: string | null; readonly endMs: number };
  #lastLogged = "";

  constructor(options: FoundingOptions) {
    this.#options = options;
    this.#startedMs = options.clock.nowMs();
    this.#promise = { founder: options.promises.promisedTo, endMs: this.#startedMs + PROMISE_MS };
    options.scope.defer(options.bus.handle(MAY_NAME, (from, body) => this.#promiseTo(from, body)));
  }

  /** Makes one attempt to join or found a cluster. Resolves with null if this node has to wait. */
  async attempt(): Promise<Founded | null> {
    const { bus, nodeId, memberId } = this.#options;
    // Wait while another agent has the same identity. Otherwise this agent could take that agent's place in an existing or new cluster.
    if (bus.duplicate !== null) {
      this.#logOnce("warn", "Another agent is using this node's identity. Waiting for it to stop.", {});
      return null;
    }
    const up = [...bus.peers().values()].filter((peer) => peer.up);
    const members = up.filter((peer) => typeof peer.presence?.clusterId === "string");
    if (members.length > 0) return this.#queryMembers(members);

    // Agents that share an identity neither found nor join a cluster, so do not wait for them.
    const others = up.filter((peer) => !announcedProblems(peer).includes("two-agents-share-an-identity"));
    const self = { nodeId, memberId, ...this.#options.intent() };
    const { expect } = self;
    const newcomers = [self, ...others.flatMap(parseNewcomer).sort(byNodeId)];
    if (newcomers.length < expect) {
      this.#logOnce("info", "Waiting for more nodes before creating a cluster.", {
        found: newcomers.length,
        expect,
      });
      return null;
    }
    // Wait for the discovery period to end, because there may be a cluster that this node has not found yet.
    const { clock, discoveryMs } = this.#options;
    if (clock.nowMs() < this.#startedMs + discoveryMs(newcomers.length)) return null;
    const founder = chooseFounder(newcomers);
    if (founder !== self) {
      this.#logOnce("info", "Waiting for another node to create the cluster.", { founder: founder?.nodeId });
      return null;
    }
    return this.#found(newcomers.slice(0, expect));
  }

  /** Collects the promises of the chosen voters. Resolves with null if one of them refuses or is too slow. */
  async #found(named: readonly Newcomer[]): Promise<Founded | null> {
    const { nodeId, clock } = this.#options;
    if (!(await this.#givePromise(nodeId))) {
      this.#logOnce("info", "Another node is creating the cluster.", { founder: this.#promise.founder });
      return null;
    }
    const endMs = clock.nowMs() + FOUNDING_MS_MAX;
    const others = named.filter((newcomer) => newcomer.nodeId !== nodeId);
    const responses = await Promise.all(others.map((other) => this.#requestPromise(other)));
    const reasons = responses.filter((reason) => reason !== null);
    if (reasons.length > 0) {
      const level = reasons.every((reason) => reason.endsWith(NOT_READY)) ? "info" : "warn";
      this.#logOnce(level, "Cannot create the cluster yet.", { reasons });
      return null;
    }
    if (clock.nowMs() > endMs) return null;
    const voters = named.map((newcomer) => newcomer.memberId);
    return { kind: "founder", voters, endMs: others.length > 0 ? endMs : null };
  }

  /** Asks a newcomer to promise that it will join no other founder. Resolves with null if it does, or else with the reason why not. */
  async #requestPromise({ nodeId, memberId }: Newcomer): Promise<string | null> {
    try {
      await this.#request(nodeId, MAY_NAME, memberId);
      return null;
    } catch (error) {
      if (!isTrivetError(error)) throw error;
      return `${nodeId}: ${error.code === "unknown-method" ? NOT_READY : error.message}`;
    }
  }

  /** Gives this node's promise to `founder`, or renews it. Resolves with false if another founder still holds the promise. */
  async #givePromise(founder: string): Promise<boolean> {
    const { promises, clock } = this.#options;
    const holder = clock.nowMs() < this.#promise.endMs ? this.#promise.founder : null;
    if (holder !== null && holder !== founder) return false;
    // Set this before the write, so that no other founder gets the promise in the meantime.
    this.#promise = { founder, endMs: clock.nowMs() + PROMISE_MS };
    // Renewing a promise needs no write.
    if (promises.promisedTo !== founder) await promises.promiseTo(founder);
    return true;
  }

  async #promiseTo(founder: string, body: Uint8Array): Promise<Uint8Array> {
    const named = text.decode(body);
    if (named !== this.#options.memberId)
      throw new TrivetError("failed", "This node's member id has changed. Try again.");
    if (!(await this.#givePromise(founder))) {
      const message = `This node has already agreed to create a cluster with ${this.#promise.founder}. Try again later.`;
      throw new TrivetError("failed", message);
    }
    return new Uint8Array(0);
  }

  async #queryMembers(members: readonly Peer[]): Promise<Founded | null> {
    const reasons: string[] = [];
    for (const { nodeId } of members) {
      try {
        const response = await this.#request(nodeId, WHICH_CLUSTER, this.#options.memberId);
        return { kind: "invited", ...INVITATION.decode(response) };
      } catch (error) {
        if (!isTrivetError(error)) throw error;
        reasons.push(`${nodeId}: ${error.message}`);
      }
    }
    const joined = await this.#join(reasons);
    if (joined === null)
      this.#logOnce("warn", "Found a cluster, but cannot join it yet.", { reasons: reasons.sort() });
    return joined;
  }

  /**
   * Asks each cluster that has a leader to admit this node. This also works for a former member that has lost everything but its identity
   * key. Resolves with null if all clusters refuse, and appends their refusals to `reasons`.
   */
  async #join(reasons: string[]): Promise<Founded | null> {
    const { bus, nodeId, memberId, scope } = this.#options;
    for (const clusterId of clustersWithLeader(bus.peers())) {
      const response = await requestJoin({ bus, nodeId, clusterId, signal: scope.signal }, memberId);
      if (response.kind === "retired") return { kind: "retired" };
      if (response.kind !== "refused") return { kind: "invited", clusterId, founders: null };
      reasons.push(response.reason);
    }
    return null;
  }

  #request(nodeId: string, method: string, memberId: string): Promise<Uint8Array> {
    const { bus, scope } = this.#options;
    return bus.request(nodeId, method, text.encode(memberId), {
      timeoutMs: REQUEST_TIMEOUT_MS,
      signal: scope.signal,
    });
  }

  /** Logs the message unless it is the same as the previous one. */
  #logOnce(level: "info" | "warn", message: string, fields: Readonly<Record<string, unknown>>): void {
    const line = `${message} ${JSON.stringify(fields)}`;
    if (line === this.#lastLogged) return;
    this.#lastLogged = line;
    this.#options.logger.log(level, message, fields);
  }
}

/** A cluster whose configuration may include newcomers. */
interface InvitingCluster {
  readonly id: string;
  /** Returns the member IDs of a node in this cluster. */
  readonly membersOn: (nodeId: string) => readonly string[];
  /** See `Founded`. */
  readonly founders: () => readonly string[] | null;
}

/** Handles newcomers' requests to check whether they are in the configuration. Returns a function that removes the handler. */
export function handleNewcomerRequests(bus: Pick<Transport, "handle">, cluster: InvitingCluster): () => void {
  return bus.handle(WHICH_CLUSTER, async (from, body) => {
    const memberId = text.decode(body);
    const known = cluster.membersOn(from);
    if (known.includes(memberId))
      return INVITATION.encode({ clusterId: cluster.id, founders: cluster.founders() });
    if (known.length > 0) {
      throw new TrivetError(
        "failed",
        "This node was a member before, but has lost its data. It will rejoin as a new member once the leader accepts it.",
      );
    }
    throw new TrivetError("failed", "This node has not joined the cluster yet.");
  });
}

export interface EstablishOptions extends Pick<Context, "clock" | "random"> {
  /** The member IDs of this node and of the nodes that gave it their founding promise. */
  readonly voters: readonly string[];
  /** The monotonic deadline after which the other nodes may join another founder. Null if this node founds the cluster alone. */
  readonly endMs: number | null;
  readonly log: ReplicaLog;
  readonly data: Pick<DataDirectory, "joinCluster" | "leaveCluster">;
}

/**
 * Durably creates a new cluster on the founder. The log is written first, then the node record, and only the second write makes the cluster
 * exist. After a crash between the two writes, the next start removes the log.
 *
 * Rejects with `founding-late` if the disk was too slow. No cluster exists then, and the process must exit because the log is not empty.
 */
export async function establishCluster(options: EstablishOptions): Promise<{
  readonly clusterId: string;
  readonly recovered: ConsensusOptions["recovered"];
}> {
  const { voters, endMs, log, data, clock, random } = options;
  const isLate = (): boolean => endMs !== null && clock.nowMs() > endMs;
  const recovered = await foundCluster(log, voters);
  if (isLate()) throw late();
  const clusterId = newClusterId(random);
  await data.joinCluster(clusterId, voters.length > 1);
  if (isLate()) {
    // It is safe to abandon the new cluster, because no other node knows of it yet.
    await data.leaveCluster();
    throw late();
  }
  return { clusterId, recovered };
}

function late(): TrivetError {
  return new TrivetError(
    "founding-late",
    "Timed out creating the cluster because the disk is too slow. Another node may have created one. Restart this node to try again.",
  );
}
