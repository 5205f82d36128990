import type { Scope } from "../../platform/async/scope.ts";
import { fleetTopics } from "../../protocol/link/topics.ts";
import type { FleetBroker } from "../fleet/fleet-broker.ts";
import type { ServedSites } from "./served-sites.ts";

/** The collector asks this many sites for a batch at a time, once every `INTERVAL_MS`. */
const SITES_AT_ONCE = 250;
const INTERVAL_MS = 1_000;

/** Asks sites to send a batch now, even an empty one. The receipt then tells the site what head office needs. */
export class BatchRequests {
  readonly #broker: FleetBroker;
  readonly #sites: ServedSites;
  /** The sites that are still to be asked. */
  readonly #pending = new Set<string>();

  constructor(broker: FleetBroker, sites: ServedSites) {
    this.#broker = broker;
    this.#sites = sites;
  }

  /** Begins by asking all sites. */
  start(scope: Scope): void {
    this.askAll();
    scope.every(INTERVAL_MS, () => this.#askSome(), "now");
  }

  ask(site: string): void {
    const broker = this.#broker;
    broker.post(fleetTopics({ ...broker.fleet, site }).receipt, Buffer.of());
  }

  askAll(): void {
    for (const site of this.#sites.byName.keys()) this.#pending.add(site);
  }

  #askSome(): void {
    for (const site of [...this.#pending].slice(0, SITES_AT_ONCE)) {
      this.#pending.delete(site);
      this.ask(site);
    }
  }
}
