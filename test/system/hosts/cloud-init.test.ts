import { execFile } from "node:child_process";
import { globSync } from "node:fs";
import { readdir, readFile, symlink } from "node:fs/promises";
import { promisify } from "node:util";
import { t } from "tap";
import { runTrivet } from "../../harness/run-trivet.ts";
import { eventually, stepsOf } from "../kubernetes/shop.ts";
import { buildRelease } from "../release.ts";
import { sh } from "../update/systemd-site.ts";
import { KUBERNETES_NEEDS, TRIVET_NEEDS } from "./debian-base.ts";
import { type DebianHost, DebianHosts, debian } from "./debian-hosts.ts";

/** Raspberry Pi OS is Debian 13 with such a configuration. This test's boot partition is a directory. */
const SEED_FROM_CARD =
  "datasource_list: [NoCloud, None]\ndatasource: { NoCloud: { seedfrom: 'file:///boot/firmware/' } }\n";
const USER_DATA = "#cloud-config\nruncmd: [touch /root/from-imager]\n";
const WAIT_MS = 600_000;

t.test("a card with Debian 13 and cloud-init", async (t) => {
  const release = await buildRelease();
  const machines = await DebianHosts.create([await debian("trixie"), await debian("trixie+cloud-init")]);
  t.teardown(() => machines.end());
  const [member, box] = machines.hosts as [DebianHost, DebianHost];
  await member.boot();
  await member.write("etc/credstore/trivet-key", (await runTrivet(["key", "create"])).stdout);
  await member.install(...globSync(`${release}/trivet{,-node}_*.deb`));
  await sh(member, "echo 'kubernetes: off' > /etc/trivet/trivet.yaml; systemctl restart trivet");
  await sh(member, "trivet status --wait leader; trivet sql 'CREATE TABLE sale AS SELECT 42 AS cents'");

  await box.download(...TRIVET_NEEDS, ...KUBERNETES_NEEDS);
  // netplan wants to talk to udev, which a container lacks.
  await symlink("/bin/true", box.pathOf("usr/local/bin/udevadm"));
  await box.write("etc/cloud/cloud.cfg.d/99-card.cfg", SEED_FROM_CARD);
  await box.write("boot/firmware/meta-data", "instance-id: stock\n");
  await box.write("boot/firmware/user-data", USER_DATA);
  await promisify(execFile)("nsenter", [
    `--net=${box.place.namespace}`,
    "ip",
    "address",
    "flush",
    "dev",
    "eth0",
  ]);
  const card = box.pathOf("boot/firmware");
  const prepareCard = async (address: string): Promise<void> => {
    const flags = [
      "--key",
      member.pathOf("etc/credstore/trivet-key"),
      "--name",
      "till-2",
      "--ssh-key",
      "none",
      "--release",
      release,
    ];
    const network = ["--address", `${address}/24`, "--gateway", member.place.address];
    t.match(await runTrivet(["card", card, ...flags, ...network], { timeoutMs: WAIT_MS }), { code: 0 });
  };
  const untilStatus = (wanted: RegExp) =>
    eventually(
      `the card says ${wanted}`,
      async () => {
        const status = await readFile(`${card}/trivet/status.txt`, "utf8");
        if (!wanted.test(status)) throw new Error(status);
        return status;
      },
      WAIT_MS,
    );
  const step = stepsOf(t);

  await step("loses its secrets at the first boot, and says that the cable is missing", async (t) => {
    await prepareCard(member.place.address.replace(/\d+$/, "20"));
    machines.network.setCable(1, "down");
    await box.boot();
    t.comment(await untilStatus(/^FAILED: This box has no network address/));
    t.strictSame(await readdir(`${card}/trivet`), ["card.json", "packages", "status.txt"]);
    t.strictSame(await readdir(card), ["meta-data", "trivet", "user-data", "vendor-data"]);
    t.equal(await sh(box, "ls /root"), "from-imager", "the user's own cloud-init data has run, too");
  });

  await step("takes new network settings, and ends as a member with Kubernetes", async (t) => {
    await box.kill();
    await prepareCard(box.place.address);
    machines.network.setCable(1, "up");
    await box.boot();
    t.comment(await untilStatus(/^OK/));
    t.strictSame(await readdir(`${card}/trivet`), ["card.json", "status.txt"]);
    t.strictSame(await readdir(card), ["meta-data", "trivet", "user-data", "vendor-data"]);
    t.match(await sh(box, "trivet sql 'SELECT cents FROM sale'"), "42");
    t.match(
      await sh(box, "trivet kubectl get nodes -o wide"),
      new RegExp(`till-2 +Ready .* ${box.place.address} `),
    );
    await t.rejects(sh(box, "dpkg --status nodejs"), "it does without Debian's Node");
  });
});
