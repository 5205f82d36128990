import { plan } from "../../../agent/core/placement/plan/plan.ts";
import {
  DEFAULT_PLACEMENT_POLICY,
  type PlacementPolicy,
  type PlannedNode,
  type PlannerInput,
  type PlannerMemory,
  type PlanStep,
} from "../../../agent/core/placement/plan/plan-types.ts";

/**
 * A node of `PlanWorld`, which simulates a cluster as the planner sees it, one second at a time. Nodes come and go, standbys catch up, a
 * lost leader is replaced by one without planner memory, and a membership change is joint for one second.
 */
export interface Box {
  readonly name: string;
  isUp: boolean;
  /** True if its history differs from the leader's. */
  isForked: boolean;
  /** When it was last heard from, or came up. */
  heardMs: number;
  upSinceMs: number;
  /** The times at which it returned, according to its own record. */
  returnsMs: number[];
  memberId: string;
  /** Its previous member, whose data it lost. */
  formerMemberId: string | null;
  /** When it will have all data. Infinite for a spare. */
  caughtUpMs: number;
  /** True if it never catches up. */
  isStuck: boolean;
  score: number | null;
  domain: string | null;
  ineligible: string | null;
  neverVotes: boolean;
  mayLead: boolean;
  isLeaving: boolean;
}

export interface WorldStep {
  readonly atMs: number;
  readonly input: PlannerInput;
  readonly step: PlanStep;
}

const START_MS = 1_000_000;

export class PlanWorld {
  readonly boxes = new Map<string, Box>();
  readonly steps: WorldStep[] = [];
  readonly policy: PlacementPolicy;
  /** The interval between two runs of the planner. */
  tickMs = 1_000;
  /** The time that it takes to replicate all data. */
  copyMs = 2_000;
  nowMs = START_MS;
  voters: readonly string[] = [];
  learners: readonly string[] = [];
  /** The old voters, while the configuration is joint. */
  outgoing: readonly string[] = [];
  /** The boxes that the current change removes. They may still vote in it. */
  readonly #left = new Set<Box>();
  leader: string | null = null;
  memory: PlannerMemory | null = null;
  decision: readonly string[] = [];
  /** Called before each step is carried out. */
  onStep: (step: WorldStep) => void = () => undefined;

  constructor(policy: Partial<PlacementPolicy> = {}) {
    this.policy = { ...DEFAULT_PLACEMENT_POLICY, ...policy };
  }

  /** `ageMs` is how long the box has been up. */
  add(name: string, { ageMs = 0, ...facts }: Partial<Box> & { readonly ageMs?: number } = {}): Box {
    const box: Box = {
      name,
      isUp: true,
      isForked: false,
      heardMs: this.nowMs,
      upSinceMs: this.nowMs - ageMs,
      returnsMs: [],
      memberId: `${name}.1`,
      formerMemberId: null,
      caughtUpMs: Number.POSITIVE_INFINITY,
      isStuck: false,
      score: null,
      domain: null,
      ineligible: null,
      neverVotes: false,
      mayLead: true,
      isLeaving: false,
      ...facts,
    };
    this.boxes.set(name, box);
    return box;
  }

  /** Sets the initial configuration. All of its members have all data. */
  found(voters: readonly string[], learners: readonly string[] = []): void {
    for (const name of [...voters, ...learners]) this.box(name).caughtUpMs = this.nowMs;
    this.voters = voters.map((name) => this.memberOf(name));
    this.learners = learners.map((name) => this.memberOf(name));
  }

  box(name: string): Box {
    const box = this.boxes.get(name);
    if (box === undefined) throw new Error(`no box ${name}`);
    return box;
  }

  stop(name: string): void {
    this.box(name).isUp = false;
  }

  /** Replaces a box's disk, so that it returns as a new member without data. */
  replaceDisk(name: string): void {
    const box = this.box(name);
    if (this.isMember(box)) box.formerMemberId = box.memberId;
    becomeNewMember(box);
    box.upSinceMs = this.nowMs;
    box.returnsMs.push(this.nowMs);
  }

  /** Removes the box from the cluster. */
  remove(name: string): void {
    this.boxes.delete(name);
  }

  start(name: string): void {
    const box = this.box(name);
    if (box.isUp) return;
    Object.assign(box, { isUp: true, heardMs: this.nowMs, upSinceMs: this.nowMs });
    box.returnsMs.push(this.nowMs);
    if (this.isMember(box)) box.caughtUpMs = this.nowMs + 1_000;
  }

  /** Lists the steps after `fromMs` of simulated time, with their times. */
  story(fromMs = 0): readonly string[] {
    const steps = this.steps.filter(({ atMs }) => atMs - START_MS > fromMs);
    return steps.map(({ atMs, step }) => `${(atMs - START_MS) / 1_000} s: ${step.why}`);
  }

  /** The sorted names of the voters and of the standbys. */
  get roles(): string {
    const names = (members: readonly string[]) => members.map(nameOf).sort().join(" ");
    return `${names(this.voters)} | ${names(this.learners)}`;
  }

  /** True if a write would succeed. */
  get isWritable(): boolean {
    return [this.voters, ...(this.outgoing.length > 0 ? [this.outgoing] : [])].every(
      (set) => set.filter((member) => this.isSound(member)).length > set.length / 2,
    );
  }

  /** Runs for `timeMs`, and calls `during` before each tick. */
  run(timeMs: number, during: () => void = () => undefined): void {
    for (const endMs = this.nowMs + timeMs; this.nowMs < endMs;) {
      this.nowMs += this.tickMs;
      during();
      this.#tick();
    }
  }

  isSound(member: string): boolean {
    return this.#isUp(member) && this.#hasAllData(this.box(nameOf(member)));
  }

  input(leader: string): PlannerInput {
    const { nowMs, voters, learners, policy, memory, outgoing } = this;
    const nodes = [...this.boxes.values()].map((box) => this.#nodeOf(box));
    const configuration = { voters, learners, isChanging: outgoing.length > 0 };
    return { nowMs, nodes, configuration, leader, seesQuorum: this.#hearsMajority, policy, memory };
  }

  #tick(): void {
    for (const box of this.boxes.values()) if (box.isUp && !box.isForked) box.heardMs = this.nowMs;
    this.#elect();
    if (this.leader === null) return;
    const input = this.input(this.leader);
    const { step, memory, decision } = plan(input);
    this.memory = memory;
    this.decision = decision;
    this.#endChange();
    if (step === null) return;
    const worldStep = { atMs: this.nowMs, input, step };
    this.onStep(worldStep);
    this.steps.push(worldStep);
    this.#do(step);
  }

  /** True if a majority of the voters is up, even if some of them have no data. */
  get #hearsMajority(): boolean {
    return this.voters.filter((member) => this.#isUp(member)).length > this.voters.length / 2;
  }

  #isUp(member: string): boolean {
    const box = this.boxes.get(nameOf(member));
    return box?.isUp === true && box.memberId === member;
  }

  #elect(): void {
    const { leader } = this;
    if (leader !== null && this.voters.includes(leader) && this.isSound(leader)) return;
    // A reachable majority elects one of the voters that have all data.
    this.#lead(this.#hearsMajority ? (this.voters.find((member) => this.isSound(member)) ?? null) : null);
  }

  #lead(member: string | null): void {
    this.leader = member;
    this.memory = null;
  }

  #do(step: PlanStep): void {
    if (step.kind === "transfer-leadership") {
      this.#lead(step.to);
      return;
    }
    const hadData = new Set([...this.voters, ...this.learners]);
    this.outgoing = this.voters;
    this.voters = step.voters;
    this.learners = step.learners;
    for (const box of this.boxes.values()) {
      const member = box.memberId;
      if (this.isMember(box) && !hadData.has(member)) box.caughtUpMs = this.nowMs + this.copyMs;
      if (!this.isMember(box) && hadData.has(member)) this.#left.add(box);
    }
  }

  #endChange(): void {
    this.outgoing = [];
    // A removed node can only return as a new member.
    for (const box of this.#left) becomeNewMember(box);
    this.#left.clear();
  }

  isMember({ memberId }: Box): boolean {
    return this.voters.includes(memberId) || this.learners.includes(memberId);
  }

  memberOf(name: string): string {
    return this.box(name).memberId;
  }

  #hasAllData({ caughtUpMs, isStuck, isForked }: Box): boolean {
    return !isStuck && !isForked && caughtUpMs <= this.nowMs;
  }

  #nodeOf(box: Box): PlannedNode {
    const { name, memberId, formerMemberId, isForked, score, domain, ineligible, isLeaving } = box;
    const isFormerListed =
      formerMemberId !== null && [...this.voters, ...this.learners].includes(formerMemberId);
    return {
      nodeId: name,
      name,
      memberId,
      formerMemberId: isFormerListed ? formerMemberId : null,
      lostMs: this.nowMs - box.heardMs,
      isForked,
      presentMs: box.heardMs - box.upSinceMs,
      absences: box.returnsMs.filter((returnMs) => this.nowMs - returnMs < 3_600_000).length,
      isCaughtUp: this.#hasAllData(box),
      mayLead: box.mayLead,
      score,
      ineligible,
      neverVotes: box.neverVotes,
      isLeaving,
      domain,
    };
  }
}

function becomeNewMember(box: Box): void {
  const incarnation = Number(box.memberId.slice(box.name.length + 1)) + 1;
  Object.assign(box, { memberId: `${box.name}.${incarnation}`, caughtUpMs: Number.POSITIVE_INFINITY });
}

export function nameOf(member: string): string {
  return member.slice(0, member.lastIndexOf("."));
}
