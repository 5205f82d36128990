import { execFileSync } from "node:child_process";
import { writeFile } from "node:fs/promises";
import { t } from "tap";
import { HeadOffice } from "../../harness/fleet/head-office.ts";
import { type DebianHost, DebianHosts } from "../hosts/debian-hosts.ts";
import { eventually } from "../kubernetes/shop.ts";
import { buildBoxPackages } from "../release.ts";
import { shortenVerify } from "./packages.ts";
import { SystemdSite, sh } from "./systemd-site.ts";

const RUNS = "ExecStart=/bin/sleep infinity";
const START =
  "systemctl enable $DPKG_MAINTSCRIPT_PACKAGE; systemctl restart $DPKG_MAINTSCRIPT_PACKAGE || true";
/** Builds the package $1 in version $2. Its service has the lines $3, and its postinst is $4. */
const PACKAGE = `rm -rf tree; mkdir -p tree/DEBIAN tree/usr/lib/systemd/system
printf 'Package: %s\\nVersion: %s\\nArchitecture: all\\nMaintainer: a <a@localhost>\\nDescription: a till\\n' $1 $2 > tree/DEBIAN/control
printf '[Service]\\n%s\\n[Install]\\nWantedBy=multi-user.target\\n' "$3" > tree/usr/lib/systemd/system/$1.service
printf '#!/bin/sh\\n%s\\n' "$4" > tree/DEBIAN/postinst
chmod 755 tree/DEBIAN/postinst
dpkg-deb --build --root-owner-group tree $1_$2_all.deb`;

t.test("a box updates the operator's own programs", async (t) => {
  const machines = await DebianHosts.boot(2, "trixie");
  t.teardown(() => machines.end());
  const [desk, host] = machines.hosts as [DebianHost, DebianHost];
  const office = await HeadOffice.open(t, desk.place);
  const site = new SystemdSite("0001", [host]);
  t.teardown(() => site.end());
  await site.install(office, await buildBoxPackages());
  await sh(host, shortenVerify(5, 10));
  const pack = (name: string, version: string, service: string, postinst = START): string => {
    execFileSync("sh", ["-ec", PACKAGE, "sh", name, version, service, postinst], { cwd: office.directory });
    return `${name}_${version}_all.deb`;
  };
  const rollOut = (file: string) => {
    const flags = "--to www --steps 100 --soak 0s".split(" ");
    return office.attempt("update", "deploy", file, "--at", office.url, ...flags);
  };
  const installAsRoot = async (file: string): Promise<string> => {
    await office.run("update", "create", `${file}.tvt`, file);
    await host.put(office.path(`${file}.tvt`), "root/next.tvt");
    return sh(host, "trivet update install /root/next.tvt || true");
  };
  const untilTillRuns = () => eventually("the till runs", () => sh(host, "systemctl is-active till"), 30_000);

  await t.test("a release whose service fails is rolled back", async (t) => {
    t.match(await rollOut(pack("till", "1", RUNS)), { code: 0 });
    t.match(await rollOut(pack("till", "2", "ExecStart=/bin/false\nRestart=always")), {
      code: 1,
      output: /2: rolled back .* no longer working: till\.service$/m,
    });
    await untilTillRuns();
  });

  await t.test("a release that leaves the old process running is verified on a new one", async (t) => {
    t.match(
      await installAsRoot(pack("till", "3", "ExecStart=/bin/false", "")),
      /rolled back .*: till\.service$/,
    );
    await untilTillRuns();
  });

  await t.test("a release whose service has an unmet condition is rolled back", async (t) => {
    const skipped = `${RUNS}\n[Unit]\nConditionPathExists=/forgotten`;
    t.match(await installAsRoot(pack("till", "4", skipped)), /rolled back .*: till\.service$/);
    await untilTillRuns();
  });

  await t.test("a new service must stay up", async (t) => {
    const crashes = "ExecStart=/bin/timeout 3 sleep 9\nRestart=always";
    t.match(await installAsRoot(pack("scale", "1", crashes)), /rolled back .*: scale\.service$/);
    t.match(
      await installAsRoot(pack("kiosk", "1", "ExecStart=/bin/true")),
      /rolled back .*: kiosk\.service$/,
    );
  });

  await t.test("a release that stops another package's service is rolled back", async (t) => {
    t.match(
      await installAsRoot(pack("printer", "1", RUNS, `${START}; systemctl stop till`)),
      /rolled back .*: till\.service$/,
    );
    await untilTillRuns();
  });

  await t.test("a job may end, a unit may be retired, and an older fault does not count", async (t) => {
    await host.write(
      "etc/systemd/system/flaky.service",
      "[Service]\nExecStart=/bin/sleep 2.5\nRestart=always\n",
    );
    await host.write("etc/systemd/system/retired.service", `[Service]\n${RUNS}\n`);
    await sh(host, "systemctl start flaky retired");
    await eventually("it has restarted", () => sh(host, "[ $(systemctl show -P NRestarts flaky) != 0 ]"));
    const retire = `${START}; systemctl stop retired; rm /etc/systemd/system/retired.service; systemctl daemon-reload`;
    t.equal(
      await installAsRoot(pack("job", "1", "Type=oneshot\nExecStart=/bin/true", retire)),
      "job 1 is installed.",
    );
  });

  const untilSoftware = (name: string, version: string | undefined) =>
    eventually(
      `the status has ${name} ${version}`,
      async () => {
        const { update } = (await site.statusOf(host)) ?? {};
        return update && update.software[name] === version ? update : null;
      },
      90_000,
    );

  await t.test("the status follows what root installs", async (t) => {
    await untilSoftware("job", "1");
    await host.put(office.path(pack("till", "7", RUNS)), "root/till.deb");
    await sh(host, "apt-get install -y /root/till.deb");
    await untilSoftware("till", "7");
    t.match(await sh(host, "trivet status"), /overridden: 1 has been replaced by 7 on the box$/m);
    await sh(host, "apt-get remove -y job");
    await untilSoftware("job", undefined);
    t.match(await sh(host, "trivet update status"), /^Installed: till 7$/m);
  });

  await t.test("a new system lacks the packages that the document no longer names", async (t) => {
    // A container has no slots. So the box claims to run the new system already, and a hook removes what a new slot would lack.
    await sh(
      host,
      `printf 'IMAGE_ID=trivet\\nIMAGE_VERSION=5\\n' >> /etc/os-release; mkdir -p /boot/efi/EFI/debian
      printf '#!/bin/sh\\n[ $FW_KIND != system ] || dpkg --purge kept dropped local' |
          install -D -m 755 /dev/stdin /etc/trivet/firmware-hooks/install/70-empty-slot`,
    );
    await installAsRoot(pack("local", "1", RUNS));
    const kept = await office.build("kept", "1", pack("kept", "1", RUNS));
    const dropped = await office.build("dropped", "1", pack("dropped", "1", RUNS));
    await office.publish({ software: { kept, dropped } });
    await site.untilAll("both are there", ({ update }) =>
      Boolean(update?.software["kept"] && update.software["dropped"]),
    );
    await writeFile(office.path("root_5.gz"), "a slot");
    const system = await office.build("system", "99+5", "root_5.gz", "--kind", "system", "--number", "5");
    await office.publish({ software: { kept, system } });
    await site.untilAll("the system is there", ({ update }) => Boolean(update?.software["system"]));
    t.equal(await sh(host, "dpkg-query --show | grep -oE '^(kept|dropped|local)\\b'"), "kept\nlocal");
    await untilSoftware("dropped", undefined);
    await office.publish({ software: { kept, system, dropped } });
    await site.untilAll("the package can come back", ({ update }) => Boolean(update?.software["dropped"]));
  });
});
