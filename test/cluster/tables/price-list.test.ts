import { setTimeout as delay } from "node:timers/promises";
import { t } from "tap";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { Till, WAIT_MS } from "../../harness/fleet/desk.ts";
import { openPublisher, priceList } from "../../harness/fleet/price-list.ts";
import { until } from "../../harness/until.ts";

/** In version N, every price and the one tax rate are N. So a mix of two versions, or a partial one, shows in a single query. */
const ROWS = 50_000;
const SUMMARY = "SELECT count(*), min(cents), max(cents), (SELECT group_concat(rate) FROM tax) FROM product";
const summaryOf = (version: number) => `${ROWS},${version},${version},${version}`;
const PUBLISH = "table publish product products.csv tax tax.csv";
const STALL_MS = 700;
/** An app's trigger that makes the switch take seconds, long enough to be hit. */
const SLOW_TRIGGER = `CREATE TRIGGER slow AFTER UPDATE ON tax BEGIN
  SELECT count(*) FROM (WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 4000000) SELECT i FROM n); END`;

/** Reads each box's own replica again and again, and records what it sees there. */
class Reader {
  readonly seen = new Map<AgentProcess, string[]>();
  #isReading = true;
  readonly #done: Promise<unknown>;

  constructor(boxes: readonly AgentProcess[]) {
    this.#done = Promise.all(boxes.map((box) => this.#read(box)));
  }

  untilAll(boxes: readonly AgentProcess[], version: number): Promise<unknown> {
    const isThere = (box: AgentProcess) => this.seen.get(box)?.at(-1) === summaryOf(version);
    return until(`the boxes have version ${version}`, WAIT_MS, async () => boxes.every(isThere) || null);
  }

  end(): Promise<unknown> {
    this.#isReading = false;
    return this.#done;
  }

  async #read(box: AgentProcess): Promise<void> {
    const seen: string[] = [];
    this.seen.set(box, seen);
    for (; this.#isReading; await delay(200)) {
      const [{ values, error } = {}] = (await box.query(SUMMARY).catch(() => null))?.results ?? [];
      const found = values?.join() ?? (error?.startsWith("no such table") ? "nothing" : undefined);
      if (found !== undefined && found !== seen.at(-1)) seen.push(found);
    }
  }
}

/** Resolves when the box's database is so busy that it does not respond to a trivial query. */
function untilStalled(box: AgentProcess): Promise<unknown> {
  const probe = () => Promise.race([box.query("SELECT 1").then(() => null), delay(STALL_MS, true)]);
  return until(`${box.name} is switching`, WAIT_MS, probe);
}

t.test("a list of 50,000 rows reaches three sites while their tills sell", async (t) => {
  const { office, trust } = await openPublisher(t, "0421", "0007", "0100");
  const big: AgentProcess[] = [];
  for (const nth of [1, 2, 3]) big.push(await office.prepareBox("0421", `till-${nth}`, trust));
  const small = await office.prepareBox("0007", "till", "--boxes=1", trust);
  const late = await office.prepareBox("0100", "till", "--boxes=1", trust);
  for (const box of [...big, small]) box.start();
  for (const box of big)
    await box.untilStatus("three vote", ({ cluster }) => cluster.failuresTolerated === 1);
  for (const site of ["0421", "0007"]) await office.until(`fleet status ${site}`, /health +ok/);
  const reader = new Reader([...big, small, late]);
  t.teardown(() => reader.end());
  const bigTill = new Till(big);
  const smallTill = new Till([small]);
  const lateTill = new Till([late]);
  const selling = <T>(work: Promise<T>) => bigTill.during(smallTill.during(work));
  const publish = async (version: number): Promise<string> => {
    await office.write({
      "products.csv": priceList(ROWS, () => version),
      "tax.csv": `name,rate\nfood,${version}\n`,
    });
    return (await office.try(PUBLISH)).stdout;
  };

  await t.test("the sites that are online get it, and status names the one that is not", async (t) => {
    t.match(await selling(publish(1)), /2 good.*1 offline \(0100\)/);
    await reader.untilAll([...big, small], 1);
    const status = await office.run("table status product");
    t.match(status, /^0421 +ready +1\b/m);
    t.match(status, /^0100 +unknown \(offline\)/m);
  });

  t.match(await big[0]?.execute([SLOW_TRIGGER]), { status: 200, results: [{ error: undefined }] });
  // The leader tries a write out before the followers hear of it. Once a follower is busy with it, it is committed.
  for (const [version, moment, stalling] of [
    [2, "before", "leader"],
    [3, "after", "follower"],
  ] as const)
    await t.test(`the leader is killed during the switch, ${moment} it is committed`, async (t) => {
      const roles = await Promise.all(big.map(async (box) => (await box.status()).raft.role));
      const [leader, watched] = ["leader", stalling].map((role) => big[roles.indexOf(role as "leader")]);
      if (!leader || !watched) throw new Error(`the roles are ${roles}`);
      const publishing = publish(version);
      const killing = async (): Promise<void> => {
        await untilStalled(watched);
        await leader.kill();
        await reader.untilAll([...big.filter((box) => box !== leader), small], version);
      };
      await selling(killing());
      leader.start();
      t.match(await publishing, /2 good/);
      await reader.untilAll(big, version);
      for (const box of big)
        await box.untilStatus("three vote", ({ cluster }) => cluster.failuresTolerated === 1);
    });

  await t.test("the third site comes online, and gets the current rows", async (t) => {
    late.start();
    await lateTill.during(reader.untilAll([late], 3));
    t.match(await office.until("table status product", /3 ready/), /release 3, at 3 sites: 3 ready/);
  });

  await reader.end();
  const versions = ["nothing", ...[1, 2, 3].map(summaryOf)];
  for (const [box, seen] of reader.seen) {
    t.comment(`${box.name}: ${seen.join(" | ")}`);
    t.strictSame(
      seen,
      versions.filter((each) => seen.includes(each)),
      "a reader sees only whole versions, and in order",
    );
  }
  t.strictSame(
    reader.seen.get(late)?.filter((each) => each !== "nothing"),
    [summaryOf(3)],
    "the late site replays none",
  );
  for (const [till, box] of [
    [bigTill, big[0]],
    [smallTill, small],
    [lateTill, late],
  ] as const)
    t.strictSame((await box?.query("SELECT count(*) FROM sale", "strong"))?.results?.[0]?.values, [
      [till.sold],
    ]);
});
