import { existsSync } from "node:fs";
import { mkdir, writeFile } from "node:fs/promises";
import { basename, dirname, join, resolve } from "node:path";
import { UsageError } from "../../cli/command.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";

/** The text of files, by their paths in the partition. */
export type CardFiles = Readonly<Record<string, string>>;

/**
 * cloud-init runs this script once, at the end of the first boot. It is vendor data, so that the user data of Raspberry Pi Imager stays in
 * effect. It only starts `systemd/card.sh`, which unlike cloud-init tries again until the network is there.
 */
const VENDOR_DATA = `#!/bin/sh
# Written by trivet card.
set -e
card=/boot/firmware/trivet
if [ ! -d $card ]; then
    card=/boot/card/trivet
    label=$(lsblk --noheadings --output LABEL | grep -im 1 '^cidata$')
    echo "LABEL=$label /boot/card vfat umask=0077,nofail,x-systemd.device-timeout=10 0 0" >>/etc/fstab
    mount --mkdir /boot/card
fi
dpkg-deb --fsys-tarfile $card/packages/trivet_*_all.deb | tar -x -C / --wildcards '*/card.sh' '*/trivet-card*.service' ||
    { echo "FAILED: The packages on this card are damaged. Flash it again." >$card/status.txt && exit 1; }
systemctl enable --now trivet-card trivet-card-status
sync
`;
const MEMORY_CGROUP = "cgroup_enable=memory";

/** The mounted FAT partition of a card, from which a box reads its settings. */
export class BootPartition {
  readonly path: string;

  /** Throws a `UsageError` unless `path` is the partition of Trivet's image, or one that cloud-init reads. */
  constructor(path: string) {
    this.path = path;
    // cloud-init also reads any drive with the label CIDATA, and desktops mount a drive under its label.
    const isSeed = this.has("meta-data") || (this.has(".") && /^cidata$/i.test(basename(resolve(path))));
    if (this.hasTrivet || isSeed) return;
    if (this.isRaspberryPi)
      throw new UsageError(
        `The image on ${path} has no cloud-init. Flash the current Raspberry Pi OS Lite (64-bit)`,
      );
    throw new UsageError(
      `${path} is not a boot partition. Flash the card, insert it again, and pass the directory where it appears: bootfs, system-boot, TRIVET or CIDATA`,
    );
  }

  /** True for Trivet's image, and false for a stock image. */
  get hasTrivet(): boolean {
    return this.has("trivet/README.txt");
  }

  get isRaspberryPi(): boolean {
    return this.has("cmdline.txt");
  }

  has(name: string): boolean {
    return existsSync(join(this.path, name));
  }

  read(name: string): string {
    return readTextFile(join(this.path, name));
  }

  /** Returns the files that make a stock image run our setup. Throws a `UsageError` if they would replace the user's own. */
  cloudInitFiles({
    network,
    hasSshKeys,
  }: {
    readonly network: string | null;
    readonly hasSshKeys: boolean;
  }): CardFiles {
    if (this.has("vendor-data") && !/^# Written by trivet card/m.test(this.read("vendor-data")))
      throw new UsageError(
        `${this.path} has a file vendor-data, which Trivet needs for itself. Move its contents to user-data`,
      );
    const options = this.isRaspberryPi ? this.read("cmdline.txt").trim() : MEMORY_CGROUP;
    return {
      "vendor-data": VENDOR_DATA,
      // cloud-init ignores a drive that lacks one of these two.
      ...(!this.has("meta-data") && { "meta-data": "instance-id: trivet\n" }),
      ...(!this.has("user-data") && { "user-data": "#cloud-config\n{}\n" }),
      ...(network !== null && { "network-config": network }),
      // Raspberry Pi OS turns off the memory cgroup, which Kubernetes needs, and starts its SSH server only if it finds this file.
      ...(!options.includes(MEMORY_CGROUP) && { "cmdline.txt": `${options} ${MEMORY_CGROUP}\n` }),
      ...(this.isRaspberryPi && hasSshKeys && { ssh: "" }),
    };
  }

  /** Writes the files in order, and flushes each. Rejects with `command-failed`. */
  async write(files: CardFiles): Promise<void> {
    for (const [name, text] of Object.entries(files)) {
      const path = join(this.path, name);
      await mkdir(dirname(path), { recursive: true })
        .then(() => writeFile(path, text, { flush: true }))
        .catch((cause: unknown) => {
          throw new TrivetError(
            "command-failed",
            `Cannot write ${path}: ${messageOf(cause)}. Fix that, and run this command again.`,
            { cause },
          );
        });
    }
  }
}
