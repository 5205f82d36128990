import { isIPv4 } from "node:net";
import { networkInterfaces } from "node:os";
import { isAddress } from "../../../core/config/setting-kind.ts";
import { type ServedNetwork, servedNetworks } from "../../../core/discovery/served-networks.ts";
import type { Problem } from "../../../core/status/problems.ts";
import { addressInProc, systemFilesAt } from "../../../platform/files/system-files.ts";
import { listArchives } from "../archives.ts";
import { podNetworkOf, type Ranges } from "../box-layout.ts";
import type { BoxPlace } from "../box-spec.ts";
import { unhealthy } from "../report.ts";

/** glibc uses only the first three DNS servers. */
const NAMESERVERS_MAX = 3;
const ANYWHERE = "00000000";
const FILES = systemFilesAt("");

/** Polls the box's networks and image archives, because no event tells the agent that a network has changed or that a file is complete. */
export class HostNetwork {
  /** The box's networks, except loopback and the pod bridge. The one with the default route comes first. Null until the first read. */
  links: readonly ServedNetwork[] | null = null;
  /** The last known DNS servers. They are kept when the cable is unplugged, since a change would restart the pods' DNS. */
  nameservers: readonly string[] = [];
  /** The `Archive.stamp` of each image archive. Null if the stamps differed between the last two reads, as when a file is being written. */
  archives: readonly string[] | null = null;
  #destinations: readonly string[] = [];
  #lastArchives: readonly string[] | null = null;

  async readNetwork(): Promise<void> {
    const [resolver, routes] = await Promise.all([readRows("etc/resolv.conf"), readRows("proc/net/route")]);
    const [outward] = routes.find(([, destination]) => destination === ANYWHERE) ?? [];
    this.links = servedNetworks("0.0.0.0", networkInterfaces())
      .filter(({ via }) => !via.startsWith("127."))
      .sort((a, b) => Number(b.name === outward) - Number(a.name === outward));
    const nameservers = resolver.flatMap(([word, address = ""]) =>
      word === "nameserver" && isAddress(address) ? [address] : [],
    );
    if (nameservers.length > 0) this.nameservers = nameservers.slice(0, NAMESERVERS_MAX);
    this.#destinations = routes.map(([, destination = ""]) => addressInProc(destination));
  }

  async readArchives(): Promise<void> {
    const stamps = (await listArchives()).map(({ stamp }) => stamp);
    this.archives = stamps.join() === (this.#lastArchives ?? stamps).join() ? stamps : null;
    this.#lastArchives = stamps;
  }

  /** True if there is a route to the given box's pods. The kernel drops our routes when an interface goes down, however briefly. */
  hasRouteTo(ranges: Ranges, { subnet }: BoxPlace): boolean {
    return this.#destinations.includes(podNetworkOf(ranges, subnet).replace("/24", ""));
  }

  isOnLink(address: string): boolean {
    return this.links?.some((link) => link.has(address)) === true;
  }

  /** Returns one problem for each of `others` whose pods this box's pods cannot reach. */
  problems(others: readonly BoxPlace[]): readonly Problem[] {
    return others
      .filter(({ address }) => !this.isOnLink(address))
      .map(({ name, address }) =>
        unhealthy(
          `Pods on this box cannot reach pods on ${name} (${address}). Put both boxes on the same subnet.`,
        ),
      );
  }
}

interface AddressFacts {
  readonly links: readonly ServedNetwork[];
  /** The box's current address in the roster. */
  readonly present: string | undefined;
  /** The addresses at which this box reaches other members of its cluster. */
  readonly hosts: readonly string[];
  /** `alone` if no other box runs Kubernetes. Otherwise `led` or `cut off`, depending on whether this box has a leader. */
  readonly situation: "alone" | "led" | "cut off";
  readonly nowMs: number;
}

/** How long a box with a leader waits before it switches networks. An unplugged box must notice within this time that it has no leader. */
const STRAY_MS = 15_000;

/**
 * Chooses the box's address for Kubernetes, preferring the other boxes' network even if the default route goes through a modem. A new
 * address restarts Kubernetes' programs, so a box keeps its address while its cable is unplugged, unless it is the only box.
 */
export class AddressChoice {
  /** The time since which the box has had a leader but no address on the other boxes' network. Null while that is not the case. */
  #strayedMs: number | null = null;

  /** Returns null if the box has no network and no earlier address to keep. */
  choose({ links, present, hosts, situation, nowMs }: AddressFacts): string | null {
    const shared = links.filter((link) => hosts.some((host) => isIPv4(host) && link.has(host)));
    const candidates = (shared.length > 0 ? shared : links).map(({ via }) => via);
    const best = candidates.find((address) => address === present) ?? candidates[0] ?? null;
    const isClear = shared.length > 0 || situation === "alone" || present === undefined || best === present;
    this.#strayedMs = isClear || best === null || situation === "cut off" ? null : (this.#strayedMs ?? nowMs);
    const hasStrayed = this.#strayedMs !== null && nowMs >= this.#strayedMs + STRAY_MS;
    return isClear || hasStrayed ? best : present;
  }
}

async function readRows(path: string): Promise<readonly (readonly string[])[]> {
  return ((await FILES.read(path)) ?? "").split("\n").map((line) => line.trim().split(/\s+/));
}
