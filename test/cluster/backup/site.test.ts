import { mkdir, readdir, rm, statfs, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { t } from "tap";
import { Company, run, Shop } from "../../harness/fleet/company.ts";
import { operate } from "../../harness/key-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const TIME = /^\d{4}-\S+Z/gm;
const SALE = "CREATE TABLE sale (id INTEGER PRIMARY KEY AUTOINCREMENT, cents INTEGER)";
const MIB = 2 ** 20;

t.test("a site's backups on the fleet's server", async (t) => {
  const company = await Company.open(t, "SQLite", { sites: ["0421", "0007"] });
  const { office } = company;
  await office.server.startRegistry();
  const boxes = await office.openSite("0421");
  const shop = new Shop(boxes[0]);
  const backUp = async (site = "0421") => `${(await office.run(`--site ${site} backup create`)).match(TIME)}`;
  const SUM = "SELECT count(*) || ' ' || sum(cents) FROM sale";
  const sum = async (site = "0421") => /^\d+ \d+/m.exec(await office.run(`--site ${site} sql`, SUM))?.[0];
  let time = "";
  let stolenTime = "";

  await t.test("the first backup needs no setting and no command", async (t) => {
    await office.until("--site 0421 backup list", /^\S+Z +\w{8} +[\d.]+ MiB +database$/m);
    await office.until("fleet status 0421", /^backup +\d{4}-/m);
    t.match(await office.try("--site 0421 restore 2026-01-01T00:00Z --yes"), {
      code: 1,
      stderr: /No backup of the database had arrived by 2026-01-01T00:00:00Z/,
    });
  });

  await t.test("a restore undoes a wrong DELETE, and can itself be undone", async (t) => {
    await shop.execute(SALE, "CREATE TABLE stock (id PRIMARY KEY)");
    await shop.sell(3, 100);
    time = await backUp();
    await shop.sell(2, 10);
    await shop.execute("DELETE FROM sale WHERE cents = 100");
    await company.untilCurrent("0421", shop);
    t.match(await office.try(`--site 0421 restore ${time}`), { code: 2, stderr: /The SQL tables will be/ });
    const restored = await office.run(`--site 0421 restore ${time} --yes`);
    t.match(restored, /3 rows|4 rows/);
    t.equal(await sum(), "3 300");
    await company.untilCurrent("0421", shop);
    t.strictSame(await company.rows(SUM), ["5 320"], "head office has each sale once");
    await office.run(`${/^To undo this, run: trivet (.*)$/m.exec(restored)?.[1]} --yes --no-backup`);
    t.equal(await sum(), "2 20");
  });

  await t.test("another box takes over from one that is killed during a backup", async (t) => {
    // At the default rate limit, this takes some seconds to upload.
    await shop.execute("CREATE TABLE photo (jpeg)");
    for (let nth = 0; nth < 8; nth++) await shop.execute("INSERT INTO photo VALUES (randomblob(500000))");
    const interrupted = operate(boxes[0], "backup", "create").catch(String);
    const busy = await until("a box copies the photos", DEADLINE_MS, async () => {
      for (const box of boxes) {
        const names = await readdir(join(box.directory, "scratch"), { recursive: true }).catch(() => []);
        if (names.some((name) => name.endsWith("manifest.json"))) return box;
      }
      return null;
    });
    await busy.kill();
    await interrupted;
    const survivor = boxes.find(({ isRunning }) => isRunning) ?? busy;
    await until("a backup", DEADLINE_MS, async () =>
      /^\S+Z +\w{8} +[3-9]\.\d MiB +database$/m.exec(
        await operate(survivor, "backup", "create").catch(String),
      ),
    );
    t.match(await office.run(`backup list --api ${survivor.url}`), time, "the earlier backups are intact");
  });

  await t.test("a sale during a restore's download is in the backup that undoes it", async (t) => {
    const survivor = boxes.find(({ isRunning }) => isRunning) ?? boxes[0];
    const photos = `${(await operate(survivor, "backup", "create")).match(TIME)}`;
    const restoring = operate(survivor, "restore", photos, "--yes");
    const download = ["-f", `^restic .*${survivor.directory}/.* dump .*app.db`];
    const restic = await until("the download", DEADLINE_MS, () =>
      run("pgrep", download).then(
        ({ stdout }) => Number.parseInt(stdout, 10),
        () => null,
      ),
    );
    process.kill(restic, "SIGSTOP");
    await survivor.untilStatus("the restore shows", ({ problems }) =>
      problems.some(({ id }) => id === "a-restore-is-running"),
    );
    await new Shop(survivor).execute("CREATE TABLE meanwhile AS SELECT 42 AS answer");
    process.kill(restic, "SIGCONT");
    const [, undo = ""] = /To undo this, run: trivet restore (\S+)/.exec(await restoring) ?? [];
    await operate(survivor, "restore", undo, "--yes", "--no-backup");
    t.strictSame((await survivor.query("SELECT answer FROM meanwhile")).results?.[0]?.values, [[42]]);
  });

  await t.test("a new box and one command bring the site back", async (t) => {
    for (const box of boxes.filter(({ isRunning }) => isRunning)) await box.kill();
    office.changeNetwork("0421");
    const rebuilt = await company.openSite("0421");
    await office.until("--site 0421 backup list", /^\S+Z +(\w{8}) .*\n\S+Z +(?!\1)\w{8} /m);
    await office.run(`--site 0421 restore ${time} --all --yes`);
    t.equal(await sum(), "3 300");
    await rebuilt.sell(1, 1);
    await company.untilCurrent("0421", rebuilt);
    t.strictSame(await company.rows(SUM), ["6 321"], "head office has each sale once");
  });

  await t.test("a nearly full card refuses a backup and a restore, and goes on selling", async (t) => {
    const small = new Shop(await office.prepareBox("0007", "till", "--boxes=1"));
    const { directory } = small.box;
    await mkdir(directory);
    await run("mount", ["-t", "tmpfs", "-o", "size=200m,mode=700", "tmpfs", directory]);
    t.teardown(() => run("umount", ["--lazy", directory]));
    small.box.start();
    await small.execute(SALE);
    await small.sell(1, 5);
    await office.until("--site 0007 backup list", /database/);
    const earlier = await backUp("0007");
    const { bavail, bsize } = await statfs(directory);
    await writeFile(join(directory, "filler"), Buffer.alloc(bavail * bsize - 85 * MIB));
    for (const line of ["backup create", `restore ${earlier} --yes`, `restore ${earlier} --yes --no-backup`])
      t.match(await office.try(`--site 0007 ${line}`), { code: 1, stderr: /needs \d+ MiB more free space/ });
    await small.sell(1, 5);
    t.equal(await sum("0007"), "2 10");
    await rm(join(directory, "filler"));
    await office.run(`--site 0007 restore ${earlier} --yes`);
    t.equal(await sum("0007"), "1 5");
    await small.box.kill();
    stolenTime = earlier;
  });

  await t.test("a backup from after a theft is restored with a warning", async (t) => {
    await office.run(`site rekey 0007 --stolen till --since 1h --keep ${"a".repeat(32)} --yes`);
    await office.reloadBroker();
    office.changeNetwork("0007");
    await company.openSite("0007");
    await office.until("--site 0007 status", /^HA: no/);
    t.match(await office.try(`--site 0007 restore ${stolenTime} --yes`), {
      code: 0,
      stderr: /^Warning: the backup of \S+ arrived after a box was stolen/,
    });
    t.equal(await sum("0007"), "1 5");
  });
});
