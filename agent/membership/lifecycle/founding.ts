import type { Bus } from "../../bus/bus.ts";
import type { Peer } from "../../bus/mesh/peer-table.ts";
import type { Scope } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import { list, nullable, struct, text, where } from "../../platform/codec.ts";
import type { Logger } from "../../platform/logger.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import { isMemberId } from "../../replica/member-id.ts";
import type { Transport } from "../../replica/ports.ts";
import { clustersLed } from "../ask-leaders.ts";
import { askToJoin } from "../controller/join.ts";
import { byNodeId, type FoundingWish, founderAmong, type Newcomer, newcomerOf } from "../founders.ts";
import { troubleCodesOf } from "../view/trouble.ts";
import { FOUNDING_MS_MAX, FoundingPromise, type PromiseRecord } from "./founding-promise.ts";

/** Asks a member of a cluster whether this node belongs to it. The request is its member ID, as `text`. */
const WHICH_CLUSTER = "cluster/which";
const INVITATION = struct({
  clusterId: text,
  founders: nullable(list(where(text, "a member ID", isMemberId))),
});
/** Asks a newcomer whether it may be named as a voter of a new cluster. The request is its member ID, as `text`. */
const MAY_NAME = "cluster/may-name";

/** Besides every change in who is there, newcomers look around at this interval. */
const LOOK_MS = 500;
const ASK_TIMEOUT_MS = 2_000;

/** How a newcomer came to its cluster. */
export type Founded =
  /** `endMs`: until when, on the clock, the others' promises can be relied on. Null: there are no others. */
  | { readonly kind: "founder"; readonly voters: readonly string[]; readonly endMs: number | null }
  /** `founders`: the voters of the cluster's first entry, which is all that it has yet; null if it may have more. */
  | { readonly kind: "invited"; readonly clusterId: string; readonly founders: readonly string[] | null }
  /** This incarnation has belonged to a cluster, and left it: the next one may come. */
  | { readonly kind: "retired" };

interface FoundingOptions {
  /** As the others are told, too. It may change. */
  readonly wish: () => FoundingWish;
  readonly bus: Bus;
  readonly nodeId: string;
  readonly memberId: string;
  readonly promises: PromiseRecord;
  /** How long to look for a cluster before one is founded, milliseconds. It may become shorter. */
  readonly discoveryMs: () => number;
  readonly clock: Clock;
  readonly logger: Logger;
  /** If it closes first, `foundOrJoin` rejects with `stopping`. */
  readonly scope: Scope;
}

/**
 * Turns newcomers into a cluster, once (`bootstrap-expect: N`).
 *
 * The founder (see `founderAmong`) does it when it sees N of them and no cluster, and every one that it wants to name
 * has promised to let nobody else name it meanwhile: what one node sees may differ from what another sees. It writes the
 * configuration that names them all as the first entry of its log. The others learn from it, or from one another, that they are named,
 * and begin their logs with the same entry: from then on any majority of them is the cluster, also if the founder is gone.
 */
export function foundOrJoin(options: FoundingOptions): Promise<Founded> {
  const scope = options.scope.child();
  const founding = new Founding({ ...options, scope });
  return new Promise<Founded>((resolve, reject) => {
    scope.defer(() => reject(new TrivetError("stopping", "The node stopped before it joined a cluster.")));
    const settle = (founded: Founded | null): void => {
      if (founded !== null) resolve(founded);
    };
    const attempts = scope.every(LOOK_MS, () => founding.attempt().then(settle, reject), "now");
    scope.defer(options.bus.onPeer(attempts.wake));
  }).finally(() => scope.close());
}

class Founding {
  readonly #options: FoundingOptions;
  readonly #promise: FoundingPromise;
  readonly #startedMs: number;
  #told = "";

  constructor(options: FoundingOptions) {
    this.#options = options;
    this.#promise = new FoundingPromise(options.clock, options.promises);
    this.#startedMs = options.clock.nowMs();
    options.scope.defer(options.bus.handle(MAY_NAME, (from, body) => this.#promiseTo(from, body)));
  }

  /** Resolves with null if this node has to wait. */
  async attempt(): Promise<Founded | null> {
    const { bus, nodeId, memberId } = this.#options;
    // It would take the other one's place in its cluster, or be named in its stead.
    if (bus.rival !== null) {
      this.#tell("warn", "Another agent is using this node's identity. Waiting for it to stop.", {});
      return null;
    }
    const up = [...bus.peers().values()].filter((peer) => peer.up);
    const members = up.filter((peer) => typeof peer.presence?.clusterId === "string");
    if (members.length > 0) return this.#askMembers(members);

    // Of two agents with one identity neither founds, nor lets itself be named: nobody waits for them.
    const others = up.filter((peer) => !troubleCodesOf(peer).includes("identity-shared"));
    const self = { nodeId, memberId, ...this.#options.wish() };
    const { expect } = self;
    const newcomers = [self, ...others.flatMap(newcomerOf).sort(byNodeId)];
    if (newcomers.length < expect) {
      this.#tell("info", "Waiting for more nodes before creating a cluster.", {
        found: newcomers.length,
        expect,
      });
      return null;
    }
    // There may be a cluster already, that has not been seen yet.
    const { clock, discoveryMs } = this.#options;
    if (clock.nowMs() < this.#startedMs + discoveryMs()) return null;
    const founder = founderAmong(newcomers);
    if (founder !== self) {
      this.#tell("info", "Waiting for another node to create the cluster.", { founder: founder?.nodeId });
      return null;
    }
    return this.#found(newcomers.slice(0, expect));
  }

  /** Null if one of the named does not agree, or not in time. */
  async #found(named: readonly Newcomer[]): Promise<Founded | null> {
    const { nodeId, clock } = this.#options;
    if (!(await this.#promise.give(nodeId))) {
      this.#tell("info", "Another node is creating the cluster.", { founder: this.#promise.founder });
      return null;
    }
    const endMs = clock.nowMs() + FOUNDING_MS_MAX;
    const others = named.filter((newcomer) => newcomer.nodeId !== nodeId);
    const refusals = (await Promise.all(others.map((other) => this.#mayName(other)))).filter(
      (refusal) => refusal !== null,
    );
    if (refusals.length > 0) {
      const level = refusals.every(({ isPassing }) => isPassing) ? "info" : "warn";
      this.#tell(level, "Cannot create the cluster yet.", {
        reasons: refusals.map(({ reason }) => reason),
      });
      return null;
    }
    if (clock.nowMs() > endMs) return null;
    const voters = named.map((newcomer) => newcomer.memberId);
    return { kind: "founder", voters, endMs: others.length > 0 ? endMs : null };
  }

  /** Null if the newcomer agrees. */
  async #mayName({ nodeId, memberId }: Newcomer): Promise<Refusal | null> {
    const { bus, scope } = this.#options;
    try {
      await bus.request(nodeId, MAY_NAME, text.encode(memberId), {
        timeoutMs: ASK_TIMEOUT_MS,
        signal: scope.signal,
      });
      return null;
    } catch (error) {
      if (!isTrivetError(error)) throw error;
      // It is seen before it has opened what it needs to answer.
      if (error.code !== "unknown-method") return { reason: `${nodeId}: ${error.message}`, isPassing: false };
      return { reason: `${nodeId}: The node is not ready yet.`, isPassing: true };
    }
  }

  async #promiseTo(founder: string, body: Uint8Array): Promise<Uint8Array> {
    const named = text.decode(body);
    if (named !== this.#options.memberId) {
      throw new TrivetError("not-this-member", "This node's member id has changed. Try again.");
    }
    if (!(await this.#promise.give(founder))) {
      throw new TrivetError(
        "promised",
        `This node has already agreed to create a cluster with ${this.#promise.founder}. Try again later.`,
      );
    }
    return new Uint8Array(0);
  }

  async #askMembers(members: readonly Peer[]): Promise<Founded | null> {
    const reasons: string[] = [];
    for (const { nodeId } of members) {
      const answer = await this.#askMember(nodeId);
      if (!("refusal" in answer)) return { kind: "invited", ...answer };
      reasons.push(`${nodeId}: ${answer.refusal}`);
    }
    const joined = await this.#join(reasons);
    if (joined !== null) return joined;
    this.#tell("warn", "Found a cluster, but cannot join it yet.", {
      reasons: reasons.sort(),
    });
    return null;
  }

  /** Null if no cluster takes this node: `reasons` gets why. The key may be all that is left of a member, which the cluster knows then. */
  async #join(reasons: string[]): Promise<Founded | null> {
    const { bus, nodeId, memberId, scope } = this.#options;
    for (const clusterId of clustersLed(bus.peers())) {
      const answer = await askToJoin({ bus, nodeId, clusterId, signal: scope.signal }, memberId);
      if (answer.kind === "retired") return { kind: "retired" };
      if (answer.kind !== "refused") return { kind: "invited", clusterId, founders: null };
      reasons.push(answer.reason);
    }
    return null;
  }

  async #askMember(
    nodeId: string,
  ): Promise<Omit<Founded & { kind: "invited" }, "kind"> | { readonly refusal: string }> {
    const { bus, memberId, scope } = this.#options;
    try {
      const body = text.encode(memberId);
      const answer = await bus.request(nodeId, WHICH_CLUSTER, body, {
        timeoutMs: ASK_TIMEOUT_MS,
        signal: scope.signal,
      });
      return INVITATION.decode(answer);
    } catch (error) {
      if (!isTrivetError(error)) throw error;
      return { refusal: error.message };
    }
  }

  /** Once, until something else is to be said. */
  #tell(level: "info" | "warn", message: string, fields: Readonly<Record<string, unknown>>): void {
    const line = `${message} ${JSON.stringify(fields)}`;
    if (line === this.#told) return;
    this.#told = line;
    this.#options.logger.log(level, message, fields);
  }
}

/** A cluster that newcomers may be named in. */
interface NamingCluster {
  readonly id: string;
  /** The ids under which a node belongs to it. */
  readonly membersOn: (nodeId: string) => readonly string[];
  /** See `Founded`. */
  readonly founders: () => readonly string[] | null;
}

/** Answers newcomers whether the cluster's configuration names them. Returns what ends that. */
export function answerNewcomers(bus: Pick<Transport, "handle">, cluster: NamingCluster): () => void {
  return bus.handle(WHICH_CLUSTER, async (from, body) => {
    const memberId = text.decode(body);
    const known = cluster.membersOn(from);
    if (known.includes(memberId))
      return INVITATION.encode({ clusterId: cluster.id, founders: cluster.founders() });
    if (known.length > 0) {
      throw new TrivetError(
        "not-this-member",
        "This node was a member before, but has lost its data. It will rejoin as a new member once the leader accepts it.",
      );
    }
    throw new TrivetError("not-a-member", "This node has not joined the cluster yet.");
  });
}

/** Why a newcomer may not be named now. */
interface Refusal {
  readonly reason: string;
  /** True if nothing is wrong: soon it will be otherwise. */
  readonly isPassing: boolean;
}
