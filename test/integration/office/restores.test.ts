import { t } from "tap";
import { systemClock } from "../../../agent/platform/clock.ts";
import { OfficeStore } from "../../../agent/server/database/office-store.ts";
import { openDatabases, WiredSite } from "./wired-site.ts";

for (const [engine, database] of Object.entries(await openDatabases(t)))
  await t.test(engine, async (t) => {
    const office = new OfficeStore(database, "shop", systemClock);

    await t.test(
      "a REPLACE does not double a row of a backup that was taken during a snapshot",
      async (t) => {
        const shop = await WiredSite.open(t, office, "0421", []);
        await shop.execute(
          "CREATE TABLE sale (id INTEGER PRIMARY KEY, cents INT)",
          "INSERT INTO sale VALUES (1, 500)",
        );
        await shop.capture(["sale"]);
        const restore = await shop.backUp();
        await shop.execute("INSERT INTO sale VALUES (2, 30)");
        await shop.settle();
        await restore();
        await shop.execute("REPLACE INTO sale VALUES (1, 501), (2, 7)");
        await shop.settle();
        t.strictSame(await shop.rows("SELECT cents FROM sale ORDER BY cents"), ["7", "30", "501"]);
      },
    );

    await t.test("a row that is purged and restored again and again keeps only so many events", async (t) => {
      const shop = await WiredSite.open(t, office, "0007", ["bill"]);
      shop.header = { keepPurged: ["bill"] };
      await shop.execute("CREATE TABLE bill (id INTEGER PRIMARY KEY)", "INSERT INTO bill VALUES (1)");
      const restore = await shop.backUp();
      for (let nth = 0; nth < 20; nth++) {
        await restore();
        await shop.execute("DELETE FROM bill");
        await shop.settle();
      }
      const restorePurged = await shop.backUp();
      await restore();
      await shop.settle();
      t.equal(
        JSON.parse(`${await shop.rows("SELECT _events FROM bill WHERE purged_at IS NULL")}`).length,
        16,
      );
      await restorePurged();
      await shop.send();
      t.strictSame(await shop.rows("SELECT count(*), count(purged_at) FROM bill"), ["1 1"]);
    });
  });
