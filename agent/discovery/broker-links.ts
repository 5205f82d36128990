import { BlockList, isIPv6 } from "node:net";
import type { networkInterfaces } from "node:os";

/** A network on which others can reach this node's broker. */
export interface BrokerLink {
  /** Of the interface, such as `eth0`: stays when its addresses change. */
  readonly name: string;
  /** IPv4 address of the interface, which multicasts go through. */
  readonly via: string;
  /** The broker's address there. */
  readonly broker: string;
  /** True for the IP addresses that are on it. */
  readonly has: (address: string) => boolean;
}

/** A box with more interfaces has them for containers and the like. */
const LINKS_MAX = 16;
/** The interface of Kubernetes' pods. No other box is behind it. */
export const POD_BRIDGE = "trivet0";
const WILDCARDS = ["0.0.0.0", "::"];

/**
 * The networks that a broker which listens on the IP address `host` serves: one on loopback is announced on this machine
 * only. Interfaces without an IPv4 address are left out, which is what the multicasts are sent with.
 */
export function brokerLinks(
  host: string,
  interfaces: ReturnType<typeof networkInterfaces>,
): readonly BrokerLink[] {
  const links: BrokerLink[] = [];
  for (const [name, addresses] of Object.entries(interfaces)) {
    const all = addresses?.filter(({ family }) => family === "IPv4");
    // The site address is a /32, and moves from box to box.
    const own = all?.find(({ cidr }) => !cidr?.endsWith("/32")) ?? all?.[0];
    if (addresses === undefined || own === undefined || name === POD_BRIDGE) continue;
    const has = rangeOf(addresses.map(({ cidr }) => cidr));
    // All of 127.0.0.0/8 is this machine, whatever of it the interface is given.
    const isServed = addresses.some(({ address }) => address === host) || (own.internal && has(host));
    if (WILDCARDS.includes(host)) links.push({ name, via: own.address, broker: own.address, has });
    else if (isServed) links.push({ name, via: own.address, broker: host, has });
  }
  return links.slice(0, LINKS_MAX);
}

/** True for the addresses in any of these subnets, such as `10.0.0.7/24`. */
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
