import { deepStrictEqual } from "node:assert";
import { t } from "tap";
import { systemClock } from "../../../agent/platform/clock.ts";
import { OfficeStore } from "../../../agent/server/database/office-store.ts";
import { CAPTURED, COLUMNS, KEPT, ShopModel, type World } from "../../harness/fleet/shop-model.ts";
import { parameter, SEED } from "../../harness/parameter.ts";
import { seededRng } from "../../harness/rng.ts";
import { openDatabases, WiredSite } from "./wired-site.ts";

/** The walk of `ShopModel` in one process. A seed also decides where batches end, when snapshots run, and whether work is interrupted. */
const STEPS = parameter("STEPS", 100);
const SEEDS = parameter("SEEDS", 2);

for (const [nth, [engine, database]] of Object.entries(await openDatabases(t)).entries())
  for (let seed = SEED; seed < SEED + SEEDS; seed++)
    await t.test(`head office's tables equal the model's: ${engine}, seed ${seed}`, async (t) => {
      const shop = await WiredSite.open(
        t,
        new OfficeStore(database, "shop", systemClock),
        `${seed}`,
        CAPTURED,
      );
      shop.header = { keepPurged: KEPT, columns: new Map(Object.entries(COLUMNS)) };
      shop.sliceMs = seed % 2 === 0 ? 0 : 60_000;
      const world: World = {
        site: shop.site,
        execute: (...statements) => shop.execute(...statements),
        backUp: () => shop.backUp(),
        rows: (sql) => shop.rows(sql),
        async expect(read, wanted) {
          await shop.settle();
          // A line that is voided before a restore's snapshot may have had other values in the backup.
          for (const table of ["line", "discount"])
            if ((await shop.problemOf(table))?.includes("cannot tell some rows")) {
              await shop.office.requestCheck(shop.site, table);
              await shop.settle();
            }
          // The model replaces a sale's last line within one transaction, which could as well be a correction of that line.
          for (const table of ["line", "discount"])
            if (shop.problem?.includes(`of ${table} twice`)) await shop.answer(table, "keep");
          deepStrictEqual([await read(), shop.problem], [wanted, null]);
        },
      };
      const rng = seededRng(2 * seed + nth);
      const model = new ShopModel(world, rng);
      const steps = {
        send: [4, () => shop.send()],
        scan: [2, () => shop.scan(rng.pick(CAPTURED))],
        "drop a column": [1, () => model.dropColumn()],
      } as const;
      await t.resolves(model.walk(STEPS, steps));
      if (!t.passing()) t.comment(`${model.taken.join(", ")}\n${await model.dump()}`);
    });
