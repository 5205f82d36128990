import { execFile } from "node:child_process";
import { copyFile } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";
import type { Test } from "tap";
import { newDirectory } from "../../harness/bundle.ts";
import { pathOf } from "../../harness/programs.ts";
import { type DebianHost, type DebianHosts, type HostSystem, mountNewDisk } from "../hosts/debian-hosts.ts";
import type { Card } from "./card.ts";

const run = promisify(execFile);

/** Mounts the image's root partition until the test ends. As at a real box's first boot, each host gets a data partition of its own. */
export async function mountImage(t: Test, card: Card): Promise<HostSystem> {
  const base = newDirectory("root");
  const { offset, bytes } = await card.partition("trivet_");
  await run("mount", ["-o", `ro,loop,offset=${offset},sizelimit=${bytes}`, card.path, base]);
  t.teardown(() => run("umount", [base]));
  const prepare: HostSystem["prepare"] = async (root, directory) => {
    // These boxes share this machine's kernel, which may have no WireGuard.
    await copyFile(pathOf("wireguard-go"), join(root, "usr/bin/wireguard-go"));
    return mountNewDisk(join(directory, "data"), "8G", join(root, "data"));
  };
  return { base, runsContainers: true, prepare };
}

/** Plugs in a box's cable and power. Resolves once systemd is up. */
export async function plugIn(machines: DebianHosts, box: DebianHost): Promise<void> {
  // Unlike a real box's, this network stack outlives the power.
  const reset = "ip address flush dev eth0; ip link delete trivet0; nft flush ruleset";
  await run("nsenter", [`--net=${box.place.namespace}`, "sh", "-c", reset]);
  machines.network.setCable(machines.hosts.indexOf(box), "up");
  await box.boot();
}

export async function cutPower(machines: DebianHosts, box: DebianHost): Promise<void> {
  machines.network.setCable(machines.hosts.indexOf(box), "down");
  await box.kill();
}
