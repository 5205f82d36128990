import { isIPv4 } from "node:net";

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

/** True if two ranges have an address in common. A single address may stand for a range. */
export function isOverlapping(one: string, other: string): boolean {
  return isWithin(one, other) || isWithin(other, one);
}

/** False for the first and the last address of a network, such as `192.168.1.0/24` and `192.168.1.255/24`. */
export function isHostAddress(cidr: string): boolean {
  const { first, size } = boundsOf(cidr);
  return ![0, size - 1].includes(first % size);
}

/** False also for a range that does not begin at its first address, such as `10.42.0.1/16`. */
function isPrivateRange(text: string): boolean {
  if (!isIPv4(text.replace(/\/\d+$/, ""))) return false;
  const { first, size } = boundsOf(text);
  return first % size === 0 && PRIVATE_RANGES.some((range) => isWithin(text, range));
}

function isWithin(inner: string, outer: string): boolean {
  const [a, b] = [boundsOf(inner), boundsOf(outer)];
  return a.first >= b.first && a.first + a.size <= b.first + b.size;
}

function boundsOf(range: string): { readonly first: number; readonly size: number } {
  const [address = "", prefix = 32] = range.split("/");
  const first = address.split(".").reduce((sum, part) => 256 * sum + Number(part), 0);
  return { first, size: 2 ** (32 - Number(prefix)) };
}
