// `npm run image -- [--arch ARCH]... [--key FILE] [--package DEB]...`: builds Debian with the agent, for boards and machines that boot by UEFI.
// It writes a disk image to flash, and the same system as an artifact that updates flashed boxes. `--key` signs the artifact, and `--package`
// adds a package to the system. Each box creates its own identity at its first boot.
//
// It needs root, mmdebstrap (which has apt check Debian's signatures), dosfstools, mtools and fdisk. For another architecture than this
// machine's, it also needs qemu-user-static with binfmt-support.
import { execFileSync } from "node:child_process";
import {
  appendFileSync,
  cpSync,
  mkdirSync,
  readdirSync,
  readFileSync,
  renameSync,
  rmSync,
  statSync,
  symlinkSync,
  truncateSync,
  writeFileSync,
} from "node:fs";
import { basename, join } from "node:path";
import { parseArgs } from "node:util";
import { PROJECT, RELEASE, run, scratchDirectory, TO, trivet, VERSION } from "./package.mjs";

const MIB = 1024 * 1024;
/** Room for the kernels and initial file systems of both slots. */
const BOOT_MIB = 384;
/** The free space in the root file system until it grows to fill its slot. `etc/repart.d` has the layout of the card. */
const FREE_MIB = 128;
/** Of the discoverable partitions specification: by them, systemd knows what to grow. */
const BOOT_TYPE = "C12A7328-F81F-11D2-BA4B-00A0C93EC93B";
const ROOT_TYPES = {
  arm64: "B921B045-1DF0-41C3-AF44-4C6F280D3FAE",
  amd64: "4F68BCE3-E8CD-4DB1-96E7-FBCAF984B709",
};
const PACKAGES = [
  ...[
    "systemd-sysv",
    "systemd-boot",
    "systemd-container",
    "systemd-repart",
    "systemd-resolved",
    "systemd-timesyncd",
    "udev",
    "dbus",
  ],
  ...["initramfs-tools", "zstd", "kmod", "e2fsprogs", "iproute2", "openssh-server", "nodejs", "dpkg-repack"],
  "openssl",
  "iputils-arping",
];
const LEFT_OUT = ["man", "locale", "info", "doc"].map((name) => `path-exclude=/usr/share/${name}/*`);

/** Identifies the system: it is the artifact's number, `IMAGE_VERSION` in os-release, and part of the slot's label and of the boot files' names. */
const NUMBER = Math.floor(Date.now() / 1_000);
const KERNEL_OPTIONS = `root=PARTLABEL=trivet_${NUMBER} rw fsck.repair=yes panic=10 cgroup_enable=memory systemd.firstboot=off`;
const MASKED = [
  // It would write to the boot partition at every boot, when the power may well fail again. FAT has no journal.
  "systemd-boot-random-seed",
  // It would mark a boot as good before the installer has verified the system.
  "systemd-bless-boot",
  // Only the installer may update the system, and the boot loader is never updated.
  ...["systemd-sysupdate.timer", "systemd-sysupdate-reboot.timer", "systemd-boot-update"],
  // trivet-setup creates the host key.
  "sshd-keygen",
];

/** These commands run inside the system once Debian's packages are installed, with the boot partition in place. */
const INSIDE = [
  "apt-get install --yes --no-install-recommends /packages/*.deb",
  "rm -r /packages",
  "systemctl enable systemd-networkd trivet-setup trivet-boot-deadline",
  `systemctl mask ${MASKED.join(" ")}`,
  "SYSTEMD_RELAX_ESP_CHECKS=1 bootctl install --esp-path=/boot/efi --no-variables --random-seed=no --make-entry-directory=no",
];

/**
 * What a Raspberry Pi 4 needs beside the rest: its own firmware starts U-Boot, and that is the UEFI for all that follows. So a newer kernel
 * goes the same way on every board.
 */
const PI_PACKAGES = ["raspi-firmware", "u-boot-rpi"];
const PI_FILES = ["raspi-firmware/start4.elf", "raspi-firmware/fixup4.dat", "u-boot/rpi_arm64/u-boot.bin"];
const PI_CONFIG = "arm_64bit=1\nenable_uart=1\nupstream_kernel=1\nkernel=u-boot.bin\n";

const { values: flags } = parseArgs({
  options: {
    arch: { type: "string", multiple: true, default: ["arm64"] },
    mirror: { type: "string" },
    key: { type: "string" },
    package: { type: "string", multiple: true, default: [] },
    to: TO,
  },
});
for (const arch of flags.arch) {
  if (!(arch in ROOT_TYPES)) throw new Error(`--arch must be one of ${Object.keys(ROOT_TYPES).join(", ")}`);
  const directory = scratchDirectory();
  const [boot, root] = ["boot", "root"].map((name) => join(directory, name));
  install(arch, directory, boot, root);
  if (arch === "arm64") addRaspberryPi(directory, boot, root);
  forgetThisMachine(root);
  const bootFiles = nameSystem(directory, boot, root);
  writeRoot(root);
  const image = join(flags.to, `trivet-${VERSION}-${arch}.img`);
  const artifact = join(flags.to, `system-${NUMBER}-${arch}.tvt`);
  writeImage(boot, root, ROOT_TYPES[arch], image);
  run("xz", "--force", "--threads=0", "-1", image);
  // A small board unpacks gzip several times faster than xz.
  run("gzip", `${root}.img`);
  const packed = join(directory, `root_${NUMBER}.gz`);
  renameSync(`${root}.img.gz`, packed);
  trivet(
    ...["artifact", "build", artifact, packed, ...bootFiles, "--kind", "system", "--compatible", arch],
    ...["--name", "system", "--version", `${VERSION}+${NUMBER}`, "--number", `${NUMBER}`],
    ...(flags.key === undefined ? [] : ["--key", flags.key]),
  );
  for (const file of [`${image}.xz`, artifact])
    process.stdout.write(`${file}: ${statSync(file).size} bytes\n`);
}

function install(arch, directory, boot, root) {
  const files = join(directory, "files.tar");
  const rights = ["--owner=0", "--group=0", "--mode=u=rwX,go=rX"];
  run("tar", "--create", "--file", files, ...rights, "--directory", join(PROJECT, "systemd/image"), ".");
  const packages = join(directory, "packages");
  for (const path of [join(PROJECT, "dist", `trivet_${VERSION}_all.deb`), ...flags.package])
    cpSync(path, join(packages, basename(path)));
  const fetch = `cd ${directory} && APT_CONFIG=$MMDEBSTRAP_APT_CONFIG apt-get --quiet download ${PI_PACKAGES.join(" ")}`;
  run(
    // What it mounts is gone with it, whatever happens.
    ...["unshare", "--mount", "mmdebstrap"],
    ...["--variant=apt", `--architectures=${arch}`, `--include=linux-image-${arch},${PACKAGES.join(",")}`],
    ...LEFT_OUT.map((option) => `--dpkgopt=${option}`),
    "--dpkgopt=path-include=/usr/share/doc/*/copyright",
    // bootctl wants a partition there.
    `--customize-hook=mount -t tmpfs -o X-mount.mkdir tmpfs "$1/boot/efi"`,
    ...(arch === "arm64" ? ["--components=main,non-free-firmware", `--customize-hook=${fetch}`] : []),
    `--customize-hook=tar-in ${files} /`,
    `--customize-hook=copy-in ${packages} /`,
    `--customize-hook=chroot "$1" sh -ec '${INSIDE.join("\n")}'`,
    `--customize-hook=cp --recursive "$1/boot/efi" ${boot} && umount "$1/boot/efi"`,
    ...["--quiet", RELEASE, root, ...(flags.mirror === undefined ? [] : [flags.mirror])],
  );
}

function addRaspberryPi(directory, boot, root) {
  const unpacked = join(directory, "pi");
  const packages = readdirSync(directory).filter((name) => name.endsWith(".deb"));
  for (const name of packages) run("dpkg-deb", "--extract", join(directory, name), unpacked);
  for (const file of PI_FILES) cpSync(join(unpacked, "usr/lib", file), join(boot, basename(file)));
  for (const name of PI_PACKAGES)
    cpSync(join(unpacked, "usr/share/doc", name, "copyright"), join(boot, `licence-${name}.txt`));
  writeFileSync(join(boot, "config.txt"), PI_CONFIG);
  const kernels = readdirSync(join(root, "usr/lib")).filter((name) => name.startsWith("linux-image-"));
  for (const kernel of kernels) cpSync(join(root, "usr/lib", kernel, "broadcom"), boot, { recursive: true });
}

/** What mmdebstrap and the packages have taken from here, or made for one box only. */
function forgetThisMachine(root) {
  const files = ["etc/hostname", "var/lib/systemd/random-seed"];
  for (const file of files) rmSync(join(root, file), { force: true });
  symlinkSync("/data/etc/hostname", join(root, "etc/hostname"));
  for (const name of readdirSync(join(root, "etc/ssh")).filter((each) => each.startsWith("ssh_host_")))
    rmSync(join(root, "etc/ssh", name));
  // To systemd, this says that the box has not started yet.
  writeFileSync(join(root, "etc/machine-id"), "uninitialized\n");
}

/** Gives the system its number, and moves its kernel to the boot partition. Returns the boot files under the names that `etc/sysupdate.d` expects. */
function nameSystem(directory, boot, root) {
  appendFileSync(join(root, "usr/lib/os-release"), `IMAGE_ID=trivet\nIMAGE_VERSION=${NUMBER}\n`);
  const fstab = join(root, "etc/fstab");
  writeFileSync(fstab, readFileSync(fstab, "utf8").replace("@NUMBER@", NUMBER));
  mkdirSync(join(boot, "system"));
  const files = Object.entries({ linux: "vmlinuz-", initrd: "initrd.img-" }).map(([name, prefix]) => {
    const path = join(boot, "system", `${name}_${NUMBER}`);
    const installed = readdirSync(join(root, "boot")).find((each) => each.startsWith(prefix));
    renameSync(join(root, "boot", installed), path);
    return path;
  });
  const entry = join(directory, `entry_${NUMBER}.conf`);
  const lines = [
    `title Trivet ${VERSION}`,
    "sort-key trivet",
    "version 1",
    `linux /system/linux_${NUMBER}`,
    `initrd /system/initrd_${NUMBER}`,
    `options ${KERNEL_OPTIONS}`,
  ];
  writeFileSync(entry, `${lines.join("\n")}\n`);
  cpSync(entry, join(boot, `loader/entries/trivet_${NUMBER}.conf`));
  return [...files, entry];
}

function writeRoot(root) {
  const usedMib = Number(run("du", "--summarize", "--block-size=1M", root).split("\t")[0]);
  run("mke2fs", "-q", "-t", "ext4", "-d", root, `${root}.img`, `${Math.ceil(usedMib * 1.1) + FREE_MIB}M`);
}

function writeImage(boot, root, rootType, image) {
  run("mkfs.vfat", "-n", "TRIVET", "-C", `${boot}.img`, String(BOOT_MIB * 1024));
  run("mcopy", "-s", "-i", `${boot}.img`, ...readdirSync(boot).map((name) => join(boot, name)), "::");
  const rootMib = statSync(`${root}.img`).size / MIB;
  // The last MiB is for the second copy of the partition table.
  writeFileSync(image, "");
  truncateSync(image, (1 + BOOT_MIB + rootMib + 1) * MIB);
  const table = [
    "label: gpt",
    `start=1MiB, size=${BOOT_MIB}MiB, type=${BOOT_TYPE}, name=boot`,
    `size=${rootMib}MiB, type=${rootType}, name=trivet_${NUMBER}`,
  ];
  execFileSync("sfdisk", ["--quiet", image], {
    input: `${table.join("\n")}\n`,
    stdio: ["pipe", "ignore", "inherit"],
  });
  const copy = ["bs=1M", "conv=notrunc,sparse", "status=none"];
  run("dd", `if=${boot}.img`, `of=${image}`, "seek=1", ...copy);
  run("dd", `if=${root}.img`, `of=${image}`, `seek=${1 + BOOT_MIB}`, ...copy);
}
