import { randomBytes } from "node:crypto";
import { t } from "tap";
import { until } from "../../harness/until.ts";
import { buildBoxPackages } from "../release.ts";
import { shortenVerify } from "../update/packages.ts";
import { DebianHosts } from "./debian-hosts.ts";

/** Tests firmware updates on a real system, with its units, package manager and reboots. */
const DEADLINE_MS = 180_000;
const VERSION_FILE = "/usr/share/till/version";

/**
 * Shell functions: `package NAME VERSION [CONTROL-LINE]`, which reads a postinst from standard input, and `artifact NAME VERSION
 * FILE...`.
 */
const MAKE = `set -e
package() {
    rm -rf tree; mkdir -p tree/DEBIAN tree/usr/share/$1
    printf 'Package: %s\\nVersion: %s\\nArchitecture: all\\nMaintainer: a <a@localhost>\\nDescription: a till\\n' $1 $2 > tree/DEBIAN/control
    if [ -n "$3" ]; then echo "$3" >> tree/DEBIAN/control; fi
    (echo '#!/bin/sh'; cat) > tree/DEBIAN/postinst
    chmod 755 tree/DEBIAN/postinst
    echo $2 > tree/usr/share/$1/version
    dpkg-deb --build --root-owner-group tree $1-$2.deb > /dev/null
}
artifact() {
    name=$1 version=$2; shift 2
    trivet update create $name-$version.tvt "$@" --name $name --version $version --key artifact.key
}
`;

t.test("a box installs firmware and rolls it back", async (t) => {
  const packages = await buildBoxPackages();
  const machines = await DebianHosts.boot(1, "trixie");
  t.teardown(() => machines.end());
  const [host] = machines.hosts;
  if (host === undefined) throw new Error("there is no host");
  const shell = (script: string, ...args: string[]): Promise<string> =>
    host.run("sh", "-c", `cd /root; ${script}`, "sh", ...args);
  const hook = (path: string, script: string): Promise<string> =>
    shell(
      `install -D -m 755 /dev/stdin /etc/trivet/firmware-hooks/${path} <<'END'\n#!/bin/sh\n${script}\nEND`,
    );
  const installed = (): Promise<string> => shell(`cat ${VERSION_FILE}`);
  const untilStatus = (expected: RegExp): Promise<true> =>
    until(`the status is ${expected}`, DEADLINE_MS, async () => {
      const status = await shell("trivet update status").catch(() => "");
      return expected.test(status) ? true : null;
    });

  const untilIdle = (): Promise<true> =>
    until("the installer has ended", DEADLINE_MS, async () =>
      (await shell("systemctl is-active trivet-firmware || true")) === "inactive\n" ? true : null,
    );

  await host.install(...packages);
  await shell(shortenVerify(0, 30));
  await shell(
    "trivet key create --signing artifact.key; install -D -m 644 artifact.key.pem /etc/trivet/artifact-keys/shop.pem",
  );
  for (const version of [1, 2, 3, 4])
    await shell(`${MAKE} package till ${version} </dev/null; artifact till ${version} till-${version}.deb`);

  await t.test("as a Debian package", async (t) => {
    t.equal(await shell("trivet update install till-1.tvt"), "till 1 is installed.\n");
    t.equal(await installed(), "1\n");
    t.equal((await shell("ls /var/lib/trivet-firmware")).trim(), "hooks\nlast.json\nlock\nprogram\nreserve");
  });
  await t.test("and restores the previous version if the new one does not work", async (t) => {
    await hook("verify/10-till", `echo the till does not start >&2; grep -q 1 ${VERSION_FILE}`);
    const says = await shell("trivet update install till-2.tvt || true");
    t.match(says, /till 2: rolled back because the verify step failed: 10-till: the till does not start/);
    t.equal(await installed(), "1\n");
    await hook("verify/10-till", "exit 0");
  });
  await t.test("with a reboot if one is needed", async (t) => {
    await hook("install/60-reboot", "exit 4");
    const boot = "cat /proc/sys/kernel/random/boot_id";
    const before = await shell(boot);
    await shell("trivet update install till-3.tvt").catch(() => "the connection ends with the box");
    await untilStatus(/^till 3 is installed/);
    t.not(await shell(boot), before);
    t.equal(await installed(), "3\n");
    await shell("rm /etc/trivet/firmware-hooks/install/60-reboot");
  });
  await t.test("and resumes after a power cut", async (t) => {
    // The hook hangs on the first attempt.
    await hook("install/10-slow", '[ "$FW_ATTEMPT" -gt 1 ] || sleep 600');
    const asked = shell("trivet update install till-4.tvt").catch(() => "the connection ends with the box");
    await untilStatus(/^till 4 is being installed \(install\)/);
    await host.kill();
    await asked;
    await host.boot();
    await untilStatus(/^till 4 is installed/);
    t.equal(await installed(), "4\n");
    await shell("rm /etc/trivet/firmware-hooks/install/10-slow");
  });
  await t.test("even if the power is cut while a package is being unpacked", async (t) => {
    await shell(`${MAKE} package big 1 </dev/null; head -c 300M /dev/urandom > tree/usr/share/big/data
      dpkg-deb -Znone --build tree big-1.deb; artifact big 1 big-1.deb`);
    const asked = shell("trivet update install big-1.tvt").catch(() => "the connection ends with the box");
    await until("dpkg unpacks it", DEADLINE_MS, () =>
      shell("ls /usr/share/big/data.dpkg-new").catch(() => null),
    );
    await host.kill();
    await asked;
    await host.boot();
    await untilStatus(/^big 1 is installed/);
    t.match(await shell("dpkg --status big; ls /usr/share/big"), /Status: install ok installed.*\ndata\n/s);
  });
  await t.test("also a package whose content has changed but whose version has not", async (t) => {
    await shell(`${MAKE} package till 4 </dev/null; echo 4, mended > tree${VERSION_FILE}
      dpkg-deb --build tree till-4.deb > /dev/null; artifact till 4-mended till-4.deb`);
    await hook("verify/10-till", "exit 1");
    t.match(await shell("trivet update install till-4-mended.tvt || true"), /rolled back/);
    t.equal(await installed(), "4\n");
    await hook("verify/10-till", "exit 0");
    t.match(await shell("trivet update install till-4-mended.tvt"), /is installed/);
    t.equal(await installed(), "4, mended\n");
  });
  await t.test("one at a time, even while another program installs packages", async (t) => {
    await shell(`${MAKE} echo 'sleep 30' | package slow 1; artifact slow 1 slow-1.deb`);
    const isBeingSetUp = (): Promise<true> =>
      until("the slow package is being set up", DEADLINE_MS, async () =>
        (await shell("dpkg --status slow || true")).includes(" half-configured") ? true : null,
      );
    const first = shell("trivet update install slow-1.tvt");
    await isBeingSetUp();
    t.match(
      await shell("trivet update install till-1.tvt 2>&1 || true"),
      /slow 1 is being installed \(install\). Wait for it to finish/,
    );
    t.equal(await first, "slow 1 is installed.\n");

    const byHand = shell("dpkg -i slow-1.deb");
    await isBeingSetUp();
    t.equal(await shell("trivet update install till-1.tvt"), "till 1 is installed.\n");
    await byHand;
    // The same applies during the rollback.
    await hook("verify/10-till", "touch /run/verifies; sleep 10; exit 1");
    const refused = shell("trivet update install till-2.tvt || true");
    await until("the till is verified", DEADLINE_MS, () => shell("ls /run/verifies").catch(() => null));
    const byHandAgain = shell("dpkg -i slow-1.deb");
    t.match(await refused, /till 2: rolled back/);
    await byHandAgain;
    t.equal(await installed(), "1\n");
    await hook("verify/10-till", "exit 0");
  });
  await t.test("rejects an update that does not fit, or that would remove the agent", async (t) => {
    await shell(`${MAKE} package fat 1 'Installed-Size: 999999999' </dev/null; artifact fat 1 fat-1.deb`);
    t.match(
      await shell("trivet update install fat-1.tvt || true"),
      /check step failed: 50-backend: not enough disk space in .*: \d+ MB free, 976690 MB needed/,
    );
    await shell(`${MAKE} package foe 1 'Conflicts: trivet' </dev/null; artifact foe 1 foe-1.deb`);
    t.match(
      await shell("trivet update install foe-1.tvt || true"),
      /foe 1: rejected because the check step failed/,
    );
  });
  await t.test(
    "also rolls back the new package's dependencies, and a package that cannot be configured",
    async (t) => {
      await shell("mkdir -p /etc/systemd/system/trivet-firmware.service.d");
      await host.write(
        "etc/systemd/system/trivet-firmware.service.d/test.conf",
        "[Service]\nExecStart=\nExecStart=/usr/bin/trivet installer --hook-timeout 20 --retry 1\n",
      );
      await shell("systemctl daemon-reload");
      await untilIdle();
      await shell(`${MAKE} package lib 1 </dev/null; dpkg -i lib-1.deb; package lib 2 </dev/null
      echo 'sleep 600' | package bad 1 'Depends: lib (>= 2)'; artifact bad 1 bad-1.deb lib-2.deb`);
      t.match(
        await shell("trivet update install bad-1.tvt || true"),
        /bad 1: rolled back because .* timed out after 20 s/,
      );
      t.match(await shell("cat /usr/share/lib/version; ls -d /usr/share/bad || true"), /^1\n$/);
      await shell("rm -r /etc/systemd/system/trivet-firmware.service.d; systemctl daemon-reload");
      await untilIdle();
    },
  );
  await t.test("is not stopped by what it installs", async (t) => {
    await shell(
      `${MAKE} echo 'systemctl restart trivet-firmware || true' | package busy 1; artifact busy 1 busy-1.deb`,
    );
    t.match(await shell("trivet update install busy-1.tvt"), /^busy 1 is installed/);
  });
  await t.test("can update the agent, and rolls back one that does not serve", async (t) => {
    await host.write("etc/credstore/trivet-key", randomBytes(32).toString("hex"));
    await shell("systemctl restart trivet");
    const untilServed = () =>
      until("the agent serves", DEADLINE_MS, () => shell("trivet sql 'SELECT 1'").catch(() => null));
    await untilServed();
    await shell(`${MAKE}
      rebuild() {
          sed -i "s/^Version: .*/&+$1/" agent/DEBIAN/control
          dpkg-deb --build --root-owner-group agent agent-$1.deb > /dev/null; artifact trivet $1 agent-$1.deb
      }
      dpkg-deb --raw-extract trivet_*.deb agent; rebuild newer
      echo 'throw new Error("no agent")' > "$(grep -l '"../agent/agent.ts"' agent/usr/lib/trivet/*.map | sed 's/.map$//')"
      rebuild broken`);
    await shell(shortenVerify(10, 30));
    t.equal(await shell("trivet update install trivet-newer.tvt"), "trivet newer is installed.\n");
    await untilServed();
    t.match(
      await shell("trivet update install trivet-broken.tvt || true"),
      /trivet broken: rolled back because the verify step failed: 90-agent: no longer working: .*the agent/,
    );
    await untilServed();
    t.match(await shell("dpkg-query --show trivet"), /\+newer\n$/);
  });
  await t.test("an idle installer exits", untilIdle);
});
