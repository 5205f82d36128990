import { existsSync, readFileSync } from "node:fs";
import { readFile } from "node:fs/promises";
import { BlockList } from "node:net";
import { networkInterfaces } from "node:os";
import type { NetworkAddress } from "../../core/config/setting-kind.ts";
import { createProblem, type Problem } from "../../core/status/problems.ts";
import { replaceFileAt } from "../../platform/files/atomic-file.ts";
import { unlessMissing } from "../../platform/files/directory.ts";
import { addressInProc } from "../../platform/files/system-files.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";

/** The agent's interface to `fence.sh`, which runs as root. All times use `uptimeMs`. The `allow` methods may reject with `no-fence`. */
export interface Fence {
  /** The box's uptime. It is monotonic, continues across agent restarts, and keeps running while the box is suspended. */
  uptimeMs(): number;
  /** Returns the pod lease that the fence is enforcing. Its `endMs` is 0 if the fence has had no lease since boot. */
  podsLease(): Promise<PodsLease>;
  allowPods(lease: PodsLease): Promise<void>;
  /** Lets the box hold the site address until `endMs`. Releases the address instead if `endMs` is 0 or `addressProblem` reports one. */
  allowAddress(endMs: number): Promise<void>;
  /** Why this box cannot hold the site address, or null if it can. */
  addressProblem(): Problem | null;
}

export interface PodsLease {
  readonly endMs: number;
  /** The UIDs of the pods that may outlive the lease. The fence kills all others, including any that the agent does not know about. */
  readonly spared: readonly string[];
}

const AGENT_DIRECTORY = "/run/trivet";
const FENCE_DIRECTORY = "/run/trivet-fence";
/** The resolution of `/proc/uptime`, and the time unit in the fence's files. */
export const TICK_MS = 10;

/** Returns this machine's fence. `site` is null if there is no site address. `others` returns the addresses of the other boxes. */
export function systemFence(site: NetworkAddress | null, others: () => readonly string[]): Fence {
  const write = (name: string, endMs: number, words: readonly string[]): Promise<void> =>
    replaceFileAt(
      `${AGENT_DIRECTORY}/${name}`,
      `${[Math.floor(endMs / TICK_MS), ...words].join(" ")}\n`,
    ).catch((cause: unknown) => {
      const message = `Cannot reach the fence service (${messageOf(cause)}).`;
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
      const place = site && endMs > 0 ? findInterface(site, others()) : null;
      return site && place?.problem === null
        ? write("address.lease", endMs, [site.address, place.device])
        : write("address.lease", 0, []);
    },
    addressProblem: () =>
      site === null ? failing("No site address is configured.") : findInterface(site, others()).problem,
  };
}

/** Returns a problem of the fence or of the site address. */
export function failing(text: string, remedy?: string): Problem {
  return createProblem("failover-does-not-work", "failover", text, remedy);
}

/** Returns the network interface for the site address, or the reason why none is suitable. */
function findInterface(
  site: NetworkAddress,
  others: readonly string[],
): { readonly device: string; readonly problem: null } | { readonly problem: Problem } {
  const network = new BlockList();
  network.addSubnet(site.address, site.prefix);
  // Find this box's own addresses on that network. Skip /32 addresses, because that is how the fence adds the site address.
  const own = Object.entries(networkInterfaces())
    .flatMap(([name, addresses = []]) => addresses.map((each) => ({ name, ...each })))
    .filter(
      ({ family, address, cidr }) => family === "IPv4" && network.check(address) && !cidr?.endsWith("/32"),
    );
  // Node may report an alias such as eth0:1 as the interface name, so strip the suffix.
  const device = own[0]?.name.replace(/:.*/, "");
  if (device === undefined)
    return {
      problem: failing(
        "This box has no IP address on that network, or its cable is unplugged.",
        "Check the cable and the setting site-address.",
      ),
    };
  if ([...own.map(({ address }) => address), ...others, ...readGateways()].includes(site.address))
    return { problem: failing("The address is in use by a box or a router. Choose an unused one.") };
  if (!["/usr/bin/arping", "/usr/sbin/arping"].some((path) => existsSync(path)))
    return { problem: failing("arping is missing.", "Run: apt install iproute2 iputils-arping") };
  if (!existsSync(FENCE_DIRECTORY))
    return { problem: failing("The fence service is not running.", "See: systemctl status trivet-fence") };
  return { device, problem: null };
}

function readGateways(): readonly string[] {
  const [, ...routes] = readFileSync("/proc/net/route", "latin1").split("\n");
  return routes.map((route) => addressInProc(route.split("\t")[2] ?? ""));
}
