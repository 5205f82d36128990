import { t } from "tap";
import { Company, ENGINES, type Shop } from "../../harness/fleet/company.ts";
import {
  CAPTURED,
  COLUMNS,
  KEPT,
  ShopModel,
  type Steps,
  type World,
} from "../../harness/fleet/shop-model.ts";
import { parameter, SEED } from "../../harness/parameter.ts";
import { seededRng } from "../../harness/rng.ts";

/** The walk of `ShopModel` on real processes, with kills, and with restores at head office too. */
const STEPS = parameter("STEPS", 60);
const SEEDS = parameter("SEEDS", 1);
const SITE = "0421";

function worldOf(company: Company, shop: Shop): World {
  let backups = 0;
  return {
    site: SITE,
    execute: (...statements) => shop.execute(...statements),
    async backUp() {
      const path = company.office.path(`site-${backups++}.db`);
      await shop.backUp(path);
      return () => shop.restore(path);
    },
    rows: (sql) => company.rows(sql),
    async expect(read, wanted) {
      await company.untilCurrent(SITE, shop);
      await company.until(SITE, read, wanted);
    },
  };
}

function failuresOf(company: Company, shop: Shop, model: ShopModel): Steps {
  const { collector, office, postgres } = company;
  let restoreOffice: (() => Promise<void>) | null = null;
  const backUpOffice = async (): Promise<void> => {
    restoreOffice = await company.backUp();
  };
  const wipe = async (): Promise<void> => {
    // An older backup of head office would need messages from the old box.
    restoreOffice = null;
    await shop.wipe();
  };
  const killSite = () => shop.box.kill().then(() => shop.box.start());
  const killCollector = () => collector.kill().then(() => collector.start());
  return {
    "replace the box": [1, () => model.restore(wipe)],
    "back up head office": [2, backUpOffice],
    "restore head office": [2, async () => restoreOffice?.()],
    "kill the site": [1, killSite],
    "kill the collector": [1, killCollector],
    "kill the database": [1, () => postgres?.kill().then(() => postgres.start()) ?? killCollector()],
    // A running site would wait for up to a minute before it reconnects.
    "kill the broker": [1, () => office.server.restart().then(killSite)],
  };
}

for (let seed = SEED; seed < SEED + SEEDS; seed++)
  for (const [nth, engine] of ENGINES.entries())
    await t.test(`head office's tables equal the model's: ${engine}, seed ${seed}`, async (t) => {
      const company = await Company.open(t, engine, {
        sites: [SITE],
        tables: { captured: CAPTURED, kept: KEPT, columns: COLUMNS },
      });
      const shop = await company.openSite(SITE);
      const model = new ShopModel(worldOf(company, shop), seededRng(ENGINES.length * seed + nth));
      try {
        await model.walk(STEPS, failuresOf(company, shop, model));
      } catch (error) {
        t.comment(await model.dump());
        throw error;
      } finally {
        t.comment(model.taken.join(", "));
      }
      const verify = (table: string) => {
        // The model replaces a sale's last line within one transaction, which could as well be a correction of that line.
        const answer = ["line", "discount"].includes(table) ? ["--doubles=keep"] : [];
        return company.office.run(
          `fleet verify ${SITE} ${table} --collector ${company.collector.url}`,
          ...answer,
        );
      };
      for (const output of await Promise.all(CAPTURED.map(verify))) t.match(output, /All rows are equal/);
    });
