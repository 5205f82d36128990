import { createSocket } from "node:dgram";
import { networkInterfaces } from "node:os";
import { type Clock, pause } from "../../platform/clock.ts";
import { runProgram } from "../../platform/process/run-program.ts";

/** The port of the discard service (RFC 863). */
const DISCARD_PORT = 9;
const POLL_MS = 500;
/** Linux broadcasts three ARP requests for an unknown address, one a second. */
const UNKNOWN_MS = 3_000;
/** Linux trusts an ARP entry for up to 45 s, uses it for 5 s more, and then probes for 3 s before it drops the entry (arp(7)). */
const KNOWN_MS_MAX = 53_000;
const IP_TIMEOUT_MS = 5_000;

/** An entry of the kernel's ARP table, as `ip -json neighbour` prints it. It has no `lladdr` until its host has responded. */
interface Neighbour {
  readonly lladdr?: string;
  readonly state?: readonly string[];
}

/**
 * Resolves with the MAC address of the machine that has this IPv4 address now, with "behind a router", or with null if none responds.
 *
 * The agent may neither send ARP requests nor flush the ARP table, so it sends datagrams to a closed port. Most machines refuse them at
 * once. One with a firewall shows only by ARP, and the kernel asks again only when its entry has aged. So the search takes up to a minute
 * if a silent machine has responded shortly before, and 3 s otherwise.
 */
export async function findAddressOwner(
  address: string,
  clock: Clock,
  signal?: AbortSignal,
): Promise<string | null> {
  let isConnected = false;
  let hasResponded = false;
  await using socket = createSocket("udp4");
  const note = (error: NodeJS.ErrnoException | null): void => {
    hasResponded ||= error?.code === "ECONNREFUSED";
  };
  socket.on("error", note).on("message", () => {
    hasResponded = true;
  });
  // Only a connected socket is told of a refusal.
  socket.once("connect", () => {
    isConnected = true;
  });
  socket.connect(DISCARD_PORT, address);

  const startMs = clock.nowMs();
  let knownMs = startMs;
  let wasInDoubt = false;
  for (;;) {
    const { lladdr = null, state = [] } = await readNeighbour(address);
    const isReachable = state.includes("REACHABLE");
    if (hasResponded || (isReachable && wasInDoubt)) return lladdr ?? "behind a router";
    wasInDoubt ||= !isReachable;
    if (lladdr !== null) knownMs = clock.nowMs();
    // An entry that never ages, such as a static one, counts as a machine. That is the safe error.
    if (knownMs > startMs + KNOWN_MS_MAX + POLL_MS) return lladdr;
    if (clock.nowMs() > knownMs + UNKNOWN_MS + POLL_MS) return null;
    if (isConnected) socket.send("", note);
    await pause(clock, POLL_MS, signal);
  }
}

async function readNeighbour(address: string): Promise<Neighbour> {
  const args = ["-json", "neighbour", "show", "to", address];
  const stdout = await runProgram("ip", args, { timeoutMs: IP_TIMEOUT_MS });
  const entries: readonly Neighbour[] = JSON.parse(stdout);
  return entries.find(({ lladdr }) => lladdr !== undefined) ?? {};
}

/** True if one of this box's interfaces has the address and its link is up. */
export function hasAddress(ip: string): boolean {
  return Object.values(networkInterfaces()).some((all) => all?.some(({ address }) => address === ip));
}
