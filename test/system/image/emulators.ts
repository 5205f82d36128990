import { execFile } from "node:child_process";
import { readFile, writeFile } from "node:fs/promises";
import { promisify } from "node:util";
import { BOOT_OFFSET } from "./flash-card.ts";

const run = promisify(execFile);

/** What one machine is made of. */
export interface Machine {
  /** The image file of its SD card. */
  readonly card: string;
  /** Its interface on the virtual network. */
  readonly tap: string;
  readonly mac: string;
  /** The file that receives its serial output. */
  readonly console: string;
}

/** How a machine is emulated. */
export interface Emulator {
  readonly program: string;
  /** The programs or paths that it needs. */
  readonly files: readonly string[];
  /** Without a network, tests cannot log in. */
  readonly hasNetwork: boolean;
  /** Arguments for the program. */
  argsFor(machine: Machine): readonly string[];
  /** Prepares a card once, before its first boot. */
  prepare(card: string): Promise<void>;
}

/** A machine with UEFI and paravirtualized devices. */
function virtualMachine(program: string, firmware: string, args: readonly string[]): Emulator {
  return {
    program,
    files: [program, firmware],
    hasNetwork: true,
    argsFor: ({ card, tap, mac, console }) => [
      ...[...args, "-bios", firmware, "-smp", "2", "-m", "1024", "-device", "virtio-rng-pci"],
      ...["-drive", `file=${card},format=raw,if=virtio`],
      ...["-nic", `tap,ifname=${tap},script=no,downscript=no,model=virtio-net-pci,mac=${mac}`],
      ...["-serial", `file:${console}`],
    ],
    prepare: async () => undefined,
  };
}

/** The emulator for each image architecture. */
export const EMULATORS: Readonly<Record<string, Emulator>> = {
  arm64: virtualMachine(
    "qemu-system-aarch64",
    "/usr/share/qemu-efi-aarch64/QEMU_EFI.fd",
    // The CPU of a Raspberry Pi 4.
    ["-machine", "virt", "-cpu", "cortex-a72"],
  ),
  amd64: virtualMachine("qemu-system-x86_64", "/usr/share/ovmf/OVMF.fd", ["-machine", "q35", "-cpu", "max"]),
};

const U_BOOT = "u-boot.bin";
const DEVICE_TREE = "bcm2837-rpi-3-b.dtb";

/**
 * A Raspberry Pi 3 with its card reader. The network adapters for its emulated USB do not work with Linux. The emulation starts at
 * U-Boot, because the board's own firmware is not free software. The journal goes to the serial port.
 */
export const RASPBERRY_PI: Emulator = {
  program: "qemu-system-aarch64",
  files: ["qemu-system-aarch64"],
  hasNetwork: false,
  argsFor: ({ card, console }) => [
    ...["-machine", "raspi3b", "-kernel", `${card}.${U_BOOT}`, "-dtb", `${card}.${DEVICE_TREE}`],
    ...["-drive", `file=${card},format=raw,if=sd`, "-serial", "null", "-serial", `file:${console}`],
  ],
  async prepare(card) {
    const boot = ["-i", `${card}@@${BOOT_OFFSET}`];
    for (const name of [U_BOOT, DEVICE_TREE]) await run("mcopy", [...boot, `::${name}`, `${card}.${name}`]);
    const { stdout } = await run("mdir", ["-b", ...boot, "::loader/entries"]);
    const [entry, copy] = [stdout.trim(), `${card}.entry`];
    await run("mcopy", [...boot, entry, copy]);
    const text = await readFile(copy, "utf8");
    // The emulated watchdog resets the board as soon as it is armed.
    const options = "systemd.watchdog_sec=0 systemd.journald.forward_to_console=1";
    await writeFile(copy, text.replace(/^options .*/m, `$& ${options}`));
    await run("mcopy", ["-o", ...boot, copy, entry]);
  },
};
