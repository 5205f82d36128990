import type { Problem } from "../../../core/status/problems.ts";
import type { AppView } from "../../fleet/app-view.ts";
import type { RolloutView } from "../../fleet/rollout-view.ts";

/** The JSON that the collector serves to head office's page. Times are in milliseconds since 1970. */

export type Counts = readonly (readonly [value: string, sites: number])[];

export interface FleetView {
  readonly fleet: string;
  /** The sites by health and by the state of their documents, worst first. */
  readonly health: Counts;
  readonly states: Counts;
  /** The number of sites that are not healthy, or have not applied their documents. */
  readonly troubled: number;
  /** The reason why this collector cannot do its work, or null. */
  readonly fault: string | null;
  /** The worst causes of the sites' problems, and the number of the others. */
  readonly causes: readonly Cause[];
  readonly otherCauses: number;
  readonly apps: readonly AppView[];
  /** The unfinished rollout of the fleet's document, if any. */
  readonly rollout: RolloutView | null;
  /** The most common versions, each list with the most sites first. */
  readonly versions: Readonly<Record<"document" | "agent" | "software", Counts>>;
  /** The worst sites that match the search. */
  readonly sites: readonly SiteLine[];
  readonly hasMore: boolean;
}

/** One problem that any number of sites have. */
export interface Cause extends Pick<Problem, "id" | "severity" | "remedy"> {
  readonly title: string;
  /** The text at the first site, if the sites' texts differ. */
  readonly example: string | null;
  readonly count: number;
  /** The first few sites. The remedy is for the first. */
  readonly sites: readonly string[];
  /** The search that lists all of them. */
  readonly search: string;
}

export interface SiteLine {
  readonly site: string;
  readonly health: string;
  readonly state: string;
  readonly document: string | null;
  readonly agent: string | null;
  /** Worst first, with remedies that work from the desk. */
  readonly problems: readonly Problem[];
}

export interface SiteView extends SiteLine {
  /** Parts of the site's last report. */
  readonly report: {
    readonly at?: number;
    readonly boxes?: readonly {
      readonly id: string;
      readonly name: string;
      readonly isVoter: boolean;
      readonly agent: string | null;
    }[];
    readonly software?: Readonly<Record<string, string>>;
    readonly apps?: Readonly<Record<string, number>>;
    readonly failing?: Readonly<Record<string, number>>;
    readonly patchedAt?: Readonly<Record<string, number>>;
    readonly backupAt?: number;
    readonly unsentSince?: number;
    readonly lost?: number;
  } | null;
  /** When head office first saw each box that has joined after the site's first report, by the box's id. */
  readonly joinedMs: Readonly<Record<string, number>>;
  /** The time of the site's last batch, and the number of messages that were waiting behind it. */
  readonly receivedMs: number | null;
  readonly backlog: number;
  readonly tables: readonly TableView[];
  /** Newest first. */
  readonly events: readonly {
    readonly atMs: number;
    readonly event: string;
    /** Only for a problem: when it ended, or null while it lasts. */
    readonly endedMs?: number | null;
  }[];
}

export interface TableView {
  readonly table: string;
  readonly state:
    | "up to date"
    | "waiting for a snapshot"
    | "receiving a snapshot"
    | "receiving large values"
    | "verifying";
  readonly problem: string | null;
  readonly verified: Verified | null;
}

/** The result of `trivet fleet verify`. */
export interface Verified {
  readonly siteRows: number;
  readonly officeRows: number;
  /** The rows that were missing or wrong at head office, and have been corrected. */
  readonly repaired: number;
  /** The rows that head office has as current, but the site does not have. They are left alone. */
  readonly extra: number;
}
