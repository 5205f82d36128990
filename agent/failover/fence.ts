import { existsSync, readFileSync } from "node:fs";
import { readFile } from "node:fs/promises";
import { BlockList } from "node:net";
import { networkInterfaces } from "node:os";
import type { NetworkAddress } from "../config/setting-kind.ts";
import { replaceFileAt } from "../platform/files/atomic-file.ts";
import { unlessMissing } from "../platform/files/directory.ts";
import { addressInProc } from "../platform/files/system-files.ts";
import { messageOf, TrivetError } from "../platform/trivet-error.ts";

/** The agent's side of `fence.sh`, which runs as root. All times are those of `uptimeMs`. What allows something rejects with `no-fence`. */
export interface Fence {
  /** The box's clock. It never goes back, outlasts the agent, and goes on while the box sleeps. */
  uptimeMs(): number;
  /** The lease that the fence holds the pods to. It has ended at 0 if there was none since the box booted. */
  podsLease(): Promise<PodsLease>;
  allowPods(lease: PodsLease): Promise<void>;
  /** The box has the site address until `endMs`. 0 gives it up, and so does an obstacle. */
  allowAddress(endMs: number): Promise<void>;
  /** Why this box cannot hold the site address, and what to do; null if it can. */
  addressObstacle(): string | null;
}

export interface PodsLease {
  readonly endMs: number;
  /** The UIDs of the pods that run on after that. The fence kills all others, also those that the agent has not heard of. */
  readonly spared: readonly string[];
}

const AGENT_DIRECTORY = "/run/trivet";
const FENCE_DIRECTORY = "/run/trivet-fence";
/** The unit of `/proc/uptime`, and of the files. */
export const TICK_MS = 10;

/** The fence of this machine. `site` null: there is no site address. `others`: the addresses of the other boxes. */
export function systemFence(site: NetworkAddress | null, others: () => readonly string[]): Fence {
  const write = (name: string, endMs: number, words: readonly string[]): Promise<void> =>
    replaceFileAt(
      `${AGENT_DIRECTORY}/${name}`,
      `${[Math.floor(endMs / TICK_MS), ...words].join(" ")}\n`,
    ).catch((cause: unknown) => {
      const message = `Cannot reach the fence service (${messageOf(cause)}). Run the agent as trivet.service.`;
      throw new TrivetError("no-fence", message, { cause });
    });
  return {
    uptimeMs: () => 1_000 * Number.parseFloat(readFileSync("/proc/uptime", "latin1")),
    async podsLease() {
      const text = await unlessMissing(readFile(`${FENCE_DIRECTORY}/pods.lease`, "latin1"));
      const [end, ...spared] = text?.split("\n")[0]?.split(" ") ?? [];
      return { endMs: TICK_MS * (Number(end) || 0), spared };
    },
    allowPods: ({ endMs, spared }) => write("pods.lease", endMs, spared),
    allowAddress(endMs) {
      const place = site && endMs > 0 ? placeOf(site, others()) : null;
      return site && place?.obstacle === null
        ? write("address.lease", endMs, [site.address, place.device])
        : write("address.lease", 0, []);
    },
    addressObstacle: () =>
      site === null ? "No site address is configured." : placeOf(site, others()).obstacle,
  };
}

/** The device that would get the site address, or else why there is none. */
function placeOf(
  site: NetworkAddress,
  others: readonly string[],
): { readonly device: string; readonly obstacle: null } | { readonly obstacle: string } {
  const network = new BlockList();
  network.addSubnet(site.address, site.prefix);
  // The fence adds the site address as a /32.
  const own = Object.entries(networkInterfaces())
    .flatMap(([name, addresses = []]) => addresses.map((each) => ({ name, ...each })))
    .filter(
      ({ family, address, cidr }) => family === "IPv4" && network.check(address) && !cidr?.endsWith("/32"),
    );
  // Node lists an address under its label, such as eth0:1.
  const device = own[0]?.name.replace(/:.*/, "");
  if (device === undefined)
    return { obstacle: "This box has no IP address on that network, or its cable is unplugged." };
  if ([...own.map(({ address }) => address), ...others, ...readGateways()].includes(site.address))
    return { obstacle: "The address is in use by a box or a router. Choose an unused one." };
  if (!["/usr/bin/arping", "/usr/sbin/arping"].some((path) => existsSync(path)))
    return { obstacle: "arping is missing. Run: apt install iproute2 iputils-arping" };
  if (!existsSync(FENCE_DIRECTORY))
    return { obstacle: "The fence service is not running. See: systemctl status trivet-fence" };
  return { device, obstacle: null };
}

/** True if a device of this box has the site address now, and has a link. */
export function hasAddress(site: string): boolean {
  return Object.values(networkInterfaces()).some((all) => all?.some(({ cidr }) => cidr === `${site}/32`));
}

function readGateways(): readonly string[] {
  const [, ...routes] = readFileSync("/proc/net/route", "latin1").split("\n");
  return routes.map((route) => addressInProc(route.split("\t")[2] ?? ""));
}
