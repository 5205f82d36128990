import assert from "node:assert/strict";
import { t } from "tap";
import { parameter, SEED } from "../../harness/parameter.ts";
import { createCalmSite, isWhole } from "../../sim/model/calm-site.ts";
import { SimRandom } from "../../sim/model/sim-random.ts";
import type { SiteBox } from "../../sim/model/site-box.ts";
import { POLL_MS, SiteStory } from "../../sim/model/site-story.ts";

const SEEDS = parameter("SEEDS", 2);
const DAY_MS = 86_400_000;
/** Longer than a doubt takes to be reported. */
const WATCH_MS = 45_000;

/** Runs `script` on sites of `size` boxes. It gets the boxes in a random order, so that each is the leader in some run. */
function scenario(name: string, size: number, script: (shop: Shop, ...boxes: SiteBox[]) => Promise<void>) {
  t.test(name, async (t) => {
    for (let seed = SEED; seed < SEED + SEEDS; seed++) {
      const shop = new Shop(SimRandom.forPurpose(seed, name), size);
      t.equal(await shop.story.tell(() => script(shop, ...shop.boxes)), null, `seed ${seed}`);
    }
  });
}

class Shop {
  readonly site;
  readonly story;
  readonly boxes;

  constructor(random: SimRandom, size: number) {
    const hooks = { log: null, openingMs: () => 0, onDiscard: () => undefined };
    this.site = createCalmSite({ random, counts: [size], syncMsMax: 20, ...hooks });
    this.story = new SiteStory(this.site, "a power cut");
    const first = random.below(size);
    this.boxes = [...this.site.boxes.slice(first), ...this.site.boxes.slice(0, first)];
  }

  async sell(box: SiteBox, count: number): Promise<void> {
    const sell = async () => (await box.process?.write(2_000).catch(() => false)) !== false;
    for (let left = count; left > 0; left--) await this.story.until(sell, WATCH_MS, "the site sells nothing");
  }

  /** The problems of that kind that `box` shows. */
  alarms(box: SiteBox) {
    return box.process?.fullStatus.problems.filter(({ id }) => id === "writes-may-be-missing") ?? [];
  }

  async untilAlarm(box: SiteBox, about: SiteBox, text: RegExp): Promise<void> {
    const isShown = () =>
      this.alarms(box).some((each) => each.subject === nameOf(about) && text.test(each.text));
    await this.story.until(isShown, WATCH_MS, `box ${box.number} does not report ${text}`);
  }

  async untilNoAlarm(): Promise<void> {
    const isOver = () => this.boxes.every((box) => this.alarms(box).length === 0);
    await this.story.until(isOver, WATCH_MS, "the alarm does not end");
  }

  async expectNoAlarm(forMs = WATCH_MS): Promise<void> {
    for (let leftMs = forMs; leftMs > 0; leftMs -= 4 * POLL_MS) {
      for (const box of this.boxes) assert.deepEqual(this.alarms(box), []);
      await this.story.sleep(4 * POLL_MS);
    }
  }

  /** A is off, C dies, and B's card forgets the last `count` sales. A and B sell on. */
  async loseSales(a: SiteBox, b: SiteBox, c: SiteBox, count: number): Promise<void> {
    await this.sell(a, 1);
    a.crash(DAY_MS);
    await this.sell(b, 1);
    await this.story.sleep(this.site.random.pick([100, 10_000]));
    const forget = b.remember();
    await this.sell(b, count);
    for (const box of [b, c]) box.crash(DAY_MS);
    forget();
    for (const box of [a, b]) box.start();
    await this.sell(a, 3);
  }
}

function nameOf(box: SiteBox): string {
  return `n${box.number}`;
}

// The holder of a single lost sale may not know that it was committed, so Raft sees no conflict.
for (const count of [50, 1])
  scenario(
    `a site that has lost ${count} sales says so until a person has looked`,
    3,
    async (shop, a, b, c) => {
      await shop.loseSales(a, b, c, count);
      for (const box of [a, b]) await shop.untilAlarm(box, c, /Only n\d can tell/);
      // C may return to a running site, or be switched on together with the others.
      for (const box of [a, b]) box.crash(1_000);
      await shop.story.sleep(shop.site.random.pick([1_000, 20_000]));
      c.start();
      await shop.untilAlarm(a, c, /has returned with writes that the site lacks, and keeps them in/);
      await shop.sell(a, 1);
      await a.process?.dismiss(nameOf(c));
      await shop.untilNoAlarm();
      await shop.expectNoAlarm();
    },
  );

scenario("the alarm ends by itself if the box returns with nothing more", 3, async (shop, a, b, c) => {
  await shop.loseSales(a, b, c, 0);
  await shop.untilAlarm(a, c, /Only n\d can tell/);
  c.start();
  await shop.untilNoAlarm();
  await shop.story.until(() => isWhole(shop.site), WATCH_MS, "the site has not repaired itself");
});

scenario("a box in doubt restores the quorum", 3, async (shop, a, b, c) => {
  await shop.loseSales(a, b, c, 0);
  await shop.untilAlarm(a, c, /Only n\d can tell/);
  b.crash(DAY_MS);
  await shop.story.sleep(10_000);
  c.start();
  await shop.sell(a, 1);
});

scenario("the lone voter of two boxes reports its missing standby", 2, async (shop, ...boxes) => {
  const voter = shop.story.leader ?? assert.fail();
  const standby = boxes.find((box) => box !== voter) ?? assert.fail();
  const forget = voter.remember();
  await shop.sell(voter, 5);
  for (const box of boxes) box.crash(DAY_MS);
  forget();
  voter.start();
  await shop.untilAlarm(voter, standby, /Only n\d can tell/);
});

for (const size of [3, 4])
  scenario(
    `no alarm among ${size} boxes: a power cut in mid-sale, and one boots late`,
    size,
    async (shop, ...boxes) => {
      const [late] = boxes;
      await shop.sell(late, 5);
      late.process?.write(2_000).catch(() => undefined);
      await shop.story.sleep(shop.site.random.between(0, 20));
      for (const box of boxes) box.crash(box === late ? 20_000 : 1_000);
      await shop.expectNoAlarm(60_000);
    },
  );

scenario("no alarm: a power cut damages one box, which repairs itself", 3, async (shop, a, b, c) => {
  await shop.sell(a, 5);
  for (const box of [a, b]) box.crash(1_000);
  c.crash(10_000, { loses: "log" });
  await shop.expectNoAlarm(60_000);
  await shop.story.until(() => isWhole(shop.site), WATCH_MS, "the site has not repaired itself");
});

scenario("no alarm: a box is dead, and later the others lose power", 3, async (shop, a, b, c) => {
  c.crash(DAY_MS);
  await shop.expectNoAlarm(15_000);
  for (const box of [a, b]) box.crash(1_000);
  await shop.expectNoAlarm();
  await shop.sell(a, 1);
});

scenario("no alarm: a box reboots, and later another dies", 3, async (shop, a, b, c) => {
  b.crash(1_000);
  await shop.expectNoAlarm(15_000);
  c.crash(DAY_MS);
  await shop.expectNoAlarm();
  await shop.sell(a, 1);
});

scenario("no alarm: a box returns from a power cut after another has died", 3, async (shop, a, b, c) => {
  b.crash(DAY_MS);
  await shop.expectNoAlarm(15_000);
  c.crash(DAY_MS);
  b.start();
  await shop.expectNoAlarm();
  await shop.sell(a, 1);
});
