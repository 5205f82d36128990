import { execFile } from "node:child_process";
import { basename, join } from "node:path";
import { promisify } from "node:util";
import type { Test } from "tap";
import { BUNDLE } from "../../harness/bundle.ts";
import type { HeadOffice } from "../../harness/fleet/head-office.ts";
import { stepsOf } from "../kubernetes/shop.ts";
import type { EmulatedBox } from "./emulated-box.ts";
import { switchOn, untilShown } from "./shop.ts";

interface Subject {
  readonly box: EmulatedBox;
  readonly office: HeadOffice;
  /** The path of the artifact with the system that the box was flashed with. */
  readonly artifact: string;
  readonly identity: () => Promise<unknown>;
}

const MIRROR = "/etc/containerd/certs.d/_default/hosts.toml";

/**
 * Makes `www/flashed.tvt`, `good.tvt`, `broken.tvt` and `till.tvt`. A second build of the system would take minutes, so the good one is the
 * flashed system under the next number. The broken one has a kernel, but nothing else.
 */
const MAKE_ARTIFACTS = `trivet() { "$NODE" "$BUNDLE" "$@"; }
cp "$SYSTEM" www/flashed.tvt; trivet update sign www/flashed.tvt
tar -xf www/flashed.tvt
old=$(ls root_* | tr -dc 0-9) version=$(sed -n 's/.*"version": "\\(.*\\)+.*/\\1/p' manifest.json)
good=$((old + 1)) broken=$((old + 2))
pack() { gzip -1 < $1 > root_$2.gz; rm $1; trivet update create $1.tvt root_$2.gz --kind system --name system --version $version+$2 --number $2; }
gunzip -c root_$old.gz | dd of=good conv=sparse bs=1M status=none
mkdir kernel; debugfs -R 'rdump /boot kernel' good
sed "s/$old/$broken/" kernel/boot/system-$old.cfg > kernel/boot/system-$broken.cfg; rm kernel/boot/system-$old.cfg
mke2fs -q -t ext4 -d kernel broken 200M; pack broken $broken
for path in /usr/lib/os-release /etc/fstab /boot/system-$old.cfg; do
    debugfs -R "cat $path" good | sed "s/$old/$good/" > edited
    printf 'rm %s\nwrite edited %s\n' $path $(echo $path | sed "s/$old/$good/") | debugfs -w good
done
pack good $good
mkdir -p tree/DEBIAN tree/usr/share/till; echo 1 > tree/usr/share/till/version
printf 'Package: till\nVersion: 1\nArchitecture: all\nMaintainer: a <a@localhost>\nDescription: a till\n' > tree/DEBIAN/control
dpkg-deb --build --root-owner-group tree till_1_all.deb; trivet update create till.tvt till_1_all.deb`;

/** Installs a package, and then new systems, on a running box. */
export async function testSystemUpdates(
  t: Test,
  { box, office, artifact, identity }: Subject,
): Promise<void> {
  const cwd = office.directory;
  const step = stepsOf(t);
  const env = { ...process.env, NODE: process.execPath, BUNDLE, SYSTEM: artifact };
  await promisify(execFile)("sh", ["-ec", MAKE_ARTIFACTS], { cwd, env });
  await box.run(`echo '# a mirror' | install -D /dev/stdin ${MIRROR}`);
  for (const name of ["till", "www/flashed", "good", "broken"])
    await box.run(`cat > /data/${basename(name)}.tvt`, join(cwd, `${name}.tvt`));

  /** Polls a file, because polling with `trivet` would take the emulated CPU away from the installation. */
  const untilEnded = (version: string): Promise<string> =>
    untilShown(
      box,
      "cat /var/lib/trivet-firmware/last.json",
      new RegExp(`"manifest":\\{"name":"\\w+","version":"[^"]*${version}"`),
    );
  /** Resolves with the status at the end of the installation. */
  const install = async (name: string, version: string, meanwhile?: () => Promise<void>): Promise<string> => {
    const startMs = performance.now();
    await box.run(`systemd-run trivet update install /data/${name}.tvt`);
    await meanwhile?.();
    await untilEnded(version);
    t.comment(`${name}: ${Math.round((performance.now() - startMs) / 1_000)} s`);
    return untilShown(box, "trivet update status", /Installed/);
  };
  const running = async (): Promise<number> =>
    Number(await box.run(". /etc/os-release; echo $IMAGE_VERSION"));
  /** What GRUB will boot next. */
  const bootState = (): Promise<string> => box.run("grep -E '^(good|trial)=.' /boot/efi/EFI/debian/grubenv");
  const flashed = await running();
  const before = await identity();
  const checkData = async (t: Test): Promise<void> => {
    t.strictSame(await identity(), before, "it is the same box");
    t.match(
      await untilShown(box, "trivet sql --level none 'SELECT max(id) FROM sale'", /\d/),
      /\b20\b/,
      "its replica has the data",
    );
    t.equal(await box.run("cat /usr/share/till/version"), "1", "it has its package");
    t.equal(await box.run(`cat ${MIRROR}`), "# a mirror", "it has its registry mirror");
  };

  await step("commits a good system, although the power fails while the slot is written", async (t) => {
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
      t.equal(await bootState(), `good=${flashed}`, "GRUB does not know the new system yet");
      await box.cutPower();
      await switchOn(t, box);
    });
    t.match(status, /^system \S+ is installed/);
    t.equal(await running(), flashed + 1);
    t.equal(await bootState(), `good=${flashed + 1}`, "it is no longer on trial");
    t.equal(await box.run("systemctl --failed --no-legend --plain"), "", "no service has failed");
    await checkData(t);
  });

  await step("falls back from a system that cannot boot", async (t) => {
    t.match(
      await install("broken", `${flashed + 2}`),
      /rolled back because the verify step failed: 60-system: the new system did not boot/,
    );
    t.equal(await running(), flashed + 1);
    t.equal(await bootState(), `good=${flashed + 1}`);
    t.ok(await box.hasWritten(/(?:No init found.*){2}/s), "the broken system has had two tries");
    t.notOk(await box.hasWritten(/(?:No init found.*){3}/s));
    await checkData(t);
  });

  await step("goes back to the previous system in a turn, when the fleet's document names it", async (t) => {
    await box.run("rm /data/*.tvt");
    const rule = {
      for: { node: await box.run("hostname") },
      set: { software: { system: await office.entryOf("flashed.tvt") } },
    };
    await office.publish({ settings: { "update-rate": 2 ** 30 }, rules: [rule] });
    await untilShown(box, "trivet status", /system on \S+ updating: \S+ installing/);
    await untilEnded(`${flashed}`);
    await untilShown(
      box,
      "trivet status",
      new RegExp(`^(?!.*updating).*installed: system \\S+${flashed}`, "s"),
    );
    t.equal(await running(), flashed);
    t.equal(await bootState(), `good=${flashed}`);
    await checkData(t);
  });
}
