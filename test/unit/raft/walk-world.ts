import type { Message } from "../../../agent/core/raft/messages.ts";
import type { MemberId } from "../../../agent/core/raft/types.ts";
import type { Rng } from "../../harness/rng.ts";
import { Cuts } from "./cuts.ts";
import { describeMessage, describeWrite } from "./describe.ts";
import { baseOf, type Disk, storeOf } from "./disk.ts";
import { Member } from "./member.ts";
import { Safety } from "./safety.ts";

export const TIMING = {
  heartbeatMs: 100,
  electionMs: 1000,
  electionMaxMs: 4000,
  idleHeartbeatMs: 1500,
};

export interface WalkWorldOptions {
  readonly rng: Rng;
  /** Receives one line for each event. */
  readonly trace?: (line: string) => void;
  /** Called when `member` was told to fetch a snapshot, or lacks a state machine. */
  readonly onSnapshotNeeded: (member: Member) => void;
}

/** The members, their network and their disks, in virtual time. Every delay, loss and stall is random, and `Safety` checks every step. */
export class WalkWorld {
  readonly rng: Rng;
  readonly safety = new Safety();
  readonly cuts: Cuts;
  readonly members = new Map<MemberId, Member>();
  /** True if the walk includes membership changes, compactions and snapshots. */
  readonly hasChurn: boolean;
  /** False once the recovery has started. */
  isFaultPhase = true;
  nowMs = 0;
  crashes = 0;
  readonly #options: WalkWorldOptions;
  /** Sorted by time. */
  readonly #events: { readonly atMs: number; readonly act: () => void }[] = [];
  readonly #diskFreeMs = new Map<MemberId, number>();
  readonly #pausedToMs = new Map<MemberId, number>();
  #loss: number;
  #doubling: number;
  #delayMsMax: number;
  #writeMsMax: number;

  constructor(options: WalkWorldOptions) {
    const { rng } = options;
    this.#options = options;
    this.rng = rng;
    this.cuts = new Cuts(rng);
    // Some runs have almost no faults, and some have many.
    this.#loss = rng.pick([0, 0.02, 0.2]);
    this.#doubling = rng.pick([0, 0.05, 0.3]);
    this.#delayMsMax = rng.pick([2, 20, 200]);
    this.#writeMsMax = rng.pick([1, 10, 100]);
    this.hasChurn = rng.float() < 0.7;
  }

  /** Ends all faults, and restarts all members that are down. */
  calm(): void {
    this.isFaultPhase = false;
    this.heal();
    this.#loss = 0;
    this.#doubling = 0;
    this.#delayMsMax = 2;
    this.#writeMsMax = 2;
    for (const id of this.#diskFreeMs.keys()) this.#diskFreeMs.set(id, this.nowMs);
    this.#pausedToMs.clear();
    for (const member of this.members.values()) if (!member.isUp) this.start(member);
  }

  heal(): void {
    this.cuts.heal();
    this.trace(() => `healed`);
  }

  /** Runs until `endMs`, or until `isDone` returns true after an input. */
  runTo(endMs: number, isDone: () => boolean): void {
    while (this.nowMs < endMs) {
      const due = this.#nextTick();
      const event = this.#events[0];
      const nextMs = Math.min(due?.atMs ?? endMs, event?.atMs ?? endMs, endMs);
      this.nowMs = Math.max(this.nowMs, nextMs);
      if (this.nowMs >= endMs) return;
      if (event !== undefined && event.atMs <= nextMs) {
        this.#events.shift();
        event.act();
      } else if (due !== undefined) this.input(due.member, () => null);
      if (isDone()) return;
    }
  }

  /** Runs `act` at the time `dueMs`. */
  at(dueMs: number, act: () => void): void {
    const atMs = onGrid(dueMs);
    let at = this.#events.length;
    while (at > 0 && (this.#events[at - 1]?.atMs ?? 0) > atMs) at--;
    this.#events.splice(at, 0, { atMs, act });
  }

  add(id: MemberId, disk: Disk): Member {
    const member = new Member({ id, disk, timing: TIMING, random: () => this.rng.float() });
    this.members.set(id, member);
    this.safety.join(member);
    return member;
  }

  /** Returns undefined while the member is down or paused. */
  find(id: MemberId): Member | undefined {
    const member = this.#memberOf(id);
    return member.isUp && (this.#pausedToMs.get(id) ?? 0) <= this.nowMs ? member : undefined;
  }

  /** True if another member has a durable state machine that can replace this one. */
  #isCopied({ id, disk }: Member): boolean {
    return [...this.members.values()].some(
      (other) => other.id !== id && storeOf(other.disk).index >= Math.max(1, baseOf(disk).index),
    );
  }

  /** Every input to a member goes through here. */
  input<Result>(member: Member, act: () => Result): Result {
    member.advance(this.nowMs);
    const result = act();
    this.safety.observeCommit(member);
    // Sometimes several inputs are batched.
    if (this.isFaultPhase && this.rng.float() < 0.2) return result;
    const writes = member.writes.length;
    const messages = member.collect(this.nowMs);
    this.safety.observe(member);
    if (member.snapshotFrom !== null || member.isIncomplete) this.#options.onSnapshotNeeded(member);
    const { role, term, commitIndex, leader } = member.raft;
    this.trace(() => `${member.id}: ${role} of ${leader}, term ${term}, commit ${commitIndex}`);
    for (const message of messages) this.#send(member, message);
    if (member.writes.length > writes) this.#write(member);
    return result;
  }

  #send(member: Member, message: Message): void {
    this.safety.checkSent(member, message);
    const { from, to } = message;
    const isLost = this.cuts.isCut(from, to) || this.rng.float() < this.#loss;
    this.trace(() => `${from} ${isLost ? "-x" : "->"} ${to}  ${describeMessage(message)}`);
    if (isLost) return;
    const copies = this.rng.float() < this.#doubling ? 2 : 1;
    for (let copy = 0; copy < copies; copy++) {
      // Most messages are quick, but some are very late.
      const delayMs = this.rng.float() ** 4 * this.#delayMsMax * (this.rng.float() < 0.01 ? 10 : 1);
      this.at(this.nowMs + delayMs, () => this.#deliver(message));
    }
  }

  #deliver(message: Message): void {
    const member = this.#memberOf(message.to);
    if (!member.isUp) return;
    const pausedToMs = this.#pausedToMs.get(member.id) ?? 0;
    if (pausedToMs > this.nowMs) this.at(pausedToMs, () => this.#deliver(message));
    else this.input(member, () => member.raft.step(message));
  }

  /** Sends the newest write of `member` to its disk, which completes one write at a time. */
  #write(member: Member): void {
    const write = member.writes.at(-1);
    const startMs = Math.max(this.nowMs, this.#diskFreeMs.get(member.id) ?? 0);
    const stuckMs = this.isFaultPhase && this.rng.float() < 0.005 ? 2000 : 0;
    const endMs = startMs + this.rng.float() * this.#writeMsMax + stuckMs;
    this.#diskFreeMs.set(member.id, endMs);
    this.at(endMs, () => {
      if (this.rng.float() < 0.5) member.forgetVoidWrites();
      // The write was lost in a crash, superseded, or covered by the completion of a later one.
      if (write === undefined || !member.writes.includes(write)) return;
      let last = member.writeOldest();
      while (last !== undefined && last.sequence < write.sequence) last = member.writeOldest();
      this.trace(() => `${member.id} disk  ${describeWrite(write)}`);
      this.safety.checkDisk(member.id);
      this.input(member, () => member.raft.persisted(write.sequence));
    });
  }

  start(member: Member): void {
    this.trace(() => `${member.id}: starts`);
    member.start(this.nowMs);
    this.input(member, () => null);
  }

  crash(member: Member | undefined): void {
    if (member === undefined) return;
    this.crashes++;
    // Any prefix of the pending writes may have reached the disk without being reported.
    const reached = this.rng.below(member.writes.length + 1);
    for (let write = 0; write < reached; write++) member.writeOldest();
    this.trace(() => `${member.id}: crashes, ${reached} of its open writes reached the disk`);
    member.crash();
    // The databases return at their last checkpoint or later. Rarely, they are lost.
    const draw = this.rng.float();
    if (draw < 0.7) member.disk.store = member.store;
    else if (draw > 0.97 && this.hasChurn && this.#isCopied(member)) {
      this.trace(() => `${member.id}: loses its state machine`);
      member.loseStore();
    }
    this.safety.crashed(member.id);
    this.#diskFreeMs.set(member.id, this.nowMs);
    this.#pausedToMs.delete(member.id);
  }

  /** Pauses the process. Its messages wait, and its clock jumps when it resumes. */
  pause(member: Member | undefined): void {
    if (member === undefined) return;
    this.#pausedToMs.set(member.id, onGrid(this.nowMs + this.rng.float() ** 2 * 3000));
    this.trace(() => `${member.id}: pauses to ${this.#pausedToMs.get(member.id)}`);
  }

  /** Picks a random member that is up, is not paused, and satisfies `isWanted`. */
  any(isWanted: (member: Member) => boolean): Member | undefined {
    const found = [...this.members.values()].filter(
      (member) => member.isUp && (this.#pausedToMs.get(member.id) ?? 0) <= this.nowMs && isWanted(member),
    );
    return found.length === 0 ? undefined : this.rng.pick(found);
  }

  #memberOf(id: MemberId): Member {
    const member = this.members.get(id);
    if (member === undefined) throw new Error(`unknown member ${id}`);
    return member;
  }

  trace(line: () => string): void {
    this.#options.trace?.(`${this.nowMs.toFixed(1).padStart(8)} ${line()}`);
  }

  #nextTick(): { readonly atMs: number; readonly member: Member } | undefined {
    let next: { readonly atMs: number; readonly member: Member } | undefined;
    for (const member of this.members.values()) {
      if (!member.isUp) continue;
      const atMs = Math.max(onGrid(member.deadlineMs), this.#pausedToMs.get(member.id) ?? 0);
      if (next === undefined || atMs < next.atMs) next = { atMs, member };
    }
    return next;
  }
}

/** Rounds up to the next eighth of a millisecond, so that sums and differences of times are exact. */
function onGrid(ms: number): number {
  return Math.floor(ms * 8 + 1) / 8;
}
