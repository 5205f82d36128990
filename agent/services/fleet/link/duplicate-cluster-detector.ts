import { createProblem, type Problem } from "../../../core/status/problems.ts";
import type { Clock } from "../../../platform/clock.ts";
import { type BoxReport, type FleetReport, shortId } from "../../../protocol/reports/report-format.ts";
import { CONTESTED_MS } from "./uplink.ts";

/** A duplicate that still runs takes the uplink again within `CONTESTED_MS`, so one that has stayed away for this long is gone. */
const GONE_MS = 1.5 * CONTESTED_MS;
const NAMES_LENGTH_MAX = 200;

/**
 * Notices another cluster that speaks for this site, even if the two cannot see each other. Both use the site's one login, so they displace
 * each other at the broker, and each overwrites the other's retained report. The cluster that a rebuilt site has replaced does not count,
 * because its last report is older than the new cluster's first.
 *
 * The site does this rather than head office, whose commands see one report at a time, and keep no history.
 */
export class DuplicateClusterDetector {
  readonly #clock: Clock;
  #seen: { readonly boxes: readonly BoxReport[]; readonly atMs: number } | null = null;

  constructor(clock: Clock) {
    this.#clock = clock;
  }

  get problems(): readonly Problem[] {
    if (this.#seen === null) return [];
    const names = this.#seen.boxes.map(({ name }) => name).join(", ");
    const text = `Another cluster reports to head office as this site. Its boxes: ${names.slice(0, NAMES_LENGTH_MAX)}.`;
    return [createProblem("there-are-two-clusters", "head office", text)];
  }

  /** Takes the verified report that the broker has in place of one that this box has published. */
  onReport({ cluster, boxes }: Pick<FleetReport, "cluster" | "boxes">, ownClusterId: string): void {
    if (cluster === shortId(ownClusterId)) return;
    this.#seen = { boxes: boxes.filter(({ agent }) => agent !== null), atMs: this.#clock.nowMs() };
  }

  /** Forgets a duplicate that is gone, or all of whose boxes are now among `nodeIds`, the reachable nodes of this cluster. */
  reconcile(nodeIds: Iterable<string>): void {
    if (this.#seen === null) return;
    const own = [...nodeIds];
    const hasMerged = this.#seen.boxes.every(({ id }) => own.includes(id));
    if (hasMerged || this.#clock.nowMs() - this.#seen.atMs >= GONE_MS) this.#seen = null;
  }
}
