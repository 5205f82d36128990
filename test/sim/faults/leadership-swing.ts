import { Client, type ClientOptions } from "../model/client.ts";
import type { KvOperation } from "../model/kv-sql.ts";
import type { SimNetwork } from "../model/sim-network.ts";
import type { SimNode } from "../model/sim-node.ts";
import type { SimRandom } from "../model/sim-random.ts";
import { NOBODY, type World } from "../model/world.ts";
import type { FaultMix } from "./fault-mix.ts";

/** How long the first leader can still send after it has stopped receiving. */
const SENDING_MS_MIN = 5;
const SENDING_MS_MAX = 200;
/** The extra delay with which it then receives the others' messages. */
const LATE_MS_MIN = 50;
const LATE_MS_MAX = 1_500;
/** Longer than an election takes when all nodes know that the leader is gone. */
const ELECTION_MS_MAX = 600;
const POLL_MS = 10;
/** How long the second leader is cut off. */
const CUT_MS_MIN = 300;
const CUT_MS_MAX = 5_000;

export interface LeadershipSwingOptions {
  readonly world: World;
  readonly random: SimRandom;
  readonly mix: FaultMix;
  readonly network: SimNetwork;
  readonly nodes: readonly SimNode[];
  readonly isFaultPhase: () => boolean;
  /** For the clients that read from both leaders. */
  readonly clientOptions: Omit<ClientOptions, "name" | "random">;
  readonly log: (text: string) => void;
}

interface Swing {
  readonly first: SimNode;
  readonly second: SimNode;
  readonly lateMs: number;
}

/**
 * Moves leadership away and back:
 *
 *     1. The first leader stops receiving, and sends out a write.
 *     2. Its messages stop arriving, and it receives the others' messages late.
 *     3. A second leader commits the write with its first entry, and returns it to a reader.
 *     4. The same reader asks the first, which still believes that it leads.
 *     5. The second is cut off. Only now does its first entry reach the first, which may be elected again.
 *
 * Requests and work from a leader's old term thus reach its next term, in which it knows less than clients have seen meanwhile: it holds
 * the write, but does not know that the write is committed.
 */
export class LeadershipSwing {
  readonly #options: LeadershipSwingOptions;
  /** One for each key. */
  readonly #clients: readonly Client[];
  #writes = 0;

  constructor(options: LeadershipSwingOptions) {
    this.#options = options;
    const { clientOptions, random, mix } = options;
    this.#clients = Array.from(
      { length: mix.clients.keys },
      (_, nth) => new Client({ ...clientOptions, random, name: `s${nth}` }),
    );
  }

  start(): void {
    const { random, mix } = this.#options;
    const meanMs = mix.process.swingEveryMs;
    if (!Number.isFinite(meanMs)) return;
    this.#after(meanMs * random.between(0.2, 1.8), () => {
      this.#swing();
      this.start();
    });
  }

  #swing(): void {
    const { random, network, nodes, log } = this.#options;
    const [first] = nodes.filter(isLeading);
    if (first === undefined) return;
    log(`node ${first.number} stops receiving, and will soon stop sending`);
    for (const { number } of nodes) if (number !== first.number) network.cut(number, first.number);
    const nth = random.below(this.#clients.length);
    this.#writes += 1;
    void this.#ask(first, nth, { kind: "put", key: `k${nth}`, value: `s${nth}.${this.#writes}` });
    this.#after(random.magnitude(SENDING_MS_MIN, SENDING_MS_MAX), () => this.#silence(first));
  }

  #silence(first: SimNode): void {
    const { random, network, nodes, log } = this.#options;
    const lateMs = random.magnitude(LATE_MS_MIN, LATE_MS_MAX);
    log(`node ${first.number} stops sending, and receives ${Math.round(lateMs)} ms late`);
    for (const other of nodes) {
      if (other === first) continue;
      network.cut(first.number, other.number);
      network.heal(other.number, first.number);
      network.detour(other.number, first.number, lateMs);
      other.process?.replica?.leadership.nodeLost(first.nodeId);
    }
    this.#awaitSecond(first, lateMs, ELECTION_MS_MAX);
  }

  #awaitSecond(first: SimNode, lateMs: number, leftMs: number): void {
    this.#after(POLL_MS, () => {
      const second = this.#options.nodes.find((node) => node !== first && isLeading(node));
      if (second !== undefined) this.#askBoth({ first, second, lateMs });
      else if (leftMs > 0) this.#awaitSecond(first, lateMs, leftMs - POLL_MS);
      else this.#mend(first);
    });
  }

  /** The first leader must return whatever the second has returned. It is asked before it learns of the new leader. */
  #askBoth(swing: Swing): void {
    const { random, isFaultPhase } = this.#options;
    let isAsked = false;
    const askFirst = (): void => {
      if (isAsked || !isFaultPhase()) return;
      isAsked = true;
      void this.#read(swing.first);
      this.#swingBack(swing);
    };
    void this.#read(swing.second).then(askFirst);
    this.#after(swing.lateMs * random.between(0.5, 1), askFirst);
  }

  /** Reads every key. */
  async #read(node: SimNode): Promise<void> {
    await Promise.all(this.#clients.map((_, nth) => this.#ask(node, nth, { kind: "get", key: `k${nth}` })));
  }

  async #ask(node: SimNode, nth: number, operation: KvOperation): Promise<void> {
    try {
      await this.#clients[nth]?.ask(node, operation);
    } catch (error) {
      this.#options.world.end({ kind: "violation", error });
    }
  }

  #swingBack({ first, second, lateMs }: Swing): void {
    const { random, network, nodes, log } = this.#options;
    this.#mend(first);
    const lastingMs = random.magnitude(CUT_MS_MIN, CUT_MS_MAX);
    log(`node ${second.number}, which has led since, is cut off`);
    for (const { number } of nodes) {
      if (number === second.number) continue;
      network.cut(number, second.number);
      network.cut(second.number, number);
      this.#after(lastingMs, () => {
        network.heal(number, second.number);
        network.heal(second.number, number);
      });
    }
    // By then, all or most of the second leader's messages have arrived.
    this.#after(lateMs * random.between(0.9, 1.3), () => {
      for (const { process } of nodes) process?.replica?.leadership.nodeLost(second.nodeId);
    });
  }

  #mend(first: SimNode): void {
    const { network, nodes } = this.#options;
    for (const { number } of nodes) {
      network.heal(first.number, number);
      network.detour(number, first.number, 0);
    }
  }

  #after(ms: number, act: () => void): void {
    const { world, isFaultPhase } = this.#options;
    world.at(ms, NOBODY, () => {
      if (isFaultPhase()) act();
    });
  }
}

function isLeading({ process }: SimNode): boolean {
  return process?.replica?.leadership.isLeader === true;
}
