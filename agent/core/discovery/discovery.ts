import { lookup } from "node:dns/promises";
import { networkInterfaces } from "node:os";
import type { Context } from "../../platform/async/context.ts";
import type { Directory } from "../../platform/files/directory.ts";
import { withoutBrackets } from "../../platform/text/text.ts";
import { KnownBrokers } from "./known-brokers.ts";
import type { Mdns, MdnsOptions } from "./mdns.ts";

const TICK_MS = 2_000;
/**
 * A node without peers restarts its mDNS queries at this interval. Otherwise they back off to one per hour, and nodes would be slow to find
 * each other after the network switch between them comes back.
 */
const SEARCH_MS = 300_000;

/** The part of the bus that discovery needs. */
interface DiscoveryBus {
  /** The URL of this node's own broker; null if it has none. */
  readonly brokerUrl: string | null;
  /** Returns the other known nodes by node ID. */
  peers(): ReadonlyMap<
    string,
    { readonly up: boolean; readonly presence: { readonly broker: string | null } | null }
  >;
  /** Replaces the list of discovered broker URLs. */
  setFoundSeeds(urls: readonly string[]): void;
}

interface DiscoveryOptions extends Context {
  readonly mode: "mdns" | "off";
  readonly nodeId: string;
  readonly cluster: string;
  readonly bus: DiscoveryBus;
  /** The directory that contains `peers.json`. */
  readonly directory: Directory;
}

/**
 * Finds other agents without configuration, even after a long outage. It uses mDNS and the agents' last known addresses. The last known
 * address of a cluster member is retried forever. The address of a non-member is tried only while no peer is up.
 */
export class Discovery {
  readonly #options: DiscoveryOptions;
  readonly #known: KnownBrokers;
  #mdns: Mdns | null = null;
  /** The node IDs of the cluster's members. */
  #members: ReadonlySet<string> = new Set();
  /** True if no peer is up. */
  #isAlone = true;
  #searchedMs: number;

  static async open(options: DiscoveryOptions): Promise<Discovery> {
    const known = await KnownBrokers.open(options);
    options.scope.defer(() => known.written());
    const listen = await listenAddress(options);
    const discovery = new Discovery(options, known);
    if (listen !== null) {
      // Load the mDNS code only if discovery is enabled.
      const { Mdns } = await import("./mdns.ts");
      const onChange = () => discovery.#offer();
      discovery.#mdns = new Mdns({ ...options, ...listen, interfaces: networkInterfaces, onChange });
      await discovery.#mdns.start();
    }
    options.scope.every(TICK_MS, () => discovery.#tick(), "now");
    return discovery;
  }

  private constructor(options: DiscoveryOptions, known: KnownBrokers) {
    this.#options = options;
    this.#known = known;
    this.#searchedMs = options.clock.nowMs();
  }

  /** True if discovery could find other nodes, so it is worth waiting for them. */
  get mayFind(): boolean {
    return this.#mdns !== null || this.#known.all.size > 0;
  }

  /** Sets the node IDs of the cluster. The addresses of former members are forgotten. */
  setMembers(nodeIds: ReadonlySet<string>): void {
    const former = [...this.#members.difference(nodeIds)];
    this.#known.forget(former);
    this.#mdns?.forget(former);
    this.#members = nodeIds;
    this.#offer();
  }

  /** See `Mdns.announceName`. Does nothing if discovery is off. */
  announceName(name: string): void {
    this.#mdns?.announceName(name);
  }

  #tick(): void {
    const up = [...this.#options.bus.peers()].filter(([, peer]) => peer.up);
    const wasAlone = this.#isAlone;
    this.#isAlone = up.length === 0;
    const nowMs = this.#options.clock.nowMs();
    if (this.#isAlone && (!wasAlone || nowMs - this.#searchedMs >= SEARCH_MS)) {
      this.#searchedMs = nowMs;
      this.#mdns?.restartQueries();
    }
    const brokers = up.map(([nodeId, { presence }]) => [nodeId, presence?.broker ?? ""] as const);
    this.#known.note(new Map(brokers.filter(([, url]) => url !== "")));
    this.#offer();
  }

  /** Updates the bus's list of brokers to try, for the nodes that are not up. URLs from mDNS come first, then the last known ones. */
  #offer(): void {
    const peers = this.#options.bus.peers();
    const isMissing = (nodeId: string): boolean => peers.get(nodeId)?.up !== true;
    const found = (this.#mdns?.brokers ?? []).filter(({ nodeId }) => isMissing(nodeId));
    const known = [...this.#known.all].filter(
      ([nodeId]) => isMissing(nodeId) && (this.#isAlone || this.#members.has(nodeId)),
    );
    this.#options.bus.setFoundSeeds([...found.map(({ url }) => url), ...known.map(([, url]) => url)]);
  }
}

type ListenAddress = Pick<MdnsOptions, "host" | "port">;

/** Resolves with the listen address of the broker to announce, or null if there is nothing to announce. */
async function listenAddress({ mode, bus, logger }: DiscoveryOptions): Promise<ListenAddress | null> {
  if (mode === "off") return null;
  if (bus.brokerUrl === null) {
    logger.log(
      "warn",
      "Discovery is disabled because this node has no embedded broker. Specify a broker with --peer.",
    );
    return null;
  }
  const { hostname, port } = new URL(bus.brokerUrl);
  // Resolve the name as `listen` did, because `localhost` is 127.0.0.1 on some machines and ::1 on others.
  const { address } = await lookup(withoutBrackets(hostname));
  return { host: address, port: Number(port) };
}
