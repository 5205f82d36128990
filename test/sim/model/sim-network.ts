import type { ErrorCode } from "../../../agent/platform/errors.ts";
import type { FaultMix } from "../faults/fault-mix.ts";
import type { SimRandom } from "./sim-random.ts";
import type { World } from "./world.ts";

/** The delay of a slow duplicate. The range spans the time that a process needs to restart and be elected. */
const SLOW_MS_MIN = 100;
const SLOW_MS_MAX = 20_000;

const LATE_MS_MIN = 1_000;
const LATE_MS_MAX = 180_000;

/** Receives a node's packets. The network looks it up for each packet, because the node may have restarted. */
export type Receiver = (from: number, packet: Packet) => void;

export type Message =
  | { readonly kind: "datagram"; readonly name: string; readonly body: Uint8Array }
  | {
      readonly kind: "request";
      readonly id: string;
      readonly method: string;
      /** How long the sender waits. */
      readonly timeoutMs: number;
      /** See `RequestOptions`. 0 means that the sender waits only for the response. */
      readonly silenceMs: number;
      readonly body: Uint8Array;
    }
  | { readonly kind: "working"; readonly id: string }
  | { readonly kind: "reply"; readonly id: string; readonly body: Uint8Array }
  | { readonly kind: "refusal"; readonly id: string; readonly code: ErrorCode; readonly message: string };

export interface Packet {
  /** Grows with each process of the sender. */
  readonly epoch: number;
  /** Unique and growing within the epoch. */
  readonly seq: number;
  readonly message: Message;
}

/** An unreliable network between nodes. Each direction of each link can be cut separately. */
export class SimNetwork {
  readonly #world: World;
  readonly #random: SimRandom;
  /** The random stream for slow duplicates. */
  readonly #copyRandom: SimRandom;
  readonly #receivers = new Map<number, Receiver>();
  readonly #cuts = new Set<number>();
  #mix: FaultMix["network"];
  /** The extra delay of each direction, in milliseconds. Models asymmetric routes. */
  readonly #detours = new Map<number, number>();
  /** The loss rate of each direction that has its own. */
  readonly #losses = new Map<number, number>();

  constructor(
    world: World,
    streams: { readonly random: SimRandom; readonly copyRandom: SimRandom },
    mix: FaultMix["network"],
  ) {
    this.#world = world;
    this.#random = streams.random;
    this.#copyRandom = streams.copyRandom;
    this.#mix = mix;
  }

  attach(node: number, receiver: Receiver | null): void {
    if (receiver === null) this.#receivers.delete(node);
    else this.#receivers.set(node, receiver);
  }

  cut(from: number, to: number): void {
    this.#cuts.add(linkOf(from, to));
  }

  heal(from: number, to: number): void {
    this.#cuts.delete(linkOf(from, to));
  }

  healAll(): void {
    this.#cuts.clear();
  }

  isCut(from: number, to: number): boolean {
    return this.#cuts.has(linkOf(from, to));
  }

  /** Makes the network reliable from now on. Packets in flight still arrive as scheduled. */
  becomeGood(): void {
    this.healAll();
    this.#detours.clear();
    this.#losses.clear();
    this.#mix = { ...this.#mix, lossRate: 0, duplicateRate: 0, slowCopyRate: 0, tailRate: 0 };
  }

  detour(from: number, to: number, ms: number): void {
    this.#detours.set(linkOf(from, to), ms);
  }

  /** Drops this share of one direction's packets. Unlike with a cut, the nodes still see each other's presence. */
  lose(from: number, to: number, rate: number): void {
    this.#losses.set(linkOf(from, to), rate);
  }

  send(from: number, to: number, packet: Packet): void {
    const lossRate = this.#losses.get(linkOf(from, to)) ?? this.#mix.lossRate;
    if (this.isCut(from, to) || this.#random.isTrue(lossRate)) return;
    this.#deliver(from, to, packet, this.#delayMs(from, to));
    if (packet.message.kind === "datagram") this.#double(from, to, packet);
    else this.#copySlowly(from, to, packet);
  }

  #double(from: number, to: number, packet: Packet): void {
    const { duplicateRate, lateRate } = this.#mix;
    if (duplicateRate === 0) return;
    while (this.#random.isTrue(duplicateRate)) {
      const lateMs = this.#random.isTrue(lateRate) ? this.#random.magnitude(LATE_MS_MIN, LATE_MS_MAX) : 0;
      this.#deliver(from, to, packet, this.#delayMs(from, to) + lateMs);
    }
  }

  /** The process that received the original drops the duplicate (`ReplayGuard`), so it can only harm the next process. */
  #copySlowly(from: number, to: number, packet: Packet): void {
    const { slowCopyRate } = this.#mix;
    if (slowCopyRate === 0 || !this.#copyRandom.isTrue(slowCopyRate)) return;
    this.#deliver(from, to, packet, this.#copyRandom.magnitude(SLOW_MS_MIN, SLOW_MS_MAX));
  }

  #deliver(from: number, to: number, packet: Packet, delayMs: number): void {
    this.#world.at(delayMs, to, () => this.#receivers.get(to)?.(from, packet));
  }

  #delayMs(from: number, to: number): number {
    const { delayMs, tailRate, tailMs } = this.#mix;
    const usual = delayMs * (0.5 + this.#random.float()) + (this.#detours.get(linkOf(from, to)) ?? 0);
    if (tailRate === 0 || !this.#random.isTrue(tailRate)) return usual;
    return usual + tailMs * this.#random.float() ** 4;
  }
}

function linkOf(from: number, to: number): number {
  return from * 1024 + to;
}
