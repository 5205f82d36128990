import { execFileSync } from "node:child_process";
import { readFile } from "node:fs/promises";
import { t } from "tap";
import { HeadOffice } from "../../harness/fleet/head-office.ts";
import { projectPath } from "../../harness/project.ts";
import { type DebianHost, DebianHosts, debian } from "../hosts/debian-hosts.ts";
import { eventually, stepsOf } from "../kubernetes/shop.ts";
import { buildBoxPackages } from "../release.ts";
import { AptMirror } from "./apt-mirror.ts";
import { SystemdSite, sh, WAIT_MS } from "./systemd-site.ts";

const FLAGS = "--to www --steps 100 --soak 0s";
const POLL_MS = 500;

/** A package with a service that runs `command`. */
function till(command: string) {
  const unit = `[Service]\\nExecStart=${command}\\n[Install]\\nWantedBy=multi-user.target\\n`;
  return {
    files: `printf '${unit}' | install -D -m 644 /dev/stdin usr/lib/systemd/system/till.service`,
    postinst: "systemctl daemon-reload; systemctl enable till; systemctl restart till",
  };
}

/** Sets up the timer as the docs describe it, but for root and with `FLAGS`. */
async function installTimer(desk: DebianHost, packages: readonly string[]): Promise<void> {
  const page = await readFile(projectPath("docs/patches.md"), "utf8");
  const [service = "", timer = ""] = Array.from(page.matchAll(/```ini\n(.*?)```/gs), ([, text]) => text);
  const own = service.replace("User=ops", "User=root").replace(/^ExecStart=.*/m, `$& ${FLAGS}`);
  await desk.write("etc/systemd/system/trivet-patch.service", own);
  await desk.write("etc/systemd/system/trivet-patch.timer", timer);
  await sh(desk, "systemctl mask trivet");
  await desk.install(...packages);
  // A persistent timer makes up for a run that it has missed.
  await sh(
    desk,
    "mkdir -p /var/lib/systemd/timers; touch -d '8 days ago' /var/lib/systemd/timers/stamp-trivet-patch.timer",
  );
}

t.test("a fleet installs its distribution's security updates", async (t) => {
  const packages = await buildBoxPackages();
  const machines = await DebianHosts.create(Array(5).fill(await debian("trixie")));
  t.teardown(() => machines.end());
  const [desk, lone, ...three] = machines.hosts;
  if (!desk || !lone) throw new Error("five hosts");
  const office = await HeadOffice.open(t, desk.place);
  execFileSync("mount", ["--mkdir", "--bind", office.directory, desk.pathOf("home/ops/shop")]);
  await Promise.all(machines.hosts.map((host) => host.boot()));
  const pilot = new SystemdSite("0001", three);
  const kiosk = new SystemdSite("0002", [lone]);
  t.teardown(() => Promise.all([pilot.end(), kiosk.end()]));
  const hosts = [...three, lone];
  const onAll = (script: string) => Promise.all(hosts.map((host) => sh(host, script)));
  const versions = (names: string) => onAll(`echo $(dpkg-query --show --showformat='\${Version} ' ${names})`);
  const step = stepsOf(t);

  const mirror = new AptMirror(office.path("www/debian"));
  mirror.publish("main", "till", 1, till("sleep infinity"));
  mirror.publish("main", "ordinary", 1);
  mirror.publish("raspberrypi", "kernel", 1);
  await Promise.all([
    pilot.install(office, packages),
    kiosk.install(office, packages),
    installTimer(desk, packages),
  ]);
  await onAll(
    `${mirror.useAt(`${office.url}debian`)}; apt-get update; apt-get install -y till ordinary kernel`,
  );
  await pilot.untilAll("three vote", ({ cluster }) => cluster.failuresTolerated === 1);

  await step("a timer patches and reboots all boxes, despite a mirror outage and a power cut", async (t) => {
    mirror.publish("security", "till", 2, till("sleep infinity"));
    mirror.publish("main", "ordinary", 2);
    const hang = "if rm /root/hang; then touch /root/hanging; sleep infinity; fi";
    mirror.publish("raspberrypi", "kernel", 2, {
      files: `mkdir boot; touch boot/vmlinuz; printf '#!/bin/sh\\n${hang}\\n' | install /dev/stdin DEBIAN/preinst`,
    });
    await sh(lone, `touch /root/hang; echo 'Acquire::http::Proxy "http://127.0.0.1:1";' > /etc/apt/apt.conf`);
    const bootsBefore = await onAll("cat /proc/sys/kernel/random/boot_id");
    await pilot.startSelling();
    await sh(desk, "systemctl enable --now trivet-patch.timer");

    await kiosk.untilOne(
      "the site says that it has no mirror",
      ({ problems, update }) =>
        update?.turn === null && problems.some(({ text }) => /cannot refresh the package lists/.test(text)),
    );
    t.strictSame(await versions("till"), ["2", "2", "2", "1"], "the pilot went first");
    await sh(lone, "rm /etc/apt/apt.conf");
    await eventually("dpkg unpacks the kernel", () => sh(lone, "ls /root/hanging"), WAIT_MS, POLL_MS);
    await lone.kill();
    await lone.boot();

    const isOver = "systemctl show --value --property=ActiveState trivet-patch | grep -x 'inactive\\|failed'";
    t.equal(await eventually("the rollout ends", () => sh(desk, isOver), WAIT_MS, POLL_MS), "inactive");
    const output = await sh(desk, "journalctl --unit trivet-patch --output cat");
    t.match(output, /pilots 0001: 1 good\n.*All sites are updated/s, output);
    t.strictSame(await versions("kernel ordinary till"), Array(4).fill("2 1 2"));
    t.strictSame(await onAll("dpkg --audit"), ["", "", "", ""]);
    for (const boot of await onAll("cat /proc/sys/kernel/random/boot_id"))
      t.notOk(bootsBefore.includes(boot));
    await pilot.stopSelling();
    t.strictSame(pilot.sales.failures, [], `none of ${pilot.sales.ids.length} sales has failed`);
    const dates = /patched:? +shop-3 (\d{4}-\d\d-\d\d), shop-4 \1, shop-5 \1$/m;
    const { output: status } = await office.attempt("fleet", "status", "0001");
    t.match(status, dates, status);
    t.match(await sh(three[0] as DebianHost, "trivet status || true"), dates);
  });

  await step("a patch that breaks a service stays on one box, which says so", async (t) => {
    mirror.publish("security", "till", 3, till("false"));
    const { code, output } = await office.attempt("update", "patch", "--pilots", "0001", ...FLAGS.split(" "));
    t.equal(code, 1);
    t.match(
      output,
      /on shop-\d failed: .*: not rolled back because the verify step failed: .*till\.service/,
      output,
    );
    await pilot.untilAll("the undo has arrived", ({ fleet }) => fleet?.state === "applied");
    const found = await versions("till");
    t.strictSame([...found.slice(0, 3).sort(), found[3]], ["2", "2", "3", "2"]);
    t.match(
      await sh(hosts[found.indexOf("3")] as DebianHost, "trivet update status || true"),
      /cannot be rolled back/,
    );
  });
});
