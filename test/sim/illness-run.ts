import { isTrivetError } from "../../agent/platform/trivet-error.ts";
import { createCalmSite } from "./model/calm-site.ts";
import { SimRandom } from "./model/sim-random.ts";
import type { Site, SiteBox } from "./model/site-box.ts";
import { POLL_MS, SiteStory } from "./model/site-story.ts";
import { NOBODY } from "./model/world.ts";

const ELECTION_MS = 900;
/** The sound boxes must be back at their normal pace after this time. Their pace is also measured over periods of this length. */
const RECOVERY_MS = 10_000;
/** The share of the normal number of sales that still counts as the normal pace. */
const PACE_MIN = 0.8;
/** A site that has no fast quorum gets this long to adapt its timeouts, and is then watched for as long. */
const ADAPTING_MS = 90_000;
const SALE_EVERY_MS = 400;
const SALE_TIMEOUT_MS = 30_000;

/**
 * Boxes of a site of three fall ill: a link loses or delays packets or comes and goes, a disk is slow, or a box is short of CPU.
 *
 * - With one ill box, the other two sell at their normal pace again within 10 s, and stay there. They never raise their election timeout.
 *   The ill box leads no more, and their status names it.
 * - If the ill box is needed because another is dead, if all are ill, or if the illness follows the leader, the timeouts grow, sales go on,
 *   and leadership does not go round in circles.
 *
 * Resolves with the failure, or null.
 */
export async function runIllness(seed: number, log: ((line: string) => void) | null): Promise<unknown> {
  log?.(`illness of seed ${seed}`);
  return new IllnessRun(SimRandom.forPurpose(seed, "illness"), log).run();
}

class IllnessRun {
  readonly #site: Site;
  readonly #story: SiteStory;
  readonly #random: SimRandom;
  /** The number of acknowledged sales, by box. */
  readonly #sales = new Map<SiteBox, number>();

  constructor(random: SimRandom, log: ((line: string) => void) | null) {
    this.#random = random;
    const hooks = { openingMs: () => 0, onDiscard: () => undefined };
    this.#site = createCalmSite({ random, log, counts: [3], syncMsMax: 20, ...hooks });
    this.#story = new SiteStory(this.#site, "an illness");
  }

  run(): Promise<unknown> {
    return this.#story.tell(() => this.#pickStory());
  }

  async #pickStory(): Promise<void> {
    const { boxes } = this.#site;
    if (this.#random.isTrue(0.25)) await this.#deposeLeader();
    const chosen = (this.#random.isTrue(0.75) && this.#story.leader) || this.#random.pick(boxes);
    const others = boxes.filter((box) => box !== chosen);
    const oneIll = () => this.#withOneIll(chosen, others);
    const story = this.#random.pick([
      ...Array<typeof oneIll>(7).fill(oneIll),
      () => this.#withOneDeadAndOneSlow(chosen, this.#random.pick(others)),
      () => this.#withAllSlow(),
      () => this.#withSlowLeaders(),
    ]);
    await story();
  }

  /** The leader has a slow link until it resigns. That must not affect what follows. */
  async #deposeLeader(): Promise<void> {
    const { leader } = this.#story;
    if (!leader) return;
    this.#delay(leader, 200);
    for (let leftMs = RECOVERY_MS; leftMs > 0 && this.#story.leader === leader; leftMs -= POLL_MS)
      await this.#story.sleep(POLL_MS);
    this.#delay(leader, 0);
    await this.#story.sleep(2 * RECOVERY_MS);
  }

  async #withOneIll(ill: SiteBox, sound: readonly SiteBox[]): Promise<void> {
    for (const box of sound) void this.#sell(box);
    const normal = await this.#countSales(RECOVERY_MS / 2);
    this.#makeIll(ill, sound);
    let isNamed = false;
    const watch = (): void => {
      for (const { raft, problems } of sound.flatMap(({ process }) => process?.status ?? [])) {
        this.#story.expect(
          raft.electionTimeoutMs === ELECTION_MS,
          "a sound box has raised its election timeout",
        );
        isNamed ||= problems.some(({ subject }) => subject === `n${ill.number}`);
      }
    };
    await this.#countSales(RECOVERY_MS, watch);
    for (let period = 0; period < 2; period++) {
      const sales = await this.#countSales(RECOVERY_MS, () => {
        watch();
        this.#story.expect(this.#story.leader !== ill, "the ill box leads");
      });
      this.#story.expect(sales >= PACE_MIN * 2 * normal, `${sales} sales instead of ${2 * normal}`);
    }
    this.#story.expect(isNamed, "no status names the ill box");
  }

  async #withOneDeadAndOneSlow(slow: SiteBox, dead: SiteBox): Promise<void> {
    const slowDown = this.#drawSlowness();
    const faults = [() => dead.crash(10 * ADAPTING_MS), () => slowDown(slow)];
    for (const fault of faults) this.#site.world.at(this.#random.between(0, 20_000), NOBODY, fault);
    await this.#expectSteady(this.#site.boxes.filter((box) => box !== dead));
  }

  async #withAllSlow(): Promise<void> {
    this.#site.boxes.forEach(this.#drawSlowness());
    await this.#expectSteady(this.#site.boxes);
  }

  /** The leader's work makes whichever box leads slow. */
  async #withSlowLeaders(): Promise<void> {
    const { boxes, world } = this.#site;
    const delayMs = this.#random.between(60, 300);
    const follow = (): void => {
      for (const box of boxes) this.#delay(box, 0);
      if (this.#story.leader) this.#delay(this.#story.leader, delayMs);
      world.at(POLL_MS, NOBODY, follow);
    };
    this.#site.log(NOBODY, `every leader's packets take ${Math.round(delayMs)} ms`);
    follow();
    await this.#expectSteady(boxes);
  }

  async #expectSteady(living: readonly SiteBox[]): Promise<void> {
    for (const box of living) void this.#sell(box, 5 * SALE_EVERY_MS);
    await this.#story.sleep(ADAPTING_MS);
    const terms = new Set<number>();
    let longestMs = 0;
    const sales = await this.#countSales(ADAPTING_MS, () => {
      for (const { raft } of living.flatMap(({ process }) => process?.status ?? [])) {
        terms.add(raft.term);
        longestMs = Math.max(longestMs, raft.electionTimeoutMs);
      }
    });
    this.#story.expect(longestMs > ELECTION_MS, "no election timeout has grown");
    this.#story.expect(sales >= 2 * living.length, `only ${sales} sales`);
    this.#story.expect(terms.size <= 2, `leadership goes round in circles, through ${terms.size} terms`);
  }

  /** Returns a function that slows a box down as far as the longest election timeout still allows for. */
  #drawSlowness(): (box: SiteBox) => void {
    const isDisk = this.#random.isTrue(0.5);
    const ms = this.#random.magnitude(100, 2_000);
    return (box) => {
      this.#site.log(box.number, `has a slow ${isDisk ? "disk" : "link"}: ${Math.round(ms)} ms`);
      if (isDisk) box.extraSyncMs = ms;
      else this.#delay(box, ms / 2);
    };
  }

  #makeIll(ill: SiteBox, sound: readonly SiteBox[]): void {
    const { network, world, log } = this.#site;
    const random = this.#random;
    const outgoing = sound.map(({ number }) => [ill.number, number] as const);
    const incoming = sound.map(({ number }) => [number, ill.number] as const);
    const links = random.pick([outgoing, incoming, [...outgoing, ...incoming]]);
    const lose = (rate: number): void => {
      for (const [from, to] of links) network.lose(from, to, rate);
    };
    const repeat = (everyMs: number, act: () => void): void => {
      act();
      world.at(everyMs, NOBODY, () => repeat(everyMs, act));
    };
    const ms = Math.round(random.magnitude(400, 30_000));
    const badMs = Math.round(random.magnitude(400, 3_000));
    const goodShare = random.between(0.1, 0.6);
    const illnesses = {
      [`loses packets on ${links.join(" ")}`]: () => lose(random.between(links.length > 2 ? 0.3 : 0.5, 1)),
      [`delays packets by ${ms} ms on ${links.join(" ")}`]: () => {
        for (const [from, to] of links) network.detour(from, to, ms);
      },
      [`is off for ${badMs} ms at a time on ${links.join(" ")}`]: () =>
        repeat(badMs * (1 + goodShare), () => {
          lose(1);
          world.at(badMs, NOBODY, () => lose(0));
        }),
      [`takes ${ms} ms to sync`]: () => {
        ill.extraSyncMs = ms;
      },
      "is short of CPU": () => repeat(badMs * (1 + goodShare / 4), () => ill.clock.pause(badMs)),
    };
    const [text, begin] = random.pick(Object.entries(illnesses));
    log(ill.number, text);
    begin();
  }

  #delay({ number }: SiteBox, ms: number): void {
    const { network, boxes } = this.#site;
    for (const { number: other } of boxes) {
      network.detour(number, other, ms);
      network.detour(other, number, ms);
    }
  }

  /** A till, which makes one sale after another until the run ends. */
  async #sell(box: SiteBox, everyMs = SALE_EVERY_MS): Promise<void> {
    for (;;) {
      const pause = this.#story.sleep(everyMs);
      try {
        await box.process?.write(SALE_TIMEOUT_MS);
        this.#sales.set(box, (this.#sales.get(box) ?? 0) + 1);
      } catch (error) {
        if (!isTrivetError(error)) throw error;
      }
      await pause;
    }
  }

  /** Resolves with the number of sales in the next `ms`, and calls `watch` regularly meanwhile. */
  async #countSales(ms: number, watch = (): unknown => null): Promise<number> {
    this.#sales.clear();
    for (let leftMs = ms; leftMs > 0; leftMs -= POLL_MS) {
      await this.#story.sleep(POLL_MS);
      watch();
    }
    return [...this.#sales.values()].reduce((sum, sales) => sum + sales, 0);
  }
}
