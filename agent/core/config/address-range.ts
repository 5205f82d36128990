import { isIPv4 } from "node:net";
import ipaddr from "ipaddr.js";

/** Checks the IPv4 ranges of Kubernetes' pods and Services. A range is written as in `10.42.0.0/16`. */

/** The same as in k3s. */
export const DEFAULT_RANGES = { pods: "10.42.0.0/16", services: "10.43.0.0/16" } as const;

/** The ranges that hide no host on the Internet: those of RFC 1918, and the shared range of RFC 6598. */
export const PRIVATE_RANGES = ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10"] as const;

/** True for a private /16. The third byte of a pod's address then names its box. */
export function isPodRange(text: string): boolean {
  return text.endsWith("/16") && isPrivateRange(text);
}

/** True for a private range from /12, as in kubeadm, to /24. */
export function isServiceRange(text: string): boolean {
  return /\/(?:1[2-9]|2[0-4])$/.test(text) && isPrivateRange(text);
}

/** True if two valid ranges have an address in common. A single address may stand for a range. */
export function isOverlapping(one: string, other: string): boolean {
  const asRange = (text: string): string => (isIPv4(text) ? `${text}/32` : text);
  const a = asRange(one);
  const b = asRange(other);
  return isWithin(a, b) || isWithin(b, a);
}

/** True for an address with a prefix length, unless it is its network's first or last, such as `192.168.1.0/24` or `192.168.1.255/24`. */
export function isHostAddress(cidr: string): boolean {
  if (!isCidr(cidr)) return false;
  return (
    !isAt(cidr, ipaddr.IPv4.networkAddressFromCIDR(cidr)) &&
    !isAt(cidr, ipaddr.IPv4.broadcastAddressFromCIDR(cidr))
  );
}

/** False also for a range that does not begin at its first address, such as `10.42.0.1/16`. */
function isPrivateRange(text: string): boolean {
  if (!isCidr(text)) return false;
  return (
    isAt(text, ipaddr.IPv4.networkAddressFromCIDR(text)) &&
    PRIVATE_RANGES.some((range) => isWithin(text, range))
  );
}

/** Accepts only plain decimal notation. `ipaddr.js` also parses `012.0.0.1`, `0xa.0.0.1` and `10.1`, which other programs read differently. */
function isCidr(text: string): boolean {
  return isIPv4(/^(.*)\/(?:[12]?\d|3[0-2])$/.exec(text)?.[1] ?? "");
}

function isAt(cidr: string, address: ipaddr.IPv4): boolean {
  return cidr.startsWith(`${address}/`);
}

function isWithin(inner: string, outer: string): boolean {
  if (!isCidr(inner) || !isCidr(outer)) return false;
  const [address, prefix] = ipaddr.IPv4.parseCIDR(inner);
  const [network, networkPrefix] = ipaddr.IPv4.parseCIDR(outer);
  return prefix >= networkPrefix && address.match(network, networkPrefix);
}
