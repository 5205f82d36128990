import { execFile } from "node:child_process";
import { readdir, readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { promisify } from "node:util";
import { t } from "tap";
import { makePackage } from "../../harness/bundle.ts";
import { until } from "../../harness/until.ts";
import type { DebianHost } from "./debian-hosts.ts";
import { DEADLINE_MS, Shops } from "./shops.ts";

/**
 * Tests the tarball on Debian 12 hosts. They have no Node, and their systemd (252) does not open its notification socket for the
 * agent, which therefore runs systemd-notify.
 */
const SIZE = 3;
const WATCHDOG_SECONDS = 20;
const OUTAGE_MS = 15_000;
const NEWER = "0.1.999";
const run = promisify(execFile);

/** Installs the tarball as the README describes. */
async function install(host: DebianHost, tarball: string): Promise<void> {
  await host.put(tarball, "root/trivet.tar.xz");
  await host.run("rm", "-rf", "/opt/trivet");
  await host.run("tar", "-xJf", "/root/trivet.tar.xz", "-C", "/");
  await host.run("/opt/trivet/install.sh");
}

/** The same tarball with a newer version. */
async function newerTarball(path: string, directory: string): Promise<string> {
  await run("tar", ["-xJf", path, "-C", directory]);
  const program = join(directory, "opt/trivet/program");
  for (const name of (await readdir(program)).filter((each) => each.endsWith(".mjs"))) {
    const text = await readFile(join(program, name), "utf8");
    await writeFile(join(program, name), text.replaceAll(/"0\.1\.\d+"/g, `"${NEWER}"`));
  }
  const newer = join(directory, "newer.tar.xz");
  await run("tar", ["--use-compress-program=xz -0", "-cf", newer, "-C", directory, "opt/trivet"]);
  return newer;
}

async function show(host: DebianHost, property: string): Promise<string> {
  return (await host.run("systemctl", "show", "--value", `--property=${property}`, "trivet")).trim();
}

t.test("boxes with Debian 12, the tarball and the key", async (t) => {
  const tarball = makePackage("tarball", "--arch", process.arch);
  const shops = await Shops.boot(SIZE, "bookworm");
  t.teardown(() => shops.end());
  const { hosts } = shops;
  const watchdog = `[Service]\nWatchdogSec=${WATCHDOG_SECONDS}\nTimeoutAbortSec=1\n`;
  for (const host of hosts) await host.write("etc/systemd/system/trivet.service.d/watchdog.conf", watchdog);
  await Promise.all(hosts.map((host) => install(host, tarball)));
  await shops.open(t);

  await shops.phase(t, "are not killed by their watchdogs", async (t) => {
    const processes = (): Promise<readonly string[]> =>
      Promise.all(hosts.map((host) => show(host, "MainPID")));
    const before = await processes();
    await delay(3_000 * WATCHDOG_SECONDS);
    t.strictSame(await processes(), before);
  });
  await shops.phase(t, "start an agent again that hangs", async () => {
    const host = shops.at(1);
    await host.run("systemctl", "kill", "--kill-whom=main", "--signal=STOP", "trivet");
    await until("its watchdog kills it", DEADLINE_MS, async () =>
      (await show(host, "NRestarts")) === "1" ? true : null,
    );
  });
  await shops.phase(t, "keep working when the leader is stopped and restarted", async (t) => {
    const first = shops.at(await shops.leader());
    await first.run("systemctl", "stop", "trivet");
    t.equal(await show(first, "Result"), "success");
    await delay(OUTAGE_MS);
    await first.run("systemctl", "start", "trivet");
  });
  await shops.phase(t, "go on when the leader loses its power", async () => {
    const first = shops.at(await shops.leader());
    await first.kill();
    await delay(OUTAGE_MS);
    await first.boot();
  });
  await shops.phase(t, "do not restart with an invalid configuration", async (t) => {
    const host = shops.at(2);
    const path = "etc/systemd/system/trivet.service.d/wrong.conf";
    await host.write(path, "[Service]\nEnvironment=TRIVET_HTTP=nowhere\n");
    await host.run("systemctl", "daemon-reload");
    await t.rejects(host.run("systemctl", "restart", "trivet"));
    t.equal(await show(host, "ExecMainStatus"), "78");
    t.equal(await show(host, "ActiveState"), "failed", "not activating");
    await host.run("rm", `/${path}`);
    await host.run("systemctl", "daemon-reload");
    await host.run("systemctl", "start", "trivet");
  });
  await shops.phase(t, "upgrade to a newer tarball one at a time", async (t) => {
    const newer = await newerTarball(tarball, t.testdir());
    for (const host of hosts) {
      await install(host, newer);
      await shops.untilHealthy();
      t.match(await host.run("trivet", "status"), `version ${NEWER}`);
    }
  });
  await shops.close(t);

  await t.test("have a unit in which systemd understands all but one line", async (t) => {
    for (const host of hosts) {
      const journal = await host.run("journalctl", "--no-pager", "--output=cat", "_PID=1");
      const complaints = [...journal.matchAll(/^\/etc\/systemd\/system\/trivet\.service\S* (.*)$/gm)];
      const texts = new Set(complaints.map(([, text]) => text));
      t.strictSame([...texts], ["Unknown key 'OpenFile' in section [Service], ignoring."]);
    }
  });
  await t.test("keep their data, key and settings when the agent is removed", async (t) => {
    const host = shops.at(2);
    await host.run("/opt/trivet/uninstall.sh");
    const kept = ["/var/lib/trivet/identity.key", "/etc/credstore/trivet-key", "/etc/trivet/trivet.yaml"];
    await host.run("ls", ...kept);
    t.equal(await show(host, "LoadState"), "not-found");
    await t.rejects(host.run("ls", "/opt/trivet"));
    await install(host, tarball);
    await shops.untilHealthy();
  });
});
