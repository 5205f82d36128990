import { execFile } from "node:child_process";
import { setTimeout as delay } from "node:timers/promises";
import { promisify } from "node:util";
import { t } from "tap";
import { until } from "../../harness/until.ts";
import { BUSYBOX, writeBusyboxImage } from "../kubernetes/images.ts";
import { eventually } from "../kubernetes/shop.ts";
import { buildRelease } from "../release.ts";
import { sh } from "../update/systemd-site.ts";
import { KUBERNETES_NEEDS, TRIVET_NEEDS } from "./debian-base.ts";
import type { DebianHost } from "./debian-hosts.ts";
import { DEADLINE_MS, Shops } from "./shops.ts";

/**
 * Tests a release's install.sh on Debian 12 hosts. Their systemd (252) does not open its notification socket for the agent,
 * which therefore runs systemd-notify.
 */
const SIZE = 3;
const WATCHDOG_SECONDS = 20;
const OUTAGE_MS = 15_000;
const INSTALL = "/root/release/install.sh";

async function show(host: DebianHost, property: string): Promise<string> {
  return (await host.run("systemctl", "show", "--value", `--property=${property}`, "trivet")).trim();
}

t.test("boxes with Debian 12 and install.sh", async (t) => {
  const release = await buildRelease();
  const shops = await Shops.boot(SIZE, "bookworm");
  t.teardown(() => shops.end());
  const { hosts } = shops;
  const [first, second, third] = hosts as [DebianHost, DebianHost, DebianHost];
  const watchdog = `[Service]\nWatchdogSec=${WATCHDOG_SECONDS}\nTimeoutAbortSec=1\n`;
  for (const host of hosts) {
    await host.write("etc/systemd/system/trivet.service.d/watchdog.conf", watchdog);
    await host.download(...TRIVET_NEEDS, ...(host === first ? KUBERNETES_NEEDS : []));
    await promisify(execFile)("cp", ["--recursive", release, host.pathOf("root/release")]);
    await sh(host, "mv /etc/credstore/trivet-key /root");
  }

  await t.test("refuse bad input, and stay unchanged", async (t) => {
    const install = `${INSTALL} --key /root/trivet-key`;
    const pretend = (text: string, path: string) =>
      `echo '${text}' > /tmp/fake; unshare --mount sh -c 'mount --bind /tmp/fake ${path}; ${install}'`;
    const cases = [
      [pretend('ID=fedora PRETTY_NAME="Fedora 44"', "/etc/os-release"), /Fedora 44 is not supported/],
      [
        pretend("junk", "/root/release/trivet-kubernetes_*"),
        /trivet-kubernetes_\S+ from \S+ does not match its checksum/,
      ],
      [
        `mkdir /tmp/bin; echo 'echo armhf' | install /dev/stdin /tmp/bin/dpkg; PATH=/tmp/bin:$PATH ${install}`,
        /This system is for armhf, but Trivet needs arm64 or amd64/,
      ],
      [pretend("junk", "/root/release/SHA256SUMS"), /SHA256SUMS from \S+ does not match its signature/],
      [`${INSTALL} --key /etc/passwd`, /--key is not a cluster key/],
      [
        `sed '1i # mine' /root/trivet-key > /tmp/key; ${INSTALL} --key /tmp/key`,
        /--key is not a cluster key/,
      ],
      [`${INSTALL} --key /nowhere`, /--key needs a file/],
      [`${INSTALL} --token 'a b'`, /--token is not a join token/],
      [`${install} --site /root/trivet-key`, /--site is not a site file/],
      [`${install} --from http://127.0.0.1:1`, /Cannot get SHA256SUMS from http/],
      [`cat ${INSTALL} | sh`, /Pass the URL or the directory/],
      [`cat ${INSTALL} | setpriv --reuid=65534 sh -s -- --from /tmp`, /Run this script as root/],
      // This host has not downloaded what Kubernetes needs, and cannot reach a mirror.
      [install, /apt cannot get the packages/],
    ] as const;
    const state = () =>
      sh(second, "dpkg-query --show; find /etc /var/tmp -type f -exec sha256sum {} + | sort");
    const before = await state();
    for (const [script, stderr] of cases) await t.rejects(sh(second, script), { code: 1, stderr }, script);
    t.equal(await state(), before);
  });

  await t.test("join with the key or a token, from a directory or a web server", async (t) => {
    await sh(first, `${INSTALL} --key /root/trivet-key --no-kubernetes`);
    await sh(
      first,
      "mkdir /root/shop; cd /root/shop; trivet fleet init shop --broker mqtts://127.0.0.1:1; trivet site create 0421 0007",
    );
    await sh(
      first,
      `cd /root/shop/secrets; ${INSTALL} --site 0421.site --artifact-key artifact.key.pem --no-kubernetes`,
    );
    await t.rejects(
      sh(first, "trivet status --wait fleet --timeout 20s"),
      /shop-1 cannot reach head office's broker/,
      "it is a site now",
    );
    await t.rejects(
      sh(first, `${INSTALL} --site /root/shop/secrets/0007.site`),
      /already has another site file/,
    );
    await first.put("/bin/busybox", "root/busybox");
    await sh(first, "systemd-run /root/busybox httpd -f -p 8080 -h /root/release");
    const piped = `cat ${INSTALL} | sh -s -- --from http://${first.place.address}:8080 --no-kubernetes`;
    await sh(second, `${piped} --key /root/trivet-key`);
    t.match(
      await sh(third, `${piped} --token ${await sh(first, "trivet token create --join")}`),
      /shop-1.*shop-3|shop-3.*shop-1/s,
    );
    t.match(await sh(third, "node --version"), /^v18\./, "the system keeps its own Node");
    await t.rejects(
      sh(first, `trivet key create > /root/other; ${INSTALL} --key /root/other`),
      /already has another cluster key/,
    );
  });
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
  await shops.phase(t, "run the script again, one at a time, and one gets Kubernetes", async (t) => {
    for (const host of hosts) {
      await sh(host, host === first ? INSTALL : `${INSTALL} --no-kubernetes`);
      await shops.untilHealthy();
    }
    writeBusyboxImage(first.pathOf("root/busybox.tar"));
    await eventually("the node is ready", async () =>
      /shop-1 +Ready/.test(await sh(first, "trivet kubectl get nodes")),
    );
    await sh(
      first,
      `trivet image import /root/busybox.tar; trivet kubectl create job hello --image=${BUSYBOX} -- echo hello`,
    );
    t.ok(
      await eventually(
        "a pod has run",
        async () => (await sh(first, "trivet kubectl logs job/hello")) === "hello",
      ),
    );
  });
  await shops.close(t);

  await t.test("have a unit in which systemd understands all but one line", async (t) => {
    for (const host of hosts) {
      const journal = await host.run("journalctl", "--no-pager", "--output=cat", "_PID=1");
      const complaints = [
        ...journal.matchAll(/^(?:\/usr)?\/lib\/systemd\/system\/trivet\.service\S* (.*)$/gm),
      ];
      const texts = new Set(complaints.map(([, text]) => text));
      t.strictSame([...texts], ["Unknown key 'OpenFile' in section [Service], ignoring."]);
    }
  });
  await t.test("keep their data, key and settings when the agent is removed", async (t) => {
    const host = shops.at(2);
    await sh(host, "apt-get remove --yes trivet trivet-node");
    const kept = ["/var/lib/trivet/identity.key", "/etc/credstore/trivet-token", "/etc/trivet/trivet.yaml"];
    await host.run("ls", ...kept);
    t.equal(await show(host, "LoadState"), "masked");
    await t.rejects(host.run("ls", "/usr/lib/trivet"));
    await sh(host, `${INSTALL} --no-kubernetes`);
    await shops.untilHealthy();
  });
});
