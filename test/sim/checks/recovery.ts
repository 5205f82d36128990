import { membersOf } from "../../../agent/core/raft/quorum.ts";
import { drillDamage } from "../faults/damage-drill.ts";
import { drillDivergence } from "../faults/divergence-drill.ts";
import { drillFailover } from "../faults/failover-drill.ts";
import type { FaultMix } from "../faults/fault-mix.ts";
import { drawLingeringFault, type LingeringFault } from "../faults/lingering-fault.ts";
import { drillLostWrites } from "../faults/lost-writes-drill.ts";
import { Client, type ClientOptions } from "../model/client.ts";
import type { KvClients } from "../model/kv-clients.ts";
import type { ObjectWatcher } from "../model/object-watcher.ts";
import type { SimNetwork } from "../model/sim-network.ts";
import type { SimNode } from "../model/sim-node.ts";
import type { SimRandom } from "../model/sim-random.ts";
import { NOBODY, type World } from "../model/world.ts";
import { ClosingRequests } from "./closing-requests.ts";
import type { ObjectWatch } from "./object-watch.ts";
import type { ReplicaWatch } from "./replica-watch.ts";
import { Stuck } from "./violation.ts";

/** Once a quorum is healthy, elections, catching up and requests in flight take less time than this. */
const RECOVERY_MS_MAX = 60_000;
const POLL_MS = 100;
/** The probability that only a bare quorum is healed, while the other nodes stay down. */
const BARE_QUORUM_RATE = 0.4;

export interface RecoveryOptions {
  readonly world: World;
  readonly mix: FaultMix;
  readonly random: SimRandom;
  readonly network: SimNetwork;
  readonly nodes: readonly SimNode[];
  readonly clients: readonly Pick<Client, "stop">[];
  readonly watchers: readonly ObjectWatcher[];
  /** Clients that must catch up with all changes in the end. */
  readonly followers: readonly Pick<KvClients, "settle">[];
  readonly clientOptions: Omit<ClientOptions, "name">;
  readonly replicas: ReplicaWatch;
  readonly objects: ObjectWatch;
  /** Null if the run has no divergence drill. */
  readonly drillRandom: SimRandom | null;
  /** Null if the run has no damage drill. */
  readonly damageRandom: SimRandom | null;
  readonly leaderRandom: SimRandom;
  readonly closingRandom: SimRandom;
  readonly hangRandom: SimRandom;
  /** Null if the run has no lost-writes drill. */
  readonly lostWritesRandom: SimRandom | null;
  readonly log: (text: string) => void;
}

/** The recovery phase. A quorum is healed and must then elect, commit, serve every client and converge, in bounded virtual time. */
export class Recovery {
  readonly #options: RecoveryOptions;
  #healed: readonly SimNode[] = [];
  #fault: LingeringFault | null = null;
  /** The condition that is being waited for. */
  #wanted = "anything";

  constructor(options: RecoveryOptions) {
    this.#options = options;
  }

  begin(): void {
    const { world, network, nodes, random, log, clients, lostWritesRandom } = this.#options;
    const able = nodes.filter(({ isOut }) => !isOut);
    const away = new Set<string>();
    for (const { memberId, env } of random.isTrue(BARE_QUORUM_RATE) && lostWritesRandom === null
      ? able
      : []) {
      if (env.watch.hasQuorumWithout(new Set([...env.lost, ...away, memberId]))) away.add(memberId);
    }
    this.#healed = able.filter(({ memberId }) => !away.has(memberId));
    log(`healed: ${this.#healed.map(({ number }) => number)}`);
    for (const client of clients) client.stop();
    network.becomeGood();
    for (const node of nodes) {
      node.space.become("ample");
      node.hang.end();
      node.clock.wake();
      if (this.#healed.includes(node)) node.start();
      else if (!node.isOut) node.lose("it is not in the healed quorum");
    }
    const { leaderRandom, hangRandom } = this.#options;
    const faultOptions = { random, leaderRandom, hangRandom, network, nodes, log };
    this.#fault = drawLingeringFault({ ...faultOptions, healed: this.#healed, leader: this.#leader() });
    // The deadline also covers awaited requests, so that one that never settles cannot keep the run from ending.
    const maxMs = RECOVERY_MS_MAX * (this.#options.lostWritesRandom === null ? 1 : 2);
    world.at(maxMs, NOBODY, () => world.end({ kind: "violation", error: this.#stuck() }));
    this.#goOn().then(
      () => world.end({ kind: "done", error: null }),
      (error: unknown) => world.end({ kind: "violation", error }),
    );
  }

  #stuck(): Stuck {
    return new Stuck(`not within ${RECOVERY_MS_MAX} ms after healing: ${this.#wanted}`);
  }

  async #goOn(): Promise<void> {
    const client = new Client({ ...this.#options.clientOptions, name: "last" });
    await this.#until("somebody leads", async () => this.#leader() !== undefined);
    const write = () =>
      this.#until("a write is answered", async () => {
        const { random, world } = this.#options;
        return client.ask(random.pick(this.#answering()), {
          kind: "put",
          key: "last",
          value: `last.${world.steps}`,
        });
      });
    await write();
    await this.#cure();
    await this.#until("all members have converged", async () => this.#hasConverged());
    await this.#until("all logs are within their size limit", async () =>
      this.#members().every(isLogBounded),
    );
    const { world, mix, replicas, objects, watchers, drillRandom, log } = this.#options;
    for (const watcher of watchers) watcher.stayWith(() => this.#members());
    const isUpToDate = async () => watchers.every(({ place }) => place >= objects.newest);
    await this.#until("watchers have seen all changes", isUpToDate);
    if (drillRandom !== null) {
      await drillDivergence({
        random: drillRandom,
        replicas,
        members: () => this.#members(),
        leader: () => this.#leader(),
        write,
        until: (what, isMet) => this.#until(what, async () => isMet()),
        hasConverged: () => this.#hasConverged(),
        log,
      });
    }
    const { damageRandom } = this.#options;
    if (damageRandom !== null) {
      await drillDamage({
        random: damageRandom,
        members: () => this.#members(),
        hasAll: () => {
          const status = this.#leader()?.process?.replica?.status();
          // Known limitation: a member that joins later and replays an uncompacted log lacks the damage that the others accepted. No result
          // reveals that here, so it is never detected (seed 1756).
          const isAnyToJoin = this.#members().length < this.#healed.length && status?.firstIndex === 1;
          return status !== undefined && membersOf(status).size === this.#members().length && !isAnyToJoin;
        },
        until: (what, isMet) => this.#until(what, async () => isMet()),
        log,
      });
      // A member whose damage was accepted reports it with its next entry.
      await write();
    }
    await drillFailover({
      mix,
      world,
      log,
      members: () => this.#members(),
      leader: () => this.#leader(),
      until: (what, isMet) => this.#until(what, async () => isMet()),
      hasConverged: () => this.#hasConverged(),
    });
    for (const node of this.#healed) {
      for (const key of ["k0", "k1", "k2", "k3", "last"]) {
        // Check membership each time: a change that was in flight at healing may still remove the node.
        const isDone = async () => !this.#members().includes(node) || client.ask(node, { kind: "get", key });
        await this.#until(`node ${node.number} reads ${key}`, isDone);
      }
    }
    await new ClosingRequests({
      random: this.#options.closingRandom,
      members: () => this.#members(),
      leader: () => this.#leader(),
      until: (what, isMet) => this.#until(what, isMet),
      log,
    }).run();
    await write();
    for (const clients of this.#options.followers)
      await clients.settle(
        () => this.#members(),
        (what, isMet) => this.#until(what, async () => isMet()),
      );
    await this.#loseWrites();
  }

  /** This must run last, because nothing can be checked after the history has forked. */
  async #loseWrites(): Promise<void> {
    const { lostWritesRandom: random, world, watchers, clientOptions, network, log } = this.#options;
    if (random === null) return;
    for (const watcher of watchers) watcher.stayWith(() => []);
    const client = new Client({ ...clientOptions, name: "forgotten", history: [] });
    await drillLostWrites({
      random,
      network,
      log,
      members: () => this.#members(),
      leader: () => this.#leader(),
      ask: (node, operation) => client.ask(node, operation),
      until: (what, isMet) => this.#until(what, async () => isMet()),
      wait: (ms) => new Promise((resolve) => world.at(ms, NOBODY, resolve)),
      hasConverged: () => this.#hasConverged(),
    });
  }

  async #cure(): Promise<void> {
    const fault = this.#fault;
    if (fault === null) return;
    await this.#until(fault.wanted, async () => fault.isMet(this.#leader()));
    fault.cure();
    this.#fault = null;
  }

  /** The members that requests can reach. */
  #answering(): readonly SimNode[] {
    const deaf = this.#fault?.answers === false ? this.#fault.node : null;
    return this.#members().filter((node) => node !== deaf);
  }

  #leader(): SimNode | undefined {
    return this.#healed.find(({ process }) => process?.replica?.leadership.isLeader === true);
  }

  /** The healed nodes that are currently members, or all of them while there is no leader. */
  #members(): readonly SimNode[] {
    const status = this.#leader()?.process?.replica?.status();
    if (status === undefined) return this.#healed;
    const members = membersOf(status);
    return this.#healed.filter(({ memberId }) => members.has(memberId));
  }

  #hasConverged(): boolean {
    const states = this.#members().map(({ process }) => process?.replica?.status());
    const commits = new Set(states.map((status) => status?.commitIndex));
    const leaders = new Set(states.map((status) => status?.leader));
    const isApplied = states.every(
      (status) => status?.appliedIndex === status?.commitIndex && status?.replicaFault === null,
    );
    const taints = new Set(this.#members().map(({ memberId }) => this.#options.replicas.taintOf(memberId)));
    if (taints.size > 1) return false;
    return isApplied && commits.size === 1 && leaders.size === 1 && !leaders.has(null);
  }

  async #until(what: string, isMet: () => Promise<boolean>): Promise<void> {
    const { world } = this.#options;
    this.#wanted = what;
    while (!(await isMet())) {
      await new Promise<void>((resolve) => world.at(POLL_MS, NOBODY, resolve));
    }
  }
}

/**
 * When a snapshot transfer or a quarantined replica holds back compaction, a log grows to four times its retention size. It is then
 * compacted each time it has grown by an eighth.
 */
function isLogBounded({ process, env }: SimNode): boolean {
  const { logBytes } = process?.replica?.status() ?? {};
  return logBytes !== undefined && logBytes <= env.mix.logRetainBytes * (4 + 1 / 8);
}
