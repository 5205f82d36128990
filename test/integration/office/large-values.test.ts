import { type Test, t } from "tap";
import { systemClock } from "../../../agent/platform/clock.ts";
import { OfficeStore } from "../../../agent/server/database/office-store.ts";
import { openDatabases, WiredSite } from "./wired-site.ts";

const SQLITE_PHOTO = "nullif(lower(hex(photo)), '')";

for (const [engine, database] of Object.entries(await openDatabases(t)))
  await t.test(engine, async (t) => {
    let wallMs = Date.now();
    const office = new OfficeStore(database, "shop", { ...systemClock, wallMs: () => wallMs });
    const photo = engine === "SQLite" ? SQLITE_PHOTO : "encode(photo, 'hex')";
    let sites = 0;
    /** `isEqual` settles, and compares the current rows at both ends. */
    const open = async (t: Test) => {
      const shop = await WiredSite.open(t, office, `${++sites}`, ["item"]);
      shop.header = { keepPurged: ["item"] };
      await shop.upgrade();
      await shop.execute("CREATE TABLE item (id PRIMARY KEY, n INT, photo BLOB, note TEXT)");
      await shop.settle();
      const rows = (where: string) =>
        shop.rows(`SELECT n, ${photo}, note FROM item WHERE site = '${shop.site}' AND ${where} ORDER BY n`);
      const ownRows = () => shop.ownRows(`SELECT n, ${SQLITE_PHOTO}, note FROM item ORDER BY n`);
      const isEqual = async () => {
        await shop.settle();
        return `${await rows("purged_at IS NULL")}` === `${await ownRows()}`;
      };
      return { shop, rows, ownRows, isEqual };
    };

    await t.test("large values arrive under any key, and travel again only if they change", async (t) => {
      const { shop, rows, ownRows, isEqual } = await open(t);
      const keys = ["1", "'1'", "x'ff'", "CAST(x'fe' AS TEXT)", "NULL", "9223372036854775807", "0.1"];
      await shop.execute(
        ...keys.map((key, n) => `INSERT INTO item VALUES (${key}, ${n}, randomblob(66000), 'small')`),
        "UPDATE item SET note = 'é' || hex(randomblob(32767)) WHERE n = 0",
      );
      t.ok(await isEqual());
      const before = shop.valueBytes;
      await shop.execute("UPDATE item SET n = n + 10", "ALTER TABLE item ADD vat INT DEFAULT 7");
      t.ok(await isEqual());
      t.equal(shop.valueBytes, before);
      await shop.execute(
        "UPDATE item SET photo = randomblob(66000) WHERE n = 11",
        "UPDATE item SET photo = x'00' WHERE n = 12",
        "UPDATE item SET id = 'other' WHERE n = 13",
      );
      t.ok(await isEqual());
      const last = await ownRows();
      await shop.execute("DELETE FROM item");
      await shop.execute("INSERT INTO item (id, n) VALUES (1, 99)");
      await shop.settle();
      t.ok(`${await rows("purged_at IS NOT NULL")}` === `${last}`, "purged rows keep them");
      t.equal(shop.problem, null);
      t.strictSame(await shop.rows("SELECT 1 FROM trivet_value UNION SELECT 2 FROM trivet_part"), []);
    });

    await t.test("a value that changes on its way arrives whole, and sales pass it", async (t) => {
      const { shop, rows, isEqual } = await open(t);
      await shop.execute("INSERT INTO item VALUES (1, 1, randomblob(2200000), NULL)");
      for (let batch = 0; batch < 3; batch++) await shop.send();
      await shop.execute("INSERT INTO item (id, n) VALUES (2, 2)");
      await shop.send();
      t.strictSame(await rows("true"), ["1 - -", "2 - -"]);
      await shop.execute("UPDATE item SET photo = randomblob(2200000) WHERE id = 1");
      t.ok(await isEqual());
    });

    await t.test("a value that is purged before it has arrived is a problem", async (t) => {
      const { shop, rows } = await open(t);
      const add = (n: number) => `INSERT INTO item VALUES (1, ${n}, zeroblob(6600${n}), NULL)`;
      await shop.execute(add(1));
      await shop.send();
      await shop.execute("DELETE FROM item");
      await shop.execute(add(2));
      await shop.settle();
      t.match(shop.problem, "a large value of item.photo never reached head office");
      t.strictSame(await rows("photo IS NULL"), ["1 - -"], "it does not get the next row's value");
    });

    /** Returns a function that undoes what the site has sent since this call. */
    const loseKey = (shop: WiredSite) => {
      const theft = { sinceMs: ++wallMs, staying: [], tokenRevision: null };
      return async () => {
        wallMs += 1;
        shop.keys = { keyId: "second", replaced: [{ keyId: "first", theft }] };
        while (!(await office.replaceKey(shop.site, shop.keys, 0)));
      };
    };

    await t.test("undoing a theft brings back the large values of that time", async (t) => {
      const { shop, rows } = await open(t);
      const add = (id: number) =>
        `INSERT INTO item VALUES (${id}, ${id}, randomblob(66000), hex(randomblob(33000)))`;
      await shop.execute(...[1, 2, 3, 4, 5, 6].map(add));
      await shop.settle();
      await shop.execute("DELETE FROM item WHERE id = 1");
      await shop.settle();
      const before = await rows("true");
      const undo = loseKey(shop);
      await shop.execute(
        add(1),
        "DELETE FROM item WHERE id = 2",
        "UPDATE item SET photo = randomblob(66000) WHERE id = 3",
        "UPDATE item SET photo = x'00', note = hex(randomblob(40000)) WHERE id = 4",
        "UPDATE item SET id = 50 WHERE id = 5",
      );
      await shop.settle();
      shop.header = {};
      await shop.execute(
        "UPDATE item SET photo = randomblob(66000) WHERE id = 3",
        "DELETE FROM item WHERE id = 6",
      );
      await shop.settle();
      await undo();
      const after = await rows("true");
      t.strictSame(
        after.map((row, nth) => row === before[nth]),
        Array(6).fill(true),
      );
    });

    await t.test("a snapshot does not hide that a value never arrived", async (t) => {
      const { shop } = await open(t);
      await shop.execute("INSERT INTO item VALUES (1, 1, zeroblob(66000), NULL)");
      await shop.execute("DELETE FROM item");
      await shop.settle();
      await shop.execute("ALTER TABLE item RENAME COLUMN note TO remark");
      await shop.settle();
      t.match(shop.problem, "a large value of item.photo never reached head office");
      await office.requestCheck(shop.site, "item");
      await shop.settle();
      t.equal(shop.problem, null);
    });

    await t.test("a site that cannot send them is a problem, until it is updated", async (t) => {
      const { shop, isEqual } = await open(t);
      shop.sendsValues = false;
      await shop.execute("INSERT INTO item VALUES (1, 1, randomblob(66000), NULL)");
      await shop.settle();
      t.match(shop.problem, "large values of item do not reach head office");
      shop.sendsValues = true;
      t.strictSame([await isEqual(), shop.problem], [true, null]);
    });
  });
