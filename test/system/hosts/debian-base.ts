import { execFile } from "node:child_process";
import { existsSync } from "node:fs";
import { mkdir, rename, rm } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";
import { needRoot, pathOf } from "../../harness/programs.ts";

/** Keeps the systems that take minutes to install. */
export const CACHE = "/var/cache/trivet-test";
const PACKAGES = ["systemd", "systemd-sysv", "dbus", "iproute2"];
const AGENT_NEEDS = ["ca-certificates", "openssl", "restic", "dpkg-repack", "iputils-arping"];
/** The packages that trivet and trivet-node need, and those that trivet-kubernetes needs. */
export const TRIVET_NEEDS = [...AGENT_NEEDS, "libatomic1", "wireguard-tools"];
export const KUBERNETES_NEEDS = ["containernetworking-plugins", "catatonit", "iptables", "kmod", "nftables"];
/** These hosts share this machine's kernel, which may have no WireGuard. */
const WIREGUARD_GO = "wireguard-go";
const MORE_PACKAGES = {
  // These three have the dependencies preinstalled, because the hosts cannot reach a mirror.
  trixie: TRIVET_NEEDS,
  "trixie+kubernetes": [...TRIVET_NEEDS, ...KUBERNETES_NEEDS, WIREGUARD_GO, "procps"],
  // What a box with Trivet 0.1.0 has.
  "trixie+nodejs": ["nodejs", ...AGENT_NEEDS],
  "trixie+cloud-init": ["cloud-init", "netplan.io"],
  // Trivet must leave its Node alone. install.sh needs openssl, which a stock system has but this minimal one lacks.
  bookworm: ["nodejs", "openssl"],
} as const;
const OUTPUT_BYTES_MAX = 16 * 1024 * 1024;

export type DebianRelease = keyof typeof MORE_PACKAGES;

/** The directory of the base system that all hosts with this release share. */
export function baseOf(release: DebianRelease): string {
  return join(CACHE, [release, ...MORE_PACKAGES[release]].join("-"));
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
