import { isTrivetError } from "../../agent/platform/trivet-error.ts";
import { check } from "./checks/violation.ts";
import { createCalmSite, isWhole } from "./model/calm-site.ts";
import { SimRandom } from "./model/sim-random.ts";
import type { Site, SiteBox } from "./model/site-box.ts";
import { POLL_MS, SiteStory } from "./model/site-story.ts";

/** About 50 sales of this size fill a log, so the logs begin at many different entries. */
const SALE_BYTES = 2_000;
const SALES_MAX = 90;
const TIMEOUT_MS = 2_000;
/** Includes the time for which the damaged box waits for a quorum of the others. */
const REPAIRED_MS_MAX = 30_000;
const DAY_MS = 24 * 3_600_000;

/**
 * One box of three is dead, a power cut damages the databases of the second, and the third may have missed some sales.
 *
 * - If the third box's log reaches the start of the second's, the site sells again without a person.
 * - Otherwise nobody is elected. The site says that it has no quorum, and sells again once the dead box is back.
 * - No acknowledged sale is lost, and the second box stays the same member.
 *
 * Resolves with the failure, or null.
 */
export function runDamage(seed: number, log: ((line: string) => void) | null): Promise<unknown> {
  log?.(`damage of seed ${seed}`);
  return new DamageRun(SimRandom.forPurpose(seed, "damaged databases"), log).run();
}

class DamageRun {
  readonly #site: Site;
  readonly #story: SiteStory;
  readonly #random: SimRandom;
  /** The numbers of the last sale that was sent, and of the last that was acknowledged. */
  #sent = 0;
  #acknowledged = 0;

  constructor(random: SimRandom, log: ((line: string) => void) | null) {
    this.#random = random;
    const onDiscard = (box: SiteBox) => check(this.#sent === 0, () => `box ${box.number} discards its log`);
    this.#site = createCalmSite({ random, log, counts: [3], syncMsMax: 20, openingMs: () => 0, onDiscard });
    this.#story = new SiteStory(this.#site, "a damage");
  }

  run(): Promise<unknown> {
    return this.#story.tell(async () => {
      const story = this.#story;
      const random = this.#random;
      const { boxes } = this.#site;
      const sound = random.pick(boxes.filter((box) => box !== story.leader));
      const damaged = random.pick(boxes.filter((box) => box !== sound));
      const [dead = damaged] = boxes.filter((box) => box !== sound && box !== damaged);
      await this.#sell(damaged, 1 + random.below(SALES_MAX));
      sound.crash(DAY_MS);
      await this.#sell(damaged, random.isTrue(0.3) ? 0 : random.below(SALES_MAX));
      // This sale may reach any of the logs.
      void this.#trySale(damaged);
      await story.sleep(random.between(0, 30));
      dead.crash(DAY_MS);
      damaged.crash(0, { loses: "databases" });
      sound.start();
      await story.until(() => sound.isUp && damaged.isUp, REPAIRED_MS_MAX, "the damaged box does not vote");
      await story.sleep(TIMEOUT_MS);

      const [soundLog, damagedLog] = [sound, damaged].map(({ process }) => process?.status.raft);
      if (Number(soundLog?.lastIndex) < Number(damagedLog?.firstIndex) - 1) {
        for (let leftMs = 2 * TIMEOUT_MS; leftMs > 0; leftMs -= POLL_MS) {
          check(story.leader !== sound, () => `box ${sound.number} is elected without acknowledged sales`);
          await story.sleep(POLL_MS);
        }
        const isLost = sound.process?.status.cluster.failuresTolerated === -1;
        story.expect(isLost, "the sound box reports a quorum, so it cannot be recovered");
        dead.start();
      }
      await story.until(() => this.#tryRead(sound), REPAIRED_MS_MAX, "the site serves nothing");
      await this.#sell(sound, 1);
      dead.start();
      await story.until(() => isWhole(this.#site), REPAIRED_MS_MAX, "the site has not repaired itself");
    });
  }

  async #sell(box: SiteBox, count: number): Promise<void> {
    for (let left = count; left > 0; left--)
      await this.#story.until(() => this.#trySale(box), REPAIRED_MS_MAX, "the site sells nothing");
  }

  #trySale(box: SiteBox): Promise<boolean> {
    return succeeds(async () => {
      const number = ++this.#sent;
      const body = Buffer.alloc(SALE_BYTES);
      body.writeUInt32BE(number);
      await box.process?.write(TIMEOUT_MS, body);
      this.#acknowledged = number;
    });
  }

  #tryRead(box: SiteBox): Promise<boolean> {
    return succeeds(async () => {
      const body = await box.process?.read(TIMEOUT_MS);
      const number = body === undefined ? 0 : Buffer.from(body).readUInt32BE();
      check(number >= this.#acknowledged, () => `sales ${number + 1} to ${this.#acknowledged} are lost`);
    });
  }
}

async function succeeds(request: () => Promise<void>): Promise<boolean> {
  try {
    await request();
    return true;
  } catch (error) {
    if (isTrivetError(error)) return false;
    throw error;
  }
}
