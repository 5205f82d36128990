import { createSocket } from "node:dgram";
import { readFile } from "node:fs/promises";
import { networkInterfaces } from "node:os";
import { type Clock, pause } from "../../platform/clock.ts";

/** The port of the discard service (RFC 863). */
const DISCARD_PORT = 9;
/** Linux uses an old entry of its ARP table for 5 s, and then probes for 3 s before it gives up on the entry (arp(7)). */
const PROBE_MS = 10_000;
/** The flag of an entry in `/proc/net/arp` whose host has responded. */
const ATF_COM = 0x2;

/**
 * Resolves with the MAC address of the machine that has this IPv4 address on one of the box's networks, or with null if none responds.
 * The agent may not send ARP requests, so it sends a datagram, which makes the kernel send them.
 */
export async function findAddressOwner(address: string, clock: Clock): Promise<string | null> {
  const socket = createSocket("udp4").on("error", () => undefined);
  socket.send("", DISCARD_PORT, address, () => undefined);
  await pause(clock, PROBE_MS);
  socket.close();
  const entries = (await readFile("/proc/net/arp", "latin1")).split("\n").map((line) => line.split(/\s+/));
  const [, , , owner = null] =
    entries.find(([ip, , flags]) => ip === address && Number(flags) & ATF_COM) ?? [];
  return owner;
}

/** True if one of this box's interfaces has the address and its link is up. */
export function hasAddress(ip: string): boolean {
  return Object.values(networkInterfaces()).some((all) => all?.some(({ address }) => address === ip));
}
