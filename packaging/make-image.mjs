// `npm run image -- [--arch ARCH]... [--key FILE] [--package DEB]...`: builds Debian with the packages in release/, for boards and machines
// that boot by UEFI. It writes a disk image to flash, and the same system as an artifact that updates flashed boxes. `--key` signs the
// artifact, and `--package` adds a package to the system. Each box creates its own identity at its first boot.
// Both files and their SBOM go into release/, and into its signed SHA256SUMS. `--release-key FILE` names the key that has signed the
// release, if that is not `release.key` in the checkout.
//
// `--release DIR` names another folder than release/. `--no-kubernetes` leaves Kubernetes out. For tests, `--fast`
// skips most of the compression, and `--cache DIR` reuses Debian's packages from the previous build, without their newer security fixes.
//
// It needs root, mmdebstrap (which has apt check Debian's signatures), dosfstools, mtools and fdisk. For another architecture than this
// machine's, it also needs qemu-user-static with binfmt-support.
import { execFileSync } from "node:child_process";
import { createHash, randomUUID } from "node:crypto";
import {
  appendFileSync,
  cpSync,
  existsSync,
  readdirSync,
  readFileSync,
  renameSync,
  rmSync,
  statSync,
  symlinkSync,
  truncateSync,
  writeFileSync,
} from "node:fs";
import { basename, join, resolve } from "node:path";
import { parseArgs } from "node:util";
import {
  checkArchitectures,
  fail,
  fillIn,
  IS_WATCHED,
  makeDirectory,
  PROJECT,
  printSize,
  run,
  SBOM,
  scratchDirectory,
  showStep,
  trivet,
  VERSION,
} from "./package.mjs";
import { addToRelease, checkRelease, DEFAULT_KEY, readKey } from "./sign-release.mjs";
import { withoutInput } from "./u-boot.mjs";

/** @import { Architecture } from "./package.mjs" */

const DEBIAN = "trixie";
const MIB = 1024 * 1024;
/** The free space in the root file system until it grows to fill its slot. `etc/repart.d` has the rest of the card's layout. */
const FREE_MIB = 128;
/** The FAT partitions. Desktops hide the one of the EFI type, so the user's files have a partition of their own. */
const FAT_PARTITIONS = [
  {
    folder: "efi",
    name: "trivet-boot",
    label: "EFI",
    mib: 64,
    bits: 32,
    type: "C12A7328-F81F-11D2-BA4B-00A0C93EC93B",
  },
  {
    folder: "card",
    name: "trivet-card",
    label: "TRIVET",
    mib: 16,
    bits: 16,
    type: "EBD0A0A2-B9E5-4433-87C0-68B6B72699C7",
  },
];

const PACKAGES = [
  ...[
    "systemd-sysv",
    "systemd-container",
    "systemd-repart",
    "systemd-resolved",
    "systemd-timesyncd",
    "udev",
    "dbus",
  ],
  ...["initramfs-tools", "zstd", "kmod", "e2fsprogs", "dosfstools", "login", "openssh-server", "procps"],
  ...[
    "netplan.io",
    "wpasupplicant",
    "wireless-regdb",
    "iw",
    "network-manager",
    "modemmanager",
    "usb-modeswitch",
  ],
  // For the setting `metrics-to`.
  ...["victoria-metrics", "ca-certificates"],
];
/**
 * By architecture: the root partition's type in the discoverable partitions specification, UEFI's name for the architecture, more packages,
 * and the packages that are only unpacked for the boot partition. A Raspberry Pi's firmware starts U-Boot, which provides UEFI to GRUB.
 */
const PLATFORMS = {
  amd64: {
    rootType: "4F68BCE3-E8CD-4DB1-96E7-FBCAF984B709",
    efi: "x64",
    packages: ["linux-image-amd64", "firmware-iwlwifi", "firmware-realtek"],
    loaders: ["grub-efi-amd64-unsigned", "grub-common"],
  },
  arm64: {
    rootType: "B921B045-1DF0-41C3-AF44-4C6F280D3FAE",
    efi: "aa64",
    packages: ["linux-image-arm64", "firmware-brcm80211"],
    loaders: ["grub-efi-arm64-unsigned", "grub-common", "raspi-firmware", "u-boot-rpi"],
  },
};
/** Of VictoriaMetrics' programs, which take 150 MB, a box needs only vmagent. */
const LEFT_OUT = [
  ...["man", "locale", "info", "doc"].map((name) => `/usr/share/${name}/*`),
  ...["victoria-metrics", "vmalert*", "vmauth", "vmbackup", "vmctl", "vmrestore"].map(
    (name) => `/usr/bin/${name}`,
  ),
].map((path) => `path-exclude=${path}`);
const PI_CONFIG = "arm_64bit=1\nenable_uart=1\nupstream_kernel=1\nkernel=u-boot.bin\n";
const GRUB_ENVIRONMENT_BYTES = 1024;

/** Identifies the system: it is the artifact's number, `IMAGE_VERSION` in os-release, and part of the slot's label. */
const NUMBER = Math.floor(Date.now() / 1_000);

/** These commands run inside the system once Debian's packages are installed. */
const INSIDE = [
  "DEBIAN_FRONTEND=noninteractive dpkg --install /packages/*.deb",
  "rm -r /packages",
  "systemctl enable systemd-networkd trivet-card trivet-setup trivet-boot-deadline",
  "systemctl preset-all --preset-mode=disable-only",
];

const { values: flags } = parseArgs({
  options: {
    arch: { type: "string", multiple: true, default: ["arm64"] },
    mirror: { type: "string" },
    key: { type: "string" },
    package: { type: "string", multiple: true, default: [] },
    release: { type: "string", default: join(PROJECT, "release") },
    "release-key": { type: "string", default: DEFAULT_KEY },
    "no-kubernetes": { type: "boolean" },
    fast: { type: "boolean" },
    cache: { type: "string" },
  },
});
const releaseKey = readKey(flags["release-key"]);
checkRelease(flags.release, releaseKey);
for (const arch of checkArchitectures(flags.arch)) {
  const packages = [...findPackages(arch), ...flags.package];
  showStep(`${arch}, 1 of 5: downloading and installing Debian`);
  const base = installDebian(arch, packages);
  const directory = scratchDirectory();
  const root = join(directory, "root");
  run("cp", "--archive", "--reflink=auto", join(base, "root"), root);
  showStep(`${arch}, 2 of 5: installing Trivet`);
  installTrivet(directory, root, packages);
  forgetThisMachine(root);
  const kernel = nameSystem(root);
  addLoaders(arch, join(base, "loaders/usr"), root, kernel);

  const image = join(flags.release, `trivet-${VERSION}-${arch}.img`);
  showStep(`${arch}, 3 of 5: writing the disk image`);
  writeImage(directory, PLATFORMS[arch].rootType, image);
  showStep(`${arch}, 4 of 5: compressing it`);
  if (!flags.fast) run("xz", "--force", "--threads=0", "-1", ...(IS_WATCHED ? ["--verbose"] : []), image);
  showStep(`${arch}, 5 of 5: packing the system as an update`);
  const files = [
    flags.fast ? image : `${image}.xz`,
    writeArtifact(directory, arch, packages),
    writeSbom(arch, root, join(base, "loaders")),
  ];
  addToRelease(
    flags.release,
    releaseKey,
    files.map((file) => basename(file)),
  );
  for (const file of files) printSize(file);
}

/** @param {Architecture} arch */
function findPackages(arch) {
  const files = readdirSync(flags.release);
  return ["trivet", "trivet-node", ...(flags["no-kubernetes"] ? [] : ["trivet-kubernetes"])].map((name) => {
    const file = files.find((each) => new RegExp(`^${name}_.*_(all|${arch})\\.deb$`).test(each));
    return join(
      flags.release,
      file ?? fail(`${flags.release} has no package ${name} for ${arch}. Run npm run release first.`),
    );
  });
}

/**
 * Installs Debian with all that `packages` need. Returns a directory that has the system in `root`, and the boot loaders in `loaders`.
 * @param {Architecture} arch
 * @param {string[]} packages
 */
function installDebian(arch, packages) {
  const { packages: own, loaders } = PLATFORMS[arch];
  /** @param {string} name */
  const fieldOf = (name) => packages.flatMap((path) => run("dpkg-deb", "--field", path, name).split(","));
  /** @param {...string} fields */
  const namesIn = (...fields) =>
    fields.flatMap(fieldOf).flatMap((relation) => /[\w.+-]+/.exec(relation) ?? []);
  const given = namesIn("Package");
  const needed = namesIn("Pre-Depends", "Depends", "Recommends").filter((name) => !given.includes(name));
  const included = [...new Set([...PACKAGES, ...own, ...needed])].sort().join();
  const key = createHash("sha256").update(`${included} ${loaders}`).digest("hex").slice(0, 8);
  const base = resolve(flags.cache ?? scratchDirectory(), `${DEBIAN}-${arch}-${key}`);
  if (existsSync(base)) return base;

  const unfinished = `${base}.unfinished`;
  rmSync(unfinished, { recursive: true, force: true });
  const unpackLoaders = [
    `cd '${makeDirectory(unfinished, "loaders")}'`,
    `APT_CONFIG=$MMDEBSTRAP_APT_CONFIG apt-get -qq -o APT::Sandbox::User=root download ${loaders.join(" ")}`,
    'for each in *.deb; do dpkg-deb --extract "$each" .; done',
  ];
  run(
    // Whatever happens, its mounts end with it.
    "unshare",
    ...[
      "--mount",
      "mmdebstrap",
      ...(IS_WATCHED ? [] : ["--quiet"]),
      "--variant=apt",
      `--architectures=${arch}`,
    ],
    ...["--components=main,non-free-firmware", `--include=${included}`],
    ...[...LEFT_OUT, "path-include=/usr/share/doc/*/copyright", "path-include=/usr/share/doc/trivet*"].map(
      (option) => `--dpkgopt=${option}`,
    ),
    `--customize-hook=${unpackLoaders.join(" && ")}`,
    ...[DEBIAN, join(unfinished, "root"), ...(flags.mirror === undefined ? [] : [flags.mirror])],
  );
  renameSync(unfinished, base);
  return base;
}

/**
 * @param {string} directory
 * @param {string} root
 * @param {string[]} packages
 */
function installTrivet(directory, root, packages) {
  const files = join(directory, "files.tar");
  const rights = ["--owner=0", "--group=0", "--mode=u=rwX,go=rX"];
  run("tar", "--create", "--file", files, ...rights, "--directory", join(PROJECT, "packaging/image"), ".");
  run("tar", "--extract", "--file", files, "--directory", root);
  for (const path of packages) cpSync(path, join(root, "packages", basename(path)));
  const enter = [
    "--pid",
    "--fork",
    `--mount-proc=${root}/proc`,
    "env",
    "--ignore-environment",
    "PATH=/usr/sbin:/usr/bin",
  ];
  run("unshare", ...enter, "chroot", root, "sh", "-ec", `exec 2>&1\n${INSIDE.join("\n")}`);
}

/**
 * Removes what mmdebstrap and the packages have taken from this machine, or have made for one box only.
 * @param {string} root
 */
function forgetThisMachine(root) {
  for (const file of ["etc/hostname", "var/lib/systemd/random-seed"])
    rmSync(join(root, file), { force: true });
  symlinkSync("trivet/hostname", join(root, "etc/hostname"));
  for (const name of readdirSync(join(root, "etc/ssh")).filter((each) => each.startsWith("ssh_host_")))
    rmSync(join(root, "etc/ssh", name));
  // systemd fills in an empty id. If the file were missing, systemd would also treat the boot as a first boot (see machine-id(5)): it would
  // start its setup wizard, and enable every unit, including timers that update and reboot the box out of turn.
  writeFileSync(join(root, "etc/machine-id"), "");
}

/**
 * Writes the system's number into its files. Returns the version of its kernel.
 * @param {string} root
 */
function nameSystem(root) {
  const kernel = readdirSync(join(root, "usr/lib/modules"))[0] ?? fail("The system has no kernel.");
  const [fstab, script] = [join(root, "etc/fstab"), join(root, "boot/system.cfg")];
  for (const path of [fstab, script]) writeFileSync(path, fillIn(path, { NUMBER, KERNEL: kernel }));
  renameSync(script, join(root, `boot/system-${NUMBER}.cfg`));
  appendFileSync(join(root, "usr/lib/os-release"), `IMAGE_ID=trivet\nIMAGE_VERSION=${NUMBER}\n`);
  return kernel;
}

/**
 * Fills the boot partition from `usr`, the unpacked files of the boot loaders' packages.
 * @param {Architecture} arch
 * @param {string} usr
 * @param {string} root
 * @param {string} kernel
 */
function addLoaders(arch, usr, root, kernel) {
  const { efi, loaders } = PLATFORMS[arch];
  const boot = join(root, "boot/efi");
  const target =
    readdirSync(join(usr, "lib/grub")).find((name) => name.endsWith("-efi")) ??
    fail("GRUB has no build for UEFI.");
  cpSync(
    join(usr, "lib/grub", target, `monolithic/grub${efi}.efi`),
    join(boot, `EFI/BOOT/BOOT${efi.toUpperCase()}.EFI`),
  );
  writeFileSync(
    join(boot, "EFI/debian/grubenv"),
    `# GRUB Environment Block\ngood=${NUMBER}\n`.padEnd(GRUB_ENVIRONMENT_BYTES, "#"),
  );
  for (const name of loaders)
    cpSync(join(usr, "share/doc", name, "copyright"), join(boot, `licences/${name}.txt`));
  if (arch !== "arm64") return;
  for (const name of ["start4.elf", "fixup4.dat"])
    cpSync(join(usr, "lib/raspi-firmware", name), join(boot, name));
  writeFileSync(
    join(boot, "u-boot.bin"),
    withoutInput(readFileSync(join(usr, "lib/u-boot/rpi_arm64/u-boot.bin"))),
  );
  writeFileSync(join(boot, "config.txt"), PI_CONFIG);
  // These device trees are for U-Boot. Each kernel gets its own.
  const trees = join(root, `usr/lib/linux-image-${kernel}/broadcom`);
  for (const name of readdirSync(trees).filter((each) => each.startsWith("bcm2711-")))
    cpSync(join(trees, name), join(boot, name));
}

/**
 * Writes the file systems to files in `directory`, and then joins them.
 * @param {string} directory
 * @param {string} rootType
 * @param {string} image
 */
function writeImage(directory, rootType, image) {
  const root = join(directory, "root");
  const partitions = FAT_PARTITIONS.map(({ folder, label, mib, bits, name, type }) => {
    const [tree, file] = [join(root, "boot", folder), join(directory, `${folder}.img`)];
    const contents = readdirSync(tree).map((each) => join(tree, each));
    run("mkfs.vfat", "-F", `${bits}`, "-n", label, "-C", file, `${mib * 1024}`);
    run("mcopy", "-s", "-i", file, ...contents, "::");
    for (const path of contents) rmSync(path, { recursive: true });
    return { file, name, type };
  });
  const usedMib = Number.parseInt(run("du", "--summarize", "--block-size=1M", root), 10);
  run("mke2fs", "-q", "-t", "ext4", "-d", root, `${root}.img`, `${Math.ceil(usedMib * 1.1) + FREE_MIB}M`);
  partitions.push({ file: `${root}.img`, name: `trivet_${NUMBER}`, type: rootType });

  const sizes = partitions.map(({ file }) => statSync(file).size / MIB);
  /**
   * The first and the last MiB are for the partition table.
   * @param {number} nth
   */
  const startOf = (nth) => sizes.slice(0, nth).reduce((sum, mib) => sum + mib, 1);
  writeFileSync(image, "");
  truncateSync(image, (startOf(sizes.length) + 1) * MIB);
  const table = partitions.map(
    ({ name, type }, nth) => `start=${startOf(nth)}MiB, size=${sizes[nth]}MiB, type=${type}, name=${name}\n`,
  );
  execFileSync("sfdisk", ["--quiet", image], {
    input: `label: gpt\n${table.join("")}`,
    stdio: ["pipe", "ignore", "inherit"],
  });
  for (const [nth, { file }] of partitions.entries())
    run(
      "dd",
      `if=${file}`,
      `of=${image}`,
      "bs=1M",
      `seek=${startOf(nth)}`,
      "conv=notrunc,sparse",
      "status=none",
    );
}

/**
 * Returns the path of the artifact.
 * @param {string} directory
 * @param {Architecture} arch
 * @param {string[]} packages
 */
function writeArtifact(directory, arch, packages) {
  const [slot, artifact] = [
    join(directory, `root_${NUMBER}`),
    join(flags.release, `system-${NUMBER}-${arch}.tvt`),
  ];
  renameSync(join(directory, "root.img"), slot);
  // A small board unpacks gzip several times faster than xz.
  run("gzip", flags.fast ? "-1" : "-6", slot);
  // The name of this file tells a box which Kubernetes the system has, so that the box can refuse to skip a minor version.
  const controls = packages
    .filter((path) => basename(path).startsWith("trivet-kubernetes_"))
    .map((path) => {
      const control = join(directory, `${basename(path, ".deb")}.control`);
      writeFileSync(control, run("dpkg-deb", "--field", path));
      return control;
    });
  trivet(
    ...["update", "create", artifact, `${slot}.gz`, ...controls, "--kind", "system", "--compatible", arch],
    ...["--name", "system", "--version", `${VERSION}+${NUMBER}`, "--number", `${NUMBER}`],
    ...(flags.key === undefined ? [] : ["--key", flags.key]),
  );
  return artifact;
}

/**
 * Writes the image's SBOM, and returns its path. It has the system's packages, the boot loaders, and what the release's SBOM knows about
 * the contents of Trivet's own packages.
 * @param {Architecture} arch
 * @param {string} root
 * @param {string} loaders
 */
function writeSbom(arch, root, loaders) {
  const fields = ["Package", "Version", "Architecture"].map((name) => `\${${name}}`);
  const show = ["--show", `--showformat=${fields.join(" ")}\n`];
  const lines = [
    run("dpkg-query", `--admindir=${root}/var/lib/dpkg`, ...show),
    ...readdirSync(loaders).flatMap((name) =>
      name.endsWith(".deb") ? run("dpkg-deb", ...show, join(loaders, name)) : [],
    ),
  ];
  const packages = [...new Set(lines.join("").trim().split("\n"))].map((line) => {
    const [name = "", version = "", built] = line.split(" ");
    const purl = `pkg:deb/debian/${name}@${encodeURIComponent(version)}?arch=${built}&distro=${DEBIAN}`;
    return { "bom-ref": purl, type: "library", name, version, purl };
  });
  const sbom = JSON.parse(readFileSync(join(flags.release, SBOM), "utf8"));
  /** @param {{ group?: string }} component */
  const isInstalled = ({ group }) =>
    !group?.startsWith("trivet-") || packages.some(({ name }) => name === group);
  sbom.components = [...sbom.components.filter(isInstalled), ...packages];
  sbom.serialNumber = `urn:uuid:${randomUUID()}`;
  const path = join(flags.release, `trivet-${VERSION}-${arch}.cdx.json`);
  writeFileSync(path, `${JSON.stringify(sbom, null, 2)}\n`);
  return path;
}
