import { readFile, writeFile } from "node:fs/promises";
import { pathToFileURL } from "node:url";
import { projectPath } from "../../harness/project.ts";
import type { Card } from "./card.ts";

/** How a machine is emulated. */
export interface Emulator {
  readonly program: string;
  /** The paths that it needs. */
  readonly files: readonly string[];
  /** Without a network, tests cannot log in. */
  readonly hasNetwork: boolean;
  /** The kernel options, including those for a console on the serial port. */
  readonly options: string;
  /** Resolves with the arguments for the program. They connect the serial port to the character device `serial`. */
  argsFor(card: Card, nic: string): Promise<readonly string[]>;
}

const OVMF = "/usr/share/ovmf/OVMF.fd";
/** `test/install-programs` unpacks Debian 13's U-Boot and qemu here. That U-Boot has the version of the image's own. */
const TRIXIE = "/opt/trivet-test/trixie/usr";
export const U_BOOT = `${TRIXIE}/lib/u-boot/qemu_arm64/u-boot.bin`;
const NEW_QEMU = `${TRIXIE}/bin/qemu-system-aarch64`;
const LIBRARIES = `${TRIXIE}/lib/x86_64-linux-gnu`;

/** The arguments for a machine with paravirtualized devices. */
function virtualDevices(card: Card, nic: string, memoryMib: number): readonly string[] {
  return [
    "-m",
    `${memoryMib}`,
    "-device",
    "virtio-rng-pci",
    "-serial",
    "chardev:serial",
    "-drive",
    `file=${card.path},format=raw,if=virtio`,
    "-nic",
    `${nic},model=virtio-net-pci`,
  ];
}

/** The emulator for each image architecture. */
export const EMULATORS = {
  // The emulator is too slow for Kubernetes' timeouts. With `-icount`, the clock advances by 1 ns for each instruction, however long that takes.
  amd64: {
    program: "qemu-system-x86_64",
    files: [OVMF],
    options: "console=ttyS0",
    hasNetwork: true,
    argsFor: async (card, nic) => [
      "-machine",
      "q35",
      "-cpu",
      "Westmere",
      "-icount",
      "shift=0",
      "-bios",
      OVMF,
      ...virtualDevices(card, nic, 3072),
    ],
  },
  // This machine has the CPU of a Raspberry Pi 4. Its U-Boot is changed just as the image's own is.
  arm64: {
    program: "qemu-system-aarch64",
    files: [U_BOOT],
    options: "console=ttyAMA0",
    hasNetwork: true,
    async argsFor(card, nic) {
      const { withoutInput } = await import(pathToFileURL(projectPath("packaging/u-boot.mjs")).href);
      const firmware = `${card.path}.u-boot`;
      await writeFile(firmware, withoutInput(await readFile(U_BOOT)));
      return [
        "-machine",
        "virt",
        "-cpu",
        "cortex-a72",
        "-bios",
        firmware,
        ...virtualDevices(card, nic, 1024),
      ];
    },
  },
} as const satisfies Record<string, Emulator>;

/**
 * A Raspberry Pi 4, without its Ethernet. The emulation starts at the card's U-Boot, because the board's firmware is not free software. It
 * ends in the initramfs, because qemu connects the card to the controller that a real board uses for Wi-Fi.
 */
export const RASPBERRY_PI: Emulator = {
  program: `${LIBRARIES}/ld-linux-x86-64.so.2`,
  files: [NEW_QEMU],
  hasNetwork: false,
  options: [
    // The emulated serial port floods the kernel with interrupts once it is opened, so only the polled console uses it.
    "console=tty0 earlycon=uart8250,mmio32,0xfe215040 keep_bootcon nosmp",
    // The kernel's device tree lists devices that the emulator lacks.
    "initcall_blacklist=brcm_pcie_driver_init,brcmstb_l2_driver_init,brcmstb_i2c_driver_init,clk_dvp_driver_init",
  ].join(" "),
  async argsFor(card) {
    const uBoot = `${card.path}.u-boot`;
    const tree = `${card.path}.dtb`;
    await card.mtools("trivet-boot", "mcopy", "-n", "::u-boot.bin", uBoot);
    await card.mtools("trivet-boot", "mcopy", "-n", "::bcm2711-rpi-4-b.dtb", tree);
    return [
      "--library-path",
      LIBRARIES,
      NEW_QEMU,
      // The other cores would spin until the kernel starts them.
      "-machine",
      "raspi4b",
      "-global",
      "bcm2838.enabled-cpus=1",
      "-kernel",
      uBoot,
      "-dtb",
      tree,
      "-drive",
      `file=${card.path},format=raw,if=sd`,
      "-serial",
      "null",
      "-serial",
      "chardev:serial",
    ];
  },
};
