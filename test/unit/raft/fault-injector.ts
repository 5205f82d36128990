import type { Churn } from "./churn.ts";
import type { WalkWorld } from "./walk-world.ts";

/** The maximum interval between two events. */
const EVENT_INTERVAL_MS_MAX = 50;

/** Injects random events into a walk, one at a time: client requests, crashes and network faults. */
export class FaultInjector {
  readonly #world: WalkWorld;
  /** One of these is picked at random. An event that is listed more often happens more often. */
  readonly #kinds: readonly (() => void)[];
  #reads = 0;
  #commands = 0;

  constructor(world: WalkWorld, churn: Churn) {
    this.#world = world;
    const often = (times: number, act: () => void) => Array.from({ length: times }, () => act);
    this.#kinds = [
      ...often(12, () => this.propose()),
      ...often(8, () => this.#read()),
      () => world.crash(world.any(() => true)),
      ...often(5, () => this.#restart()),
      () => this.#cut(),
      ...often(3, () => world.heal()),
      () => this.#loseLeader(),
      ...often(2, () => this.#depose()),
      () => this.#transfer(),
      () => this.#learn(),
      () => world.pause(world.any(() => true)),
    ];
    if (!world.hasChurn) return;
    this.#kinds = [
      ...this.#kinds,
      ...often(3, () => churn.compact()),
      ...often(4, () => churn.change()),
      () => churn.refetch(),
    ];
  }

  /** Injects the next event, and continues until the recovery starts. */
  begin(): void {
    if (!this.#world.isFaultPhase) return;
    this.#world.rng.pick(this.#kinds)();
    this.#world.at(this.#world.nowMs + this.#world.rng.float() * EVENT_INTERVAL_MS_MAX, () => this.begin());
  }

  /** Returns the index of the entry, or null if no leader accepted it. */
  propose(): number | null {
    const leader = this.#world.any((member) => member.raft.role === "leader");
    if (leader === undefined) return null;
    const command = Buffer.from(`x${++this.#commands}`);
    const result = this.#world.input(leader, () => leader.raft.propose(command));
    return result.kind === "proposed" ? result.index : null;
  }

  #read(): void {
    const leader = this.#world.any((member) => member.raft.role === "leader");
    if (leader === undefined) return;
    const read = ++this.#reads;
    this.#world.safety.readAsked(read);
    this.#world.trace(() => `${leader.id}: read ${read} from ${this.#world.safety.committed.length}`);
    this.#world.input(leader, () => leader.raft.read(read));
  }

  #restart(): void {
    const down = [...this.#world.members.values()].filter((member) => !member.isUp);
    if (down.length > 0) this.#world.start(this.#world.rng.pick(down));
  }

  #cut(): void {
    this.#world.cuts.draw([...this.#world.members.keys()]);
    this.#world.trace(() => `cut: ${this.#world.cuts}`);
  }

  #loseLeader(): void {
    const member = this.#world.any(({ raft }) => raft.leader !== null);
    const leader = member?.raft.leader ?? null;
    if (member === undefined || leader === null) return;
    const delayMs = this.#world.rng.below(50);
    this.#world.trace(() => `${member.id}: hears that ${leader} is lost`);
    this.#world.input(member, () => member.raft.leaderLost(leader, delayMs));
  }

  /** Cuts the leader off with a few others, and notifies the rest. Two members may then believe that they lead. */
  #depose(): void {
    const leader = this.#world.any((member) => member.raft.role === "leader");
    if (leader === undefined) return;
    const others = [...this.#world.members.values()].filter((member) => member !== leader && member.isUp);
    const inside = new Set([
      leader.id,
      ...others.filter(() => this.#world.rng.float() < 0.2).map(({ id }) => id),
    ]);
    this.#world.cuts.separate([...this.#world.members.keys()], inside);
    this.#world.trace(() => `cut off: ${[...inside].join(" ")}`);
    for (const member of others) {
      const isAware = !inside.has(member.id) && this.#world.find(member.id) !== undefined;
      const delayMs = this.#world.rng.below(50);
      if (isAware) this.#world.input(member, () => member.raft.leaderLost(leader.id, delayMs));
    }
  }

  #transfer(): void {
    const leader = this.#world.any((member) => member.raft.role === "leader");
    if (leader === undefined) return;
    const to = this.#world.rng.float() < 0.5 ? null : this.#world.rng.pick([...this.#world.members.keys()]);
    this.#world.trace(() => `${leader.id}: hands over to ${to ?? "anyone"}`);
    this.#world.input(leader, () => leader.raft.transferLeadership(to));
  }

  /** Tells a member out of band that an entry is committed, possibly long before it receives the entry. */
  #learn(): void {
    const { committed } = this.#world.safety;
    const member = this.#world.any(() => true);
    const position = committed[committed.length - 1 - this.#world.rng.below(3)];
    if (member !== undefined && position !== undefined) {
      this.#world.input(member, () => member.raft.learnCommitted(position));
    }
  }
}
