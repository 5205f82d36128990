import { execFile } from "node:child_process";
import { existsSync } from "node:fs";
import { mkdir, rename, rm } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";
import { needRoot, pathOf } from "../../harness/programs.ts";

const PACKAGES = ["systemd", "systemd-sysv", "dbus", "iproute2"];
/** Bookworm's Node is too old for the agent, so the tarball brings its own. */
const MORE_PACKAGES = {
  trixie: ["nodejs", "openssl", "dpkg-repack", "iputils-arping"],
  bookworm: ["xz-utils"],
  // Preinstall the dependencies of trivet-kubernetes, because the hosts cannot reach a mirror.
  "trixie+kubernetes": [
    "nodejs",
    "openssl",
    "dpkg-repack",
    "containerd",
    "runc",
    "containernetworking-plugins",
    "catatonit",
    "iptables",
    "iputils-arping",
    "kmod",
    "nftables",
    "procps",
  ],
} as const;
const OUTPUT_BYTES_MAX = 16 * 1024 * 1024;

export type DebianRelease = keyof typeof MORE_PACKAGES;

/** The directory of the base system that all hosts with this release share. */
export function baseOf(release: DebianRelease): string {
  return join("/var/cache/trivet-test", [release, ...MORE_PACKAGES[release]].join("-"));
}

/** Creates the base system if it is missing, which takes a minute or two and up to 500 MB. */
export async function makeBase(release: DebianRelease): Promise<void> {
  needRoot();
  const base = baseOf(release);
  if (existsSync(base)) return;
  const unfinished = `${base}.unfinished`;
  await rm(unfinished, { recursive: true, force: true });
  await mkdir(unfinished, { recursive: true });
  const packages = [...PACKAGES, ...MORE_PACKAGES[release]].join(",");
  const args = ["--variant=minbase", `--include=${packages}`, release.replace(/\+.*/, ""), unfinished];
  await promisify(execFile)(pathOf("debootstrap"), args, { maxBuffer: OUTPUT_BYTES_MAX });
  await rename(unfinished, base);
}
