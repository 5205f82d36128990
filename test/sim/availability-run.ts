import { isTrivetError } from "../../agent/platform/trivet-error.ts";
import { check, Stuck } from "./checks/violation.ts";
import { createCalmSite, isWhole } from "./model/calm-site.ts";
import { SimRandom } from "./model/sim-random.ts";
import type { Site, SiteBox } from "./model/site-box.ts";
import { NOBODY } from "./model/world.ts";

const FORMED_MS_MAX = 120_000;
/** The longest that enough boxes may be up and connected without an acknowledged write. */
const OUTAGE_MS_MAX = 10_000;
/** The pause between writes. It is long enough for the leader to pause its heartbeats. */
const QUIET_MS = 4_000;
const WRITE_TIMEOUT_MS = 2_000;
/** Longer than the planner waits for an unreachable or ineligible voter. */
const FAULT_MS_MAX = 120_000;
/** After the last fault, every box must be a member again within this time. */
const REPAIRED_MS_MAX = 300_000;
const POLL_MS = 500;

/**
 * Boxes with real presence, planner and membership controller form a site, and then fail and return in any order. No person intervenes.
 *
 * - Availability: a write succeeds whenever all boxes but one have been up and connected for 10 s. A site of two needs both. A box that has
 *   lost its log counts as down until its new member has replaced the old one.
 * - No box ever discards an intact replica.
 *
 * Most sites have three boxes. Those with two or four also have a standby. Resolves with the failure, or null.
 */
export async function runAvailability(seed: number, log: ((line: string) => void) | null): Promise<unknown> {
  const run = new AvailabilityRun(SimRandom.forPurpose(seed, "availability"), log);
  log?.(`availability of seed ${seed}`);
  return run.run();
}

/** Boxes that must be enough to accept a write. */
interface Group {
  readonly boxes: readonly SiteBox[];
  /** The last time at which one of the boxes acknowledged a write, was down, or was cut off from another. */
  excusedMs: number;
}

class AvailabilityRun {
  readonly #site: Site;
  readonly #random: SimRandom;
  readonly #groups: readonly Group[];
  /** The site's cluster. Null until the site has formed. */
  #clusterId: string | null = null;
  /** The box that has lost its log. There is at most one, because only a person can repair the loss of a majority. */
  #lost: { readonly box: SiteBox; readonly memberId: string } | null = null;
  #firstWriteMs = 0;
  #faultsEndMs = 0;

  constructor(random: SimRandom, log: ((line: string) => void) | null) {
    this.#random = random;
    this.#site = createCalmSite({
      random,
      log,
      counts: [2, 3, 3, 3, 3, 3, 3, 4],
      syncMsMax: 50,
      openingMs: () => (this.#clusterId === null ? 0 : random.magnitude(100, 40_000)),
      onDiscard: (box) =>
        check(
          this.#clusterId === null || box === this.#lost?.box,
          () => `box ${box.number} discards an intact replica`,
        ),
    });
    const { boxes } = this.#site;
    const enough = boxes.length === 2 ? [boxes] : boxes.map((down) => boxes.filter((box) => box !== down));
    this.#groups = enough.map((boxes) => ({ boxes, excusedMs: 0 }));
  }

  async run(): Promise<unknown> {
    const { world, boxes } = this.#site;
    for (const box of boxes) box.start();
    this.#untilFormed();
    const end = await world.run();
    for (const { process } of boxes) process?.died();
    return end.error;
  }

  #untilFormed(): void {
    const { world, boxes } = this.#site;
    if (world.nowMs > FORMED_MS_MAX) throw this.#stuck("the site has not formed");
    if (!isWhole(this.#site)) {
      world.at(POLL_MS, NOBODY, () => this.#untilFormed());
      return;
    }
    this.#clusterId = boxes[0]?.clusterId ?? null;
    // Some sites of three meet their first faults before their first write. Their boxes must not give up the cluster, although it is blank.
    const isBlank = boxes.length === 3 && this.#random.isTrue(0.3);
    this.#firstWriteMs = world.nowMs + (isBlank ? this.#random.between(0, FAULT_MS_MAX) : 0);
    this.#scheduleFaults();
    this.#watch();
  }

  #scheduleFaults(): void {
    const { world } = this.#site;
    const random = this.#random;
    const drawMs = (max: number) => (random.isTrue(0.5) ? random.magnitude(50, max) : random.between(0, max));
    let inMs = OUTAGE_MS_MAX;
    for (let left = 2 + random.below(6); left > 0; left--) {
      const lastsMs = drawMs(FAULT_MS_MAX);
      world.at(inMs, NOBODY, () => this.#strike(lastsMs));
      this.#faultsEndMs = Math.max(this.#faultsEndMs, world.nowMs + inMs + lastsMs);
      inMs += drawMs(FAULT_MS_MAX / 2);
    }
  }

  #strike(ms: number): void {
    const { boxes } = this.#site;
    const random = this.#random;
    const leader = boxes.find(({ process }) => process?.status.raft.role === "leader");
    const box = (random.isTrue(0.3) ? leader : undefined) ?? random.pick(boxes);
    const others = boxes.filter((other) => other !== box);
    random.pick([
      () => box.crash(ms),
      () => box.crash(ms, { isPowerCut: false }),
      () => box.crash(0, { isPowerCut: false }),
      () => box.hang(ms),
      () => box.becomeIneligible(ms),
      () => this.#cut(box, others, ms),
      () => this.#cut(box, [random.pick(others)], ms),
      () => this.#loseLog(box, ms),
      () => {
        for (const each of boxes) each.crash(random.between(0, ms));
      },
    ])();
    // A fault may be over before the next poll.
    this.#excuse();
  }

  #cut({ number }: SiteBox, others: readonly SiteBox[], ms: number): void {
    const { world, network, log } = this.#site;
    for (const { number: other } of others) {
      log(number, `is cut off from box ${other} for ${Math.round(ms)} ms`);
      network.cut(number, other);
      network.cut(other, number);
      world.at(ms, NOBODY, () => {
        network.heal(number, other);
        network.heal(other, number);
      });
    }
  }

  #loseLog(box: SiteBox, ms: number): void {
    if (this.#lost !== null || box.process === null || this.#site.boxes.length < 3) return;
    this.#lost = { box, memberId: box.memberId };
    box.crash(ms, { loses: this.#random.pick(["log", "disk"]) });
  }

  #watch(): void {
    const { world } = this.#site;
    if (this.#isRepaired) this.#lost = null;
    this.#excuse();
    const waiting = (ms: number) => this.#groups.filter(({ excusedMs }) => world.nowMs - excusedMs > ms);
    const [failed] = waiting(OUTAGE_MS_MAX);
    if (failed) throw this.#stuck(`boxes ${failed.boxes.map((box) => box.number)} accept no write`);
    for (const box of new Set(waiting(QUIET_MS).flatMap(({ boxes }) => boxes))) void this.#write(box);

    const calmMs = world.nowMs - this.#faultsEndMs;
    if (calmMs > REPAIRED_MS_MAX) throw this.#stuck("the site has not repaired itself");
    if (calmMs > OUTAGE_MS_MAX && isWhole(this.#site)) world.end({ kind: "done", error: null });
    else world.at(POLL_MS, NOBODY, () => this.#watch());
  }

  /** True once the box that lost its log knows that its new member has replaced the old one. */
  get #isRepaired(): boolean {
    if (this.#lost === null) return false;
    const { box, memberId } = this.#lost;
    const members = box.process?.status.members.map((member) => member.memberId) ?? [];
    return box.clusterId === this.#clusterId && members.includes(box.memberId) && !members.includes(memberId);
  }

  #excuse(): void {
    const { world, network } = this.#site;
    for (const group of this.#groups) {
      const isDown = (box: SiteBox): boolean =>
        !box.isUp ||
        box === this.#lost?.box ||
        group.boxes.some(({ number }) => network.isCut(box.number, number));
      if (world.nowMs <= this.#firstWriteMs || group.boxes.some(isDown)) group.excusedMs = world.nowMs;
    }
  }

  async #write(box: SiteBox): Promise<void> {
    try {
      await box.process?.write(WRITE_TIMEOUT_MS);
    } catch (error) {
      if (isTrivetError(error)) return;
      throw error;
    }
    for (const group of this.#groups) if (group.boxes.includes(box)) group.excusedMs = this.#site.world.nowMs;
  }

  #stuck(what: string): Stuck {
    const { world, boxes } = this.#site;
    return new Stuck(`at ${Math.round(world.nowMs)} ms, ${what}: ${boxes.join(" / ")}`);
  }
}
