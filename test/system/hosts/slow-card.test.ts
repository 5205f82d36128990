import { execFile } from "node:child_process";
import { existsSync } from "node:fs";
import { writeFile } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";
import { t } from "tap";
import { needPrograms } from "../../harness/programs.ts";
import { until } from "../../harness/until.ts";
import { Volume } from "../box/volume.ts";
import { buildBoxPackages } from "../release.ts";
import { DEADLINE_MS, Shops } from "./shops.ts";

/** One entry takes several times the watchdog timeout, just as 400 MB at 10 MB/s would with the real unit's 60 s. */
const WATCHDOG_S = 10;
const CARD_BYTES_PER_S = 4 * 1024 * 1024;
const FILL = "CREATE TABLE t AS SELECT printf('%0950d', value) AS key FROM generate_series(1, 110000)";
/** Only cgroup v1 can throttle a device for the whole machine, including write-back. */
const THROTTLE = "/sys/fs/cgroup/blkio/blkio.throttle.write_bps_device";

const run = promisify(execFile);

needPrograms("sqlite3");

t.test(
  "a box with a slow card is not killed by its watchdog",
  { skip: !existsSync(THROTTLE) && "this kernel cannot throttle a disk" },
  async (t) => {
    const packages = await buildBoxPackages();
    const card = await Volume.create(1024);
    const device = (await run("mountpoint", ["--fs-devno", card.path])).stdout.trim();
    const shops = await Shops.boot(1, "trixie");
    t.teardown(async () => {
      await writeFile(THROTTLE, `${device} 0`);
      await shops.end();
      await card.end();
    });
    const host = shops.at(0);
    await host.shutDown();
    await host.useDataDisk(card.path);
    await host.boot();
    const backup = join(t.testdir(), "big.db");
    await run("sqlite3", [backup, FILL]);
    await host.put(backup, "root/big.db");
    await host.write(
      "etc/systemd/system/trivet.service.d/watchdog.conf",
      `[Service]\nWatchdogSec=${WATCHDOG_S}\n`,
    );
    await host.install(...packages);
    const sql = (statement: string): Promise<string> =>
      host.run("trivet", "sql", "--timeout", "60", statement);
    const untilAnswered = (statement: string): Promise<string> =>
      until(statement, DEADLINE_MS, () => sql(statement).catch(() => null));
    await untilAnswered("SELECT 1");
    await writeFile(THROTTLE, `${device} ${CARD_BYTES_PER_S}`);
    const journal = (): Promise<string> => host.run("journalctl", "--unit=trivet", "--no-pager");
    const slowEntries = async (): Promise<number> => (await journal()).split("slow or stuck").length - 1;

    await t.resolves(host.run("trivet", "restore", "--yes", "--no-backup", "/root/big.db"), "a restore");
    t.match(await untilAnswered("SELECT count(*) FROM t"), /110000/);
    const slowBefore = await slowEntries();
    t.ok(slowBefore > 0, "it took long");
    t.notMatch(await journal(), /Watchdog timeout/);

    // The client may give up before the index is there.
    await sql("CREATE INDEX by_key ON t (substr(key, -600))").catch((error: unknown) =>
      t.comment(String(error)),
    );
    t.match(await untilAnswered("SELECT name FROM sqlite_schema WHERE type = 'index'"), /by_key/);
    t.ok((await slowEntries()) > slowBefore, "so did an index");
    t.notMatch(await journal(), /Watchdog timeout/);
  },
);
