import type { Configuration, MemberId } from "../../../agent/core/raft/types.ts";
import type { Rng } from "../../harness/rng.ts";
import { EMPTY_DISK, type Store } from "./disk.ts";
import type { Member } from "./member.ts";
import type { WalkWorld } from "./walk-world.ts";

/** The maximum number of new members in one walk. */
const NEWCOMERS_MAX = 6;

/** The maximum time to fetch a snapshot. Most arrive much sooner. */
const FETCH_MS_MAX = 1500;

/** Injects log compactions, snapshot installs and membership changes. */
export class Churn {
  readonly #rng: Rng;
  readonly #world: WalkWorld;
  readonly #fetching = new Set<MemberId>();
  #newcomers = 0;
  changes = 0;
  restores = 0;

  constructor(world: WalkWorld) {
    this.#world = world;
    this.#rng = world.rng;
  }

  compact(): void {
    const member = this.#world.any(() => true);
    if (member === undefined) return;
    this.#world.input(member, () => member.compact(this.#rng.below(4)));
    this.#world.trace(() => `${member.id}: log begins after ${member.raft.base.index}`);
  }

  /** Fetches a snapshot for a member that was told to, or that lacks a state machine. Only one fetch runs at a time, as in the agent. */
  fetch(member: Member, from: MemberId | null): void {
    if (this.#fetching.has(member.id)) return;
    // A member without a state machine needs a copy that its log continues. If it asked at random, it could miss the only one for too long.
    const isOfUse = ({ store }: Member): boolean =>
      !member.isIncomplete || store.index >= member.raft.base.index;
    const source = from === null ? this.#world.any(isOfUse) : this.#world.find(from);
    if (source === undefined || source === member || source.isIncomplete) return;
    this.#fetching.add(member.id);
    const snapshot = source.store;
    const delayMs = this.#rng.float() ** 3 * FETCH_MS_MAX;
    this.#world.at(this.#world.nowMs + delayMs, () => this.#arrived(member.id, snapshot));
  }

  /** Makes a member replace its state machine unprompted, as it would after diverging from the others. */
  refetch(): void {
    const member = this.#world.any(() => true);
    if (member !== undefined) this.fetch(member, null);
  }

  change(): void {
    const leader = this.#world.any(({ raft }) => raft.role === "leader");
    if (leader === undefined) return;
    const target = this.#drawTarget(leader.raft.configuration);
    this.#world.trace(() => `${leader.id}: is asked for ${JSON.stringify(target)}`);
    this.#world.input(leader, () => {
      if (leader.raft.changeConfiguration(target).kind === "proposed") this.changes++;
    });
  }

  #arrived(id: MemberId, snapshot: Store): void {
    this.#fetching.delete(id);
    const member = this.#world.find(id);
    const isOfUse = member !== undefined && snapshot.index > member.store.index;
    if (!isOfUse || snapshot.index < member.raft.base.index) return;
    member.install(snapshot);
    this.restores++;
    this.#world.trace(() => `${id}: installs the snapshot ${snapshot.index}/${snapshot.term}`);
    if (this.#rng.float() < 0.1 && this.#world.isFaultPhase) this.#world.crash(member);
    else this.#world.input(member, () => member.raft.restore(snapshot));
  }

  /** Draws some of the current members, and sometimes a new one. A removed member never returns. */
  #drawTarget({ voters, learners }: Configuration): { voters: MemberId[]; learners: MemberId[] } {
    const target: { voters: MemberId[]; learners: MemberId[] } = { voters: [], learners: [] };
    for (const id of [...voters, ...learners]) {
      const draw = this.#rng.float();
      const wasVoter = voters.includes(id);
      if (draw < (wasVoter ? 0.75 : 0.4)) target.voters.push(id);
      else if (draw < 0.85) target.learners.push(id);
    }
    if (this.#newcomers < NEWCOMERS_MAX && this.#rng.float() < 0.5) {
      const id = `n${++this.#newcomers}`;
      this.#world.start(this.#world.add(id, EMPTY_DISK));
      target[this.#rng.float() < 0.5 ? "voters" : "learners"].push(id);
    }
    return target;
  }
}
