import { t } from "tap";
import { type Box, eventually, stepsOf } from "../kubernetes/shop.ts";
import {
  deployPostgres,
  findServers,
  query,
  readBooks,
  startLoad,
  untilReady,
  writePostgresImage,
} from "./postgres.ts";
import { atSite, openScene } from "./scene.ts";

const APPS = { books: "StatefulSet", stock: "Deployment" } as const;
const NAMES = Object.keys(APPS);
const SAMPLE_MS = 200;

t.test("with trivet/restore-after, a volume leaves a box that is cut off", async (t) => {
  const { shop, office, setUplink } = await openScene(t, ["shop-1", "shop-2", "shop-3"]);
  const [one, two] = shop.boxes as [Box, Box];
  const step = stepsOf(t);
  const desk = atSite(t, office);
  const untilProblem = (wanted: RegExp) =>
    eventually(`status shows ${wanted}`, async () => {
      const texts = (await one.status()).problems.map(({ text }) => text).join("\n");
      if (wanted.test(texts)) return texts;
      throw new Error(texts);
    });
  const hasTable = async (app: string, table: string) =>
    (await eventually(`${app} responds`, () =>
      query(one, app, `SELECT to_regclass('${table}') IS NOT NULL`),
    )) === "t";
  const most = new Map<string, number>();
  const sampler = setInterval(() => {
    for (const app of NAMES) most.set(app, Math.max(most.get(app) ?? 0, findServers(app).size));
  }, SAMPLE_MS);
  t.teardown(() => clearInterval(sampler));

  writePostgresImage(office.path("postgres.tar"));
  for (const [app, kind] of Object.entries(APPS)) {
    await deployPostgres(office, app, {
      kind,
      box: "shop-2",
      annotations: { "trivet/restore-after": "20s" },
    });
    t.equal((await untilReady(one, app)).box, "shop-2");
    await startLoad(one, app, 50);
  }
  await desk("backup create");
  for (const app of NAMES) await query(one, app, "CREATE TABLE after_backup ()");

  await step(
    "without an uplink the restore waits, and a box that returns meanwhile keeps its data",
    async (t) => {
      await setUplink("down");
      two.setCable("down");
      t.comment(await untilProblem(/(?:is on a box that is out of service, and is waiting: .*){2}/s));
      for (const app of NAMES) t.equal(findServers(app).size, 0, `the fence has stopped ${app}`);
      two.setCable("up");
      await one.untilHealthy(3);
      await untilProblem(/^(?!.*The volume of)/s);
      await setUplink("up");
      for (const app of NAMES) t.ok(await hasTable(app, "after_backup"));
    },
  );

  await step("with an uplink, both apps run elsewhere with no command", async (t) => {
    two.setCable("down");
    const startMs = performance.now();
    for (const app of NAMES) {
      await untilReady(one, app, (box) => box !== "shop-2");
      t.comment(`${app} was ready after ${Math.round((performance.now() - startMs) / 1_000)} s.`);
      const { sales, isBalanced } = await readBooks(one, app);
      t.ok(sales > 0 && isBalanced);
      t.notOk(await hasTable(app, "after_backup"));
    }
  });

  await step("the returning box's newer copies are set aside until a person decides", async (t) => {
    two.setCable("up");
    await one.untilHealthy(3);
    t.comment(await office.until("fleet status 0421", /(?:shop-2 keeps an unused copy of .*){2}/s));
    const copies = (await desk("volume list")).match(/pvc-\S+(?= +set aside)/g) ?? [];
    const countBackups = async () =>
      (await office.run("--site 0421 backup list --json")).split(`"${copies[0]}"`).length - 1;
    const before = await countBackups();
    await desk("backup create");
    t.ok(before > 0 && before === (await countBackups()), "a copy that is set aside is not backed up");
    for (const app of NAMES) t.not((await untilReady(one, app)).box, "shop-2");
    for (const copy of copies) await desk(`volume use ${copy} --yes`);
    for (const app of NAMES) {
      await untilReady(one, app, (box) => box === "shop-2");
      t.ok(await hasTable(app, "after_backup"), "nothing was lost");
    }
  });
  t.strictSame([...most.values()], [1, 1], "two copies of an app have never run at once");
});
