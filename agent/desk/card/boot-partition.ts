import { existsSync } from "node:fs";
import { mkdir, writeFile } from "node:fs/promises";
import { basename, dirname, join, resolve } from "node:path";
import { UsageError } from "../../cli/command.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import type { NetworkOptions } from "./network.ts";

/** The text of files, by their paths in the partition. */
export type CardFiles = Readonly<Record<string, string>>;

/**
 * cloud-init runs this script early in each boot. It is vendor data, so that the user data of Raspberry Pi Imager stays in effect. It only
 * enables `packaging/card.sh`, which unlike cloud-init tries again until the network is there.
 */
const VENDOR_DATA = `#cloud-boothook
#!/bin/sh
# Written by trivet card.
set -e
[ ! -L /etc/systemd/system/multi-user.target.wants/trivet-card.service ] || exit 0
card=/boot/firmware/trivet
if [ ! -d $card ]; then
    card=/boot/card/trivet
    label=$(blkid -s LABEL -o value | grep -im 1 '^cidata$')
    options=umask=0077,nofail,x-systemd.device-timeout=10,x-systemd.before=trivet-card.service
    grep -q /boot/card /etc/fstab || echo "LABEL=$label /boot/card vfat $options 0 0" >>/etc/fstab
    [ -d $card ] || mount --mkdir /boot/card
fi
dpkg-deb --fsys-tarfile $card/packages/trivet_*_all.deb | tar -x -C / --wildcards '*/card.sh' '*/trivet-card*.service' ||
    { echo "FAILED: The packages on this card are damaged. Flash it again." >$card/status.txt && exit 1; }
# Raspberry Pi OS would wait for somebody at the keyboard to create a user, and let that user become root.
ls /boot/firmware/userconf* 2>/dev/null || systemctl mask --now --no-block userconfig.service || true
sync
systemctl enable trivet-card
systemctl start --no-block trivet-card trivet-card-status
`;

/** What a stock image must be told. */
interface StockOptions {
  /** A netplan file. */
  readonly network: string | null;
  readonly country: string | undefined;
  readonly hasSshKeys: boolean;
}

/** The mounted FAT partition of a card, from which a box reads its settings. */
export class BootPartition {
  readonly path: string;

  /** Throws a `UsageError` unless `path` is the partition of Trivet's image, or one that cloud-init reads. */
  constructor(path: string) {
    this.path = path;
    // cloud-init also reads any drive with the label CIDATA, and desktops mount a drive under its label.
    const isSeed = this.has("meta-data") || (this.has(".") && /^cidata$/i.test(basename(resolve(path))));
    if (this.hasTrivet || (isSeed && !this.has("kernel7.img"))) return;
    if (this.isRaspberryPi)
      throw new UsageError(
        `The image on ${path} is for 32 bits, or has no cloud-init. Flash the current Raspberry Pi OS Lite (64-bit)`,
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

  /** Throws a `UsageError` if the image lacks the programs for this network. */
  assertSupported({ ssid, apn }: NetworkOptions): void {
    if (this.hasTrivet) return;
    const unsupported = (flag: string) =>
      new UsageError(`This image does not support --${flag}. Use Raspberry Pi OS or Trivet's image`);
    if (ssid !== undefined && !this.isRaspberryPi) throw unsupported("wifi");
    // Only Raspberry Pi OS has the file issue.txt.
    if (apn !== undefined && !this.has("issue.txt")) throw unsupported("apn");
  }

  has(name: string): boolean {
    return existsSync(join(this.path, name));
  }

  read(name: string): string {
    return readTextFile(join(this.path, name));
  }

  /** Returns the files that make a stock image run our setup. Throws a `UsageError` if they would replace the user's own. */
  cloudInitFiles({ network, country, hasSshKeys }: StockOptions): CardFiles {
    if (this.has("vendor-data") && !/^# Written by trivet card/m.test(this.read("vendor-data")))
      throw new UsageError(
        `${this.path} has a file vendor-data, which Trivet needs for itself. Move its contents to user-data`,
      );
    return {
      "vendor-data": VENDOR_DATA,
      // cloud-init ignores a drive that lacks one of these two.
      ...(!this.has("meta-data") && { "meta-data": "instance-id: trivet\n" }),
      ...(!this.has("user-data") && { "user-data": "#cloud-config\n{}\n" }),
      ...(network !== null && { "network-config": network }),
      ...(this.isRaspberryPi && { "cmdline.txt": this.#kernelOptions(country) }),
      // Raspberry Pi OS starts its SSH server only if it finds this file.
      ...(this.isRaspberryPi && hasSshKeys && { ssh: "" }),
    };
  }

  /** Raspberry Pi OS turns off the memory cgroup, which Kubernetes needs, and does not keep the country of a netplan file. */
  #kernelOptions(country: string | undefined): string {
    const regdom = "cfg80211.ieee80211_regdom=";
    const kept = this.read("cmdline.txt")
      .trim()
      .split(" ")
      .filter((option) => !(country && option.startsWith(regdom)));
    const added = ["cgroup_enable=memory", ...(country ? [regdom + country] : [])];
    return `${[...kept, ...added.filter((option) => !kept.includes(option))].join(" ")}\n`;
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
