import { rm } from "node:fs/promises";
import { t } from "tap";
import { type Backup, formatBackupTime } from "../../../agent/protocol/backups/backup.ts";
import { type Box, eventually, stepsOf } from "../kubernetes/shop.ts";
import {
  deployPostgres,
  inspectBackup,
  query,
  readBooks,
  startLoad,
  untilReady,
  writePostgresImage,
} from "./postgres.ts";
import { atSite, openScene } from "./scene.ts";

const BACKUPS = 10;

t.test("PostgreSQL's volume survives its box", async (t) => {
  const { shop, office } = await openScene(t, ["shop-1", "shop-2", "shop-3"]);
  const [one, two, three] = shop.boxes as [Box, Box, Box];
  const step = stepsOf(t);
  const desk = atSite(t, office);
  writePostgresImage(office.path("postgres.tar"));
  const claim = await deployPostgres(office, "books", { kind: "StatefulSet", box: "shop-2" });
  const annotations = { "trivet/backup-interval": "off" };
  await deployPostgres(office, "cache", { kind: "Deployment", box: "shop-2", annotations, scale: 1 });
  for (const app of ["books", "cache"]) t.equal((await untilReady(one, app)).box, "shop-2");
  /** The sales in each backup, oldest first. */
  const sales: number[] = [];
  let backups: readonly Backup[] = [];

  await step("ten backups under load each start, pass pg_amcheck, and balance", async (t) => {
    await startLoad(one, "books", 200);
    for (let nth = 0; nth < BACKUPS; nth++) await office.run("--site 0421 backup create");
    const all: readonly Backup[] = JSON.parse(await office.run("--site 0421 backup list --json")).backups;
    backups = all
      .filter(({ parts }) => parts.some((part) => part.claim === claim))
      .sort((a, b) => a.arrivedMs - b.arrivedMs)
      .slice(-BACKUPS);
    t.equal(backups.length, BACKUPS);
    t.notMatch(JSON.stringify(all), "cache/data", "a claim can turn its backups off");
    await desk("volume list");
    await two.cutPower();
    await rm(`${two.directory}/lib`, { recursive: true });
    for (const backup of backups) {
      const books = await inspectBackup(office, backup);
      t.ok(books.isBalanced && books.sales > (sales.at(-1) ?? 0), JSON.stringify(books));
      sales.push(books.sales);
    }
  });

  await step("once its box is removed, PostgreSQL runs elsewhere with no other command", async (t) => {
    t.match(
      await desk("volume list"),
      /^books\S+ +shop-2 .* in use$/m,
      "until then, the volume waits for its box",
    );
    await office.until("--site 0421 node remove shop-2 --yes", /Removed/);
    const startMs = performance.now();
    await untilReady(one, "books", (box) => box !== "shop-2");
    t.comment(`PostgreSQL was ready after ${Math.round((performance.now() - startMs) / 1_000)} s.`);
    t.strictSame(await readBooks(one, "books"), { sales: sales.at(-1), isBalanced: true });
    t.comment(
      await office.until(
        "fleet status 0421",
        /books\/data-books-0 was restored at \S+ with data that was \d+ \w+ old/,
      ),
    );
  });

  await step("a volume without a backup waits for a person", async (t) => {
    await office.until(
      "fleet status 0421",
      /cache\/data was on a box that has left the cluster, and is waiting: it has no backup/,
    );
    t.match(await one.kubectl("get pods --namespace=cache"), "Pending");
    t.match(await desk("volume reset cache/data --yes"), /cache\/data has an empty volume on shop-[13]/);
    await untilReady(one, "cache");
    await office.until("fleet status 0421", /cache\/data was emptied/);
    await one.untilHealthy(2);
  });

  await step("a person can go back to an earlier backup, and undo that", async (t) => {
    await query(one, "books", "CREATE TABLE latest ()");
    const time = formatBackupTime(backups[2]?.arrivedMs ?? 0);
    await desk(`restore ${time} --app books --yes`);
    t.strictSame(await eventually("the books", () => readBooks(one, "books")), {
      sales: sales[2],
      isBalanced: true,
    });
    const setAside = async (other = "") =>
      /(pvc-\S+) +set aside/.exec(
        await office.until("--site 0421 volume list", RegExp(` (?!${other} )pvc-\\S+ +set aside`)),
      )?.[1] ?? "";
    const newer = await setAside();
    await desk(`volume use ${newer} --yes`);
    t.equal(await eventually("the table", () => query(one, "books", "SELECT count(*) FROM latest")), "0");
    t.match(
      await office.try(`--site 0421 volume remove ${newer} --yes`),
      { code: 1 },
      "a copy in use cannot be removed",
    );
    await desk(`volume remove ${await setAside(newer)} --yes`);
    t.notMatch(await desk("volume list"), /set aside$/m);
  });

  await step("a box that leaves takes no data with it", async (t) => {
    const { box } = await untilReady(one, "books");
    const [leaving, staying] = box === one.name ? [one, three] : [three, one];
    const cache = (await untilReady(one, "cache")).box === one.name ? one : three;
    await t.rejects(cache.trivet("node", "leave"), /volumes that are not backed up: cache\/data/);
    await one.kubectl("annotate --namespace=cache pvc/data trivet/backup-interval-");
    await query(one, "books", "INSERT INTO latest DEFAULT VALUES");
    await leaving.trivet("node", "leave");
    await untilReady(staying, "books", (name) => name === staying.name);
    t.equal(await query(staying, "books", "SELECT count(*) FROM latest"), "1");
  });
});
