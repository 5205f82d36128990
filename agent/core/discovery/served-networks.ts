import { BlockList, isIPv6 } from "node:net";
import type { networkInterfaces } from "node:os";

/** A network on which others can reach this node's broker. */
export interface ServedNetwork {
  /** The interface name, such as `eth0`. It stays the same when addresses change. */
  readonly name: string;
  /** The IPv4 address of the interface, used for sending multicasts. */
  readonly via: string;
  /** The broker's address on this network. */
  readonly broker: string;
  /** True if the IP address is on this network. */
  readonly has: (address: string) => boolean;
}

/** At most this many interfaces are used. Any beyond that most likely belong to containers. */
const LINKS_MAX = 16;
/** The bridge of the Kubernetes pods. No other box is reachable through it. */
export const POD_BRIDGE = "trivet0";
const WILDCARDS = ["0.0.0.0", "::"];

/**
 * Returns the networks served by a broker that listens on the IP address `host`. A broker on loopback is announced only on this machine.
 * Interfaces without an IPv4 address are skipped, because multicasts use IPv4.
 */
export function servedNetworks(
  host: string,
  interfaces: ReturnType<typeof networkInterfaces>,
): readonly ServedNetwork[] {
  const links: ServedNetwork[] = [];
  for (const [name, addresses] of Object.entries(interfaces)) {
    const all = addresses?.filter(({ family }) => family === "IPv4");
    // Prefer an address that is not a /32, because a /32 may be the site address, which moves from box to box.
    const own = all?.find(({ cidr }) => !cidr?.endsWith("/32")) ?? all?.[0];
    if (addresses === undefined || own === undefined || name === POD_BRIDGE) continue;
    const has = rangeOf(addresses.map(({ cidr }) => cidr));
    // All of 127.0.0.0/8 is local, regardless of which address the interface has.
    const isServed = addresses.some(({ address }) => address === host) || (own.internal && has(host));
    if (WILDCARDS.includes(host)) links.push({ name, via: own.address, broker: own.address, has });
    else if (isServed) links.push({ name, via: own.address, broker: host, has });
  }
  return links.slice(0, LINKS_MAX);
}

/** Returns a test for whether an address is in any of these subnets, such as `10.0.0.7/24`. */
function rangeOf(subnets: readonly (string | null)[]): (address: string) => boolean {
  const range = new BlockList();
  for (const subnet of subnets) {
    const [address = "", prefix] = subnet?.split("/") ?? [];
    if (prefix !== undefined) range.addSubnet(address, Number(prefix), familyOf(address));
  }
  return (address) => range.check(address, familyOf(address));
}

function familyOf(address: string): "ipv4" | "ipv6" {
  return isIPv6(address) ? "ipv6" : "ipv4";
}
