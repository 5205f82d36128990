import type { FleetBroker } from "../fleet/fleet-broker.ts";
import { ServedSite } from "./served-site.ts";
import type { SiteShare } from "./site-share.ts";
import type { Warnings } from "./warnings.ts";

export interface ServedSitesOptions {
  readonly broker: FleetBroker;
  /** The sites that this collector serves. */
  readonly sites: readonly string[];
  /** Returns the share of the site that has this public key. It outlasts the connection. */
  readonly shareOf: (site: string, key: string) => SiteShare;
}

/** The sites of one collector. It notes each change that a site's row must show, and `ReportWriter` writes those rows. */
export class ServedSites {
  readonly byName: ReadonlyMap<string, ServedSite>;
  /** The sites whose rows are out of date. */
  readonly changed = new Set<ServedSite>();
  readonly #warnings: Warnings;

  constructor({ broker, sites, shareOf }: ServedSitesOptions, warnings: Warnings) {
    this.#warnings = warnings;
    this.byName = new Map(
      sites.map((name) => {
        const share = shareOf(name, broker.fleet.sites[name]?.key ?? "");
        return [name, new ServedSite(name, share, broker)];
      }),
    );
  }

  markAllChanged(): void {
    for (const site of this.byName.values()) this.changed.add(site);
  }

  charge(site: ServedSite, ms: number, bytes = 0): void {
    site.share.charge(ms, bytes);
    const { exceeded } = site.share;
    if (exceeded === null || exceeded === site.exceeded) return;
    site.exceeded = exceeded;
    this.changed.add(site);
    const message = `A site has used more than its share of ${exceeded}, and is set aside for a while.`;
    this.#warnings.warn(`share ${site.name}`, message, { site: site.name });
  }

  /** Call this when a batch is stored. If the site is within its share again, its row stops saying otherwise. */
  clearExceeded(site: ServedSite): void {
    if (site.exceeded === null || site.share.exceeded !== null) return;
    site.exceeded = null;
    this.changed.add(site);
  }

  setRefusal(site: ServedSite, refusal: string | null): void {
    if (site.refusal !== refusal) this.changed.add(site);
    site.refusal = refusal;
  }
}
