import { mkdir, mkdtemp, rm, symlink, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import type { Hardware } from "../../../agent/core/placement/measure/hardware.ts";
import { type SystemFiles, systemFilesAt } from "../../../agent/platform/files/system-files.ts";

/** File contents by path, as the kernels of these boards show them, cut down to what the agent reads. `-> PATH` is a symbolic link. */
export type Tree = Readonly<Record<string, string>>;

const STAT = (cores: number): string =>
  [
    "cpu  10000 50 3000 180000 900 0 150 0 0 0",
    ...Array.from({ length: cores }, (_, nth) => `cpu${nth} 2500 12 750 45000 225 0 37 0 0 0`),
    "intr 123456 0 0",
    "ctxt 987654",
  ].join("\n");

const SELF_STAT = "812 (node) (x) S 1 812 812 0 -1 4194560 9000 0 3 0 700 300 0 0 20 0 11 0 1234 1 2 3";

const PI_THERMAL: Tree = {
  "sys/class/hwmon/hwmon0/name": "cpu_thermal",
  "sys/class/hwmon/hwmon1/name": "rpi_volt",
  "sys/class/hwmon/hwmon1/in0_lcrit_alarm": "0",
};

/** Raspberry Pi 4 Model B, Raspberry Pi OS on an SD card. */
export const PI_4: Tree = {
  ...PI_THERMAL,
  "proc/device-tree/model": "Raspberry Pi 4 Model B Rev 1.4\0",
  "proc/stat": STAT(4),
  "proc/self/stat": SELF_STAT,
  "proc/self/cgroup": "0::/system.slice/trivet.service",
  "proc/self/mountinfo": [
    "23 28 0:22 / /proc rw,relatime shared:13 - proc proc rw",
    "28 1 179:2 / / rw,noatime shared:1 - ext4 /dev/mmcblk0p2 rw",
    "61 28 179:1 / /boot/firmware rw,relatime shared:31 - vfat /dev/mmcblk0p1 rw,errors=remount-ro",
  ].join("\n"),
  "sys/fs/cgroup/system.slice/trivet.service/memory.max": "max",
  "sys/fs/cgroup/system.slice/trivet.service/memory.current": "91234304",
  "sys/devices/platform/emmc2bus/mmc0/mmc0:aaaa/type": "SD",
  "sys/devices/platform/emmc2bus/mmc0/mmc0:aaaa/block/mmcblk0/device": "-> ../../../mmc0:aaaa",
  "sys/devices/platform/emmc2bus/mmc0/mmc0:aaaa/block/mmcblk0/mmcblk0p2/uevent":
    "MAJOR=179\nMINOR=2\nDEVNAME=mmcblk0p2\nDEVTYPE=partition\nPARTN=2",
  "sys/dev/block/179:2": "-> ../../devices/platform/emmc2bus/mmc0/mmc0:aaaa/block/mmcblk0/mmcblk0p2",
  "sys/fs/ext4/mmcblk0p2/errors_count": "0",
};

/** A Compute Module 4. It has an eMMC instead of an SD card, which reports its wear. */
export const CM_4_WORN: Tree = {
  ...PI_4,
  "proc/device-tree/model": "Raspberry Pi Compute Module 4 Rev 1.0\0",
  "sys/devices/platform/emmc2bus/mmc0/mmc0:aaaa/type": "MMC",
  "sys/devices/platform/emmc2bus/mmc0/mmc0:aaaa/life_time": "0x02 0x0a",
  "sys/devices/platform/emmc2bus/mmc0/mmc0:aaaa/pre_eol_info": "0x01",
  "sys/fs/ext4/mmcblk0p2/errors_count": "3",
};

/** A Raspberry Pi 5 with a dedicated NVMe partition for the data. */
export const PI_5: Tree = {
  ...PI_THERMAL,
  "proc/device-tree/model": "Raspberry Pi 5 Model B Rev 1.0\0",
  "sys/class/thermal/cooling_device0/type": "pwm-fan",
  "sys/class/thermal/cooling_device0/cur_state": "4",
  "proc/stat": STAT(4),
  "proc/self/stat": SELF_STAT,
  "proc/self/mountinfo": [
    "28 1 259:2 / / rw,noatime shared:1 - ext4 /dev/nvme0n1p2 rw",
    "40 28 259:3 / /var/lib/trivet\\040data rw,noatime shared:9 - ext4 /dev/nvme0n1p3 ro,errors=remount-ro",
  ].join("\n"),
  "sys/devices/platform/axi/1000110000.pcie/nvme/nvme0/nvme0n1/nvme0n1p3/uevent": "DEVNAME=nvme0n1p3",
  "sys/dev/block/259:3": "-> ../../devices/platform/axi/1000110000.pcie/nvme/nvme0/nvme0n1/nvme0n1p3",
};

/** An unplugged x86 laptop with a wireless mouse. */
export const X86_ON_BATTERY: Tree = {
  "proc/stat": STAT(2),
  "proc/self/stat": SELF_STAT,
  "proc/self/mountinfo": "28 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw",
  "sys/class/thermal/cooling_device0/type": "Processor",
  "sys/class/thermal/cooling_device0/cur_state": "0",
  "sys/devices/system/cpu/cpu0/thermal_throttle/package_throttle_total_time_ms": "65469",
  "sys/class/power_supply/AC/type": "Mains",
  "sys/class/power_supply/AC/online": "0",
  "sys/class/power_supply/BAT0/type": "Battery",
  "sys/class/power_supply/BAT0/status": "Discharging",
  "sys/class/power_supply/hidpp_battery_0/type": "Battery",
  "sys/class/power_supply/hidpp_battery_0/scope": "Device",
  "sys/class/power_supply/hidpp_battery_0/status": "Discharging",
};

/** A container with a limit of 128 MiB. The agent uses 100 MiB, of which 20 are cached files. No board is visible. */
export const CONTAINER: Tree = {
  "proc/stat": STAT(8),
  "proc/self/cgroup": "0::/",
  "proc/self/mountinfo":
    "1519 1436 0:339 / / rw,relatime master:539 - overlay overlay rw,lowerdir=/var/lib/docker/l/A,upperdir=/u,workdir=/w",
  "sys/fs/cgroup/memory.max": `${128 * 1024 ** 2}`,
  "sys/fs/cgroup/memory.current": `${100 * 1024 ** 2}`,
  "sys/fs/cgroup/memory.stat": `anon 83886080\ninactive_file ${20 * 1024 ** 2}\nactive_file 0`,
};

/** Writes the tree as real files, to be read the way the agent reads its machine's. `end` removes them. */
export async function plant(tree: Tree): Promise<{
  readonly files: SystemFiles;
  readonly root: string;
  readonly end: () => Promise<void>;
}> {
  const root = await mkdtemp(join(tmpdir(), "trivet-board-"));
  for (const [path, text] of Object.entries(tree)) {
    await mkdir(dirname(join(root, path)), { recursive: true });
    if (text.startsWith("-> ")) await symlink(text.slice(3), join(root, path));
    else await writeFile(join(root, path), `${text}\n`);
  }
  return { files: systemFilesAt(root), root, end: () => rm(root, { recursive: true, force: true }) };
}

export const READINGS = { celsius: 51.6 as number | null, availableBytes: (3 * 1024 ** 3) as number | null };

/** Hardware whose sensors show the current values of `readings`. */
export function hardwareWith(readings: typeof READINGS): Hardware {
  return {
    name: async () => "Raspberry Pi 4 Model B Rev 1.4",
    availableBytes: async () => readings.availableBytes,
    celsius: async () => readings.celsius,
  };
}
