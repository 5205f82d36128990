import { execFile } from "node:child_process";
import { readFile, writeFile } from "node:fs/promises";
import { basename, join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { promisify } from "node:util";
import { t } from "tap";
import { parameter } from "../../harness/parameter.ts";
import { until } from "../../harness/until.ts";
import { buildBoxPackages } from "../release.ts";
import { DEADLINE_MS, Shops } from "./shops.ts";

/**
 * Tests what happens to boxes in shops, with everything real but the hardware: the Debian package on several hosts with their own
 * systemd, and only the cluster key configured. A client writes continuously, and every acknowledged write must end up on every
 * host.
 */
const SIZE = parameter("HOSTS", 3);
const OUTAGE_MS = 15_000;
const run = promisify(execFile);

/** The same package with a newer version. */
async function newerPackage(path: string, directory: string): Promise<string> {
  const tree = join(directory, "newer");
  await run("dpkg-deb", ["--raw-extract", path, tree]);
  const control = join(tree, "DEBIAN/control");
  const text = await readFile(control, "utf8");
  await writeFile(control, text.replace(/^Version: .*$/m, "$&+newer"));
  await run("dpkg-deb", ["--build", "--root-owner-group", tree, `${tree}.deb`]);
  return `${tree}.deb`;
}

t.test("boxes with nothing but the packages and the key", async (t) => {
  const [deb, node] = await buildBoxPackages();
  const shops = await Shops.boot(SIZE, "trixie");
  t.teardown(() => shops.end());
  const { hosts, network } = shops;
  // The agent does not need it if systemd opens the notification socket for the service.
  for (const host of hosts) await host.run("rm", "/usr/bin/systemd-notify");
  await Promise.all(hosts.map((host) => host.install(deb, node)));
  await shops.open(t);

  await t.test("let the group trivet-apps read files with sealed values, but not administer", async (t) => {
    const host = shops.at(0);
    const asMember = ["setpriv", "--reuid=65534", "--regid=65534", "--groups=trivet-apps"];
    t.match(await host.run("stat", "-c", "%G %a", "/run/trivet/api.sock"), /^trivet-apps 600$/m);
    await t.rejects(host.run(...asMember, "trivet", "config", "show"), /Admin access required/);
    await t.rejects(host.run(...asMember, "ls", "/var/lib/trivet/"), /Permission denied/);
    await host.run("env", "SUDO_USER=ana", "trivet", "config", "show");
    const audit = await until("the journal has it", DEADLINE_MS, () =>
      host.run("journalctl", "-u", "trivet", "--grep", "Audit:").catch(() => null),
    );
    t.match(audit, /who=operator user=ana what="GET \/settings" from=socket/);
  });
  await shops.phase(t, "keep working when the leader loses power", async () => {
    const first = shops.at(await shops.leader());
    await first.kill();
    await delay(OUTAGE_MS);
    await first.boot();
  });
  await shops.phase(t, "keep working when one is shut down and restarted", async () => {
    await shops.at(1).shutDown();
    await shops.at(1).boot();
  });
  await shops.phase(t, "keep working when the leader's cable is pulled", async () => {
    const nth = await shops.leader();
    network.setCable(nth, "down");
    await delay(OUTAGE_MS);
    network.setCable(nth, "up");
  });
  await shops.phase(t, "find each other when all addresses change", () => network.renumber("10.78.0"));
  await shops.phase(t, "keep working with a box whose clock is in 1970", async () => {
    const source = encodeURIComponent("const now=Date.now;const start=now();Date.now=()=>now()-start;");
    // systemd treats a percent sign as the start of a specifier.
    const option = `--import=data:text/javascript,${source}`.replaceAll("%", "%%");
    const path = "etc/systemd/system/trivet.service.d/clock.conf";
    await shops.at(2).write(path, `[Service]\nEnvironment="NODE_OPTIONS=${option}"\n`);
    await shops.at(2).run("systemctl", "daemon-reload");
    await shops.at(2).run("systemctl", "restart", "trivet");
  });
  await shops.phase(t, "keep working when a disk is full, and use it again once it has space", async () => {
    const file = "/var/lib/private/full";
    await shops.at(0).run("sh", "-c", `head -c 1G /dev/zero > ${file} 2>/dev/null || true`);
    await delay(OUTAGE_MS);
    await shops.at(0).run("rm", file);
  });
  await shops.phase(t, "write backups to another disk, or say how to allow that", async (t) => {
    const host = shops.at(1);
    await host.run("mkdir", "/mnt/usb", "/media/late", "/srv/disk");
    const mount = (path: string) => host.run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", path);
    const status = (): Promise<string> => host.run("trivet", "status");
    const backUpTo = async (path: string): Promise<void> => {
      await host.write("etc/default/trivet", `TRIVET_BACKUP_DIR=${path}\n`);
      await host.run("systemctl", "restart", "trivet");
    };
    const untilThere = (path: string): Promise<string> =>
      until(`a backup in ${path}`, DEADLINE_MS, async () => {
        const names = await host.run("ls", path);
        return names.includes(".db\n") ? names : null;
      });
    await backUpTo("/var/backups");
    await untilThere("/var/backups/trivet");
    await mount("/mnt/usb");
    await backUpTo("/mnt/usb");
    const command = await until("it says what is missing", DEADLINE_MS, async () => {
      return /install -d -o \d+ \/mnt\/usb/.exec(await status().catch(() => ""))?.[0] ?? null;
    });
    await host.run("sh", "-c", command);
    await untilThere("/mnt/usb");
    t.notMatch(await status(), /backup/);
    // Now use a disk that is mounted while the agent is running.
    await backUpTo("/media/late");
    await mount("/media/late");
    await host.run("sh", "-c", "chown $(systemctl show -P UID trivet) /media/late");
    await untilThere("/media/late");
    await backUpTo("/srv/disk");
    await until("it says where to", DEADLINE_MS, async () =>
      /read-only.*\/mnt/.test(await status().catch(() => "")) ? true : null,
    );
    await host.run("rm", "/etc/default/trivet");
    await host.run("systemctl", "restart", "trivet");
  });
  await shops.phase(t, "restart an agent that hangs", async () => {
    const restarts = async (): Promise<number> =>
      Number(await shops.at(1).run("systemctl", "show", "--value", "--property=NRestarts", "trivet"));
    const path = "etc/systemd/system/trivet.service.d/watchdog.conf";
    await shops.at(1).write(path, "[Service]\nWatchdogSec=20\nTimeoutAbortSec=1\n");
    await shops.at(1).run("systemctl", "daemon-reload");
    await shops.at(1).run("systemctl", "restart", "trivet");
    await shops.untilHealthy();
    const before = await restarts();
    await shops.at(1).run("systemctl", "kill", "--kill-whom=main", "--signal=STOP", "trivet");
    await until("its watchdog kills it", DEADLINE_MS, async () =>
      (await restarts()) > before ? true : null,
    );
  });
  await shops.phase(t, "upgrade to a newer package one at a time, and downgrade again", async () => {
    const newer = await newerPackage(deb, t.testdir());
    for (const host of hosts) await host.put(newer, "root/newer.deb");
    for (const file of ["newer.deb", basename(deb)])
      for (const host of hosts) {
        await host.run("apt-get", "install", "-y", "--allow-downgrades", `/root/${file}`);
        await shops.untilHealthy();
      }
  });

  await shops.close(t);
  await t.test("keep their data when the package is removed, and not when it is purged", async (t) => {
    const data = async (): Promise<string> =>
      shops.at(2).run("sh", "-c", "ls /var/lib/private/trivet 2>/dev/null || true");
    await shops.at(2).run("apt-get", "remove", "-y", "trivet");
    t.match(await data(), /identity/);
    await shops.at(2).run("apt-get", "purge", "-y", "trivet");
    t.equal(await data(), "");
  });
});
