import { lookup } from "node:dns/promises";
import { networkInterfaces } from "node:os";
import type { Scope } from "../platform/async/scope.ts";
import type { Clock } from "../platform/clock.ts";
import type { Directory } from "../platform/files/directory.ts";
import type { Logger } from "../platform/logger.ts";
import type { Random } from "../platform/random.ts";
import { KnownBrokers } from "./known-brokers.ts";
import type { Mdns, MdnsOptions } from "./mdns.ts";

const TICK_MS = 2_000;
/**
 * A node that sees nobody begins to ask anew so often: the others may have come within reach behind a switch, where neither side notices,
 * and the questions of one search become as rare as one an hour.
 */
const SEARCH_MS = 300_000;

/** The agent's MQTT network, as far as finding others concerns it. */
interface Surroundings {
  /** Of this node's own broker; null if it has none. */
  readonly brokerUrl: string | null;
  /** The other nodes of the cluster that were heard of, by node id. */
  peers(): ReadonlyMap<
    string,
    { readonly up: boolean; readonly presence: { readonly broker: string | null } | null }
  >;
  /** Takes brokers that are worth a try, in the place of those told before. */
  setFoundSeeds(urls: readonly string[]): void;
}

interface DiscoveryOptions {
  readonly mode: "mdns" | "off";
  readonly nodeId: string;
  readonly cluster: string;
  readonly bus: Surroundings;
  /** Where `peers.json` is. */
  readonly directory: Directory;
  readonly scope: Scope;
  readonly clock: Clock;
  readonly random: Random;
  readonly logger: Logger;
}

/**
 * How agents meet that were not told of each other, and meet again after an outage of any length: where the others were last, and
 * who answers on the local network. Nodes of this cluster are tried there for ever; whoever else was there, while this node sees nobody.
 */
export class Discovery {
  readonly #bus: Surroundings;
  readonly #clock: Clock;
  readonly #known: KnownBrokers;
  readonly #mdns: Mdns | null;
  /** Nodes that belong to the cluster of this one, by id. */
  #members: ReadonlySet<string> = new Set();
  /** This node sees no other one. */
  #isAlone = true;
  #searchedMs: number;

  static async open(options: DiscoveryOptions): Promise<Discovery> {
    const known = await KnownBrokers.open(options);
    options.scope.defer(() => known.written());
    const listen = await listenAddress(options);
    let createMdns = (_onChange: () => void): Mdns | null => null;
    if (listen !== null) {
      // Who does not look for others keeps no code for it.
      const { Mdns } = await import("./mdns.ts");
      createMdns = (onChange) => new Mdns({ ...options, ...listen, interfaces: networkInterfaces, onChange });
    }
    const discovery = new Discovery(options, known, createMdns);
    await discovery.#mdns?.start();
    options.scope.every(TICK_MS, () => discovery.#tick(), "now");
    return discovery;
  }

  private constructor(
    options: DiscoveryOptions,
    known: KnownBrokers,
    createMdns: (onChange: () => void) => Mdns | null,
  ) {
    this.#bus = options.bus;
    this.#clock = options.clock;
    this.#searchedMs = this.#clock.nowMs();
    this.#known = known;
    this.#mdns = createMdns(() => this.#offer());
  }

  /** True if there is a way to find others, so that it is worth to wait for them. */
  get mayFind(): boolean {
    return this.#mdns !== null || this.#known.all.size > 0;
  }

  /** Takes the ids of the nodes that belong to the cluster. Those that did before, and do not any more, are not looked for. */
  setMembers(nodeIds: ReadonlySet<string>): void {
    this.#known.forget([...this.#members].filter((nodeId) => !nodeIds.has(nodeId)));
    this.#members = nodeIds;
    this.#offer();
  }

  /** See `Mdns.announceName`. Does nothing where discovery is off. */
  announceName(name: string): void {
    this.#mdns?.announceName(name);
  }

  #tick(): void {
    const up = [...this.#bus.peers()].filter(([, peer]) => peer.up);
    const wasAlone = this.#isAlone;
    this.#isAlone = up.length === 0;
    if (this.#isAlone && (!wasAlone || this.#clock.nowMs() - this.#searchedMs >= SEARCH_MS)) this.#search();
    const brokers = up.map(([nodeId, { presence }]) => [nodeId, presence?.broker ?? ""] as const);
    this.#known.note(new Map(brokers.filter(([, url]) => url !== "")));
    this.#offer();
  }

  #search(): void {
    this.#searchedMs = this.#clock.nowMs();
    this.#mdns?.askAnew();
  }

  /** Who answers now comes before who was there once; who is up already needs no looking for. */
  #offer(): void {
    const peers = this.#bus.peers();
    const isMissing = (nodeId: string): boolean => peers.get(nodeId)?.up !== true;
    const finds = (this.#mdns?.finds ?? []).filter(({ nodeId }) => isMissing(nodeId));
    const known = [...this.#known.all].filter(
      ([nodeId]) => isMissing(nodeId) && (this.#isAlone || this.#members.has(nodeId)),
    );
    this.#bus.setFoundSeeds([...finds.map(({ url }) => url), ...known.map(([, url]) => url)]);
  }
}

type ListenAddress = Pick<MdnsOptions, "scheme" | "host" | "port">;

/** Where the broker that is to be announced listens; null if there is nothing to announce. */
async function listenAddress({ mode, bus, logger }: DiscoveryOptions): Promise<ListenAddress | null> {
  if (mode === "off") return null;
  if (bus.brokerUrl === null) {
    logger.log(
      "warn",
      "Discovery is disabled because this node has no embedded broker. Specify a broker with --peer.",
    );
    return null;
  }
  const { protocol, hostname, port } = new URL(bus.brokerUrl);
  // A name was looked up to listen, too: `localhost` is 127.0.0.1 on one machine and ::1 on another.
  const { address } = await lookup(hostname.replace(/^\[(.*)\]$/, "$1"));
  return { scheme: protocol === "mqtts:" ? "mqtts" : "mqtt", host: address, port: Number(port) };
}
