import { execFile } from "node:child_process";
import { basename, join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { promisify } from "node:util";
import type { Test } from "tap";
import { HeadOffice } from "../../cluster/update/head-office.ts";
import { BUNDLE } from "../../harness/bundle.ts";
import { until } from "../../harness/until.ts";
import type { EmulatedBox } from "./emulated-box.ts";
import type { Shop } from "./shop.ts";

interface Subject {
  readonly box: EmulatedBox;
  readonly shop: Shop;
  /** The path of the image. The system's artifact is next to it. */
  readonly image: string;
  readonly identity: () => Promise<unknown>;
  readonly deadlineMs: number;
}

/** A login costs an emulated box seconds of CPU time. */
const POLL_MS = 10_000;

/**
 * Makes `www/flashed.tvt`, `good.tvt`, `broken.tvt` and `till.tvt`. A second build of the system would take many minutes, so the good one
 * is the flashed system under the next number. The broken one has no root file system.
 */
const MAKE_ARTIFACTS = `trivet() { "$NODE" "$BUNDLE" "$@"; }
cp "$(ls $SYSTEM | tail -n 1)" www/flashed.tvt; trivet artifact sign www/flashed.tvt
tar -xf www/flashed.tvt
old=$(ls entry_* | tr -dc 0-9) version=$(sed -n 's/.*"version": "\\(.*\\)+.*/\\1/p' manifest.json)
pack() {
    sed "s/$old/$2/" entry_$old.conf > entry_$2.conf
    ln linux_$old linux_$2; ln initrd_$old initrd_$2
    trivet artifact build $1.tvt root_$2.gz linux_$2 initrd_$2 entry_$2.conf --kind system --name system --version $version+$2 --number $2
}
new=$((old + 1))
gunzip -c root_$old.gz | dd of=root conv=sparse bs=1M status=none
for path in /usr/lib/os-release /etc/fstab; do
    debugfs -R "cat $path" root | sed "s/$old/$new/" > edited
    printf 'rm %s\nwrite edited %s\n' $path $path | debugfs -w root
done
gzip -1 < root > root_$new.gz; rm root; pack good $new
head -c 1M /dev/zero | gzip > root_$((old + 2)).gz; pack broken $((old + 2))
mkdir -p tree/DEBIAN tree/usr/share/till; echo 1 > tree/usr/share/till/version
printf 'Package: till\nVersion: 1\nArchitecture: all\nMaintainer: a <a@localhost>\nDescription: a till\n' > tree/DEBIAN/control
dpkg-deb --build --root-owner-group tree till_1_all.deb; trivet artifact build till.tvt till_1_all.deb`;

/** Installs a package, and then new systems, on a running box. */
export async function testSystemUpdates(
  t: Test,
  { box, shop, image, identity, deadlineMs }: Subject,
): Promise<void> {
  const office = await HeadOffice.open(t, shop.desk);
  const cwd = office.directory;
  const env = {
    ...process.env,
    NODE: process.execPath,
    BUNDLE,
    SYSTEM: image.replace(/trivet-[^/]+(-\w+)\.img\.xz$/, "system-*$1.tvt"),
  };
  await promisify(execFile)("sh", ["-ec", MAKE_ARTIFACTS], { cwd, env });
  await box.run(
    "install -D -m 644 /dev/stdin /etc/trivet/artifact-keys/shop.pem",
    join(cwd, "secrets/artifact.key.pem"),
  );
  for (const name of ["till", "www/flashed", "good", "broken"])
    await box.run(`cat > /data/${basename(name)}.tvt`, join(cwd, `${name}.tvt`));

  const untilShown = (command: string, pattern: RegExp): Promise<string> =>
    until(`${command} shows ${pattern}`, deadlineMs, async () => {
      const shown = await box.run(command).catch(() => "");
      return pattern.test(shown) ? shown : delay(POLL_MS, null);
    });
  /** Resolves with the status at the end of the installation. */
  const install = async (name: string, version: string, meanwhile?: () => Promise<void>): Promise<string> => {
    const startMs = performance.now();
    await box.run(`systemd-run trivet firmware install /data/${name}.tvt`);
    await meanwhile?.();
    await untilShown(
      "cat /var/lib/trivet-firmware/last.json",
      new RegExp(`"manifest":\\{"name":"\\w+","version":"[^"]*${version}"`),
    );
    t.comment(`${name}: ${Math.round((performance.now() - startMs) / 1_000)} s`);
    return untilShown("trivet firmware status", /Installed/);
  };
  const running = async (): Promise<number> =>
    Number(await box.run(". /etc/os-release; echo $IMAGE_VERSION"));
  const entries = (): Promise<string> => box.run("ls /boot/efi/loader/entries");
  const [flashed, before] = [await running(), await identity()];
  const checkData = async (t: Test): Promise<void> => {
    t.strictSame(await identity(), before, "it is the same box");
    t.match(
      await untilShown("trivet sql --level none 'SELECT max(id) FROM sale'", /\d/),
      /\b20\b/,
      "its replica has the data",
    );
    t.equal(await box.run("cat /usr/share/till/version"), "1", "it has its package");
  };

  await t.test("commits a good system, although the power fails while the slot is written", async (t) => {
    // Verifying these two for the usual two minutes would show nothing new.
    await box.run(
      "install -d /etc/trivet/firmware-hooks/verify; ln -s /dev/null /etc/trivet/firmware-hooks/verify/90-agent",
    );
    t.match(await install("till", "1"), /^till 1 is installed/);
    t.match(
      await install("flashed", `${flashed}`),
      /^system \S+ is installed/,
      "the running system is only recorded",
    );
    await box.run("rm -r /etc/trivet/firmware-hooks");
    const status = await install("good", `${flashed + 1}`, async () => {
      // Wait until systemd-import has written 50 MB of the root file system.
      const written = "$(sed -n 's/^wchar: //p' /proc/$(pgrep -o systemd-import)/io 2>/dev/null)";
      await box.run(`until [ "0${written}" -gt 50000000 ]; do sleep 1; done`);
      t.equal(await entries(), `trivet_${flashed}.conf`, "the new system has no boot entry yet");
      await box.cutPower();
      box.start();
    });
    t.match(status, /^system \S+ is installed/);
    t.equal(await running(), flashed + 1);
    t.equal(
      await entries(),
      `trivet_${flashed}.conf\ntrivet_${flashed + 1}.conf`,
      "its entry has no boot counter",
    );
    t.equal(await box.run("systemctl --failed --no-legend --plain"), "", "no service has failed");
    await checkData(t);
  });

  await t.test("falls back from a system that cannot boot", async (t) => {
    t.match(
      await install("broken", `${flashed + 2}`),
      /rolled back because the verify step failed: 60-system: the new system did not boot/,
    );
    t.equal(await running(), flashed + 1);
    t.equal(await entries(), `trivet_${flashed + 1}.conf`);
    await checkData(t);
  });

  await t.test(
    "goes back to the previous system in a turn, when the fleet's document names it",
    async (t) => {
      await box.run(
        "rm /data/*.tvt; cat > /root/site; trivet fleet join /root/site",
        await office.enrol("0421"),
      );
      const rule = {
        for: { node: await box.run("hostname") },
        set: { software: { system: await office.entryOf("flashed.tvt") } },
      };
      await office.publish({ settings: { "update-rate": 2 ** 30 }, rules: [rule] });
      await untilShown("trivet status", /system on \S+ updating: \S+ installing/);
      await untilShown("trivet status", new RegExp(`^(?!.*updating).*installed: system \\S+${flashed}`, "s"));
      t.equal(await running(), flashed);
      t.equal(await entries(), `trivet_${flashed}.conf\ntrivet_${flashed + 1}.conf`);
      await checkData(t);
    },
  );
}
