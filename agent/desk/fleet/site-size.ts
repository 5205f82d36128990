import { UsageError } from "../../cli/command.ts";
import { SETTINGS } from "../../core/config/settings.ts";
import { HA_VOTERS } from "../../core/placement/plan/choose-members.ts";
import type { FleetReport } from "../../protocol/reports/report-format.ts";
import { FLEET_FILE, type Fleet } from "../../server/fleet/fleet-file.ts";

/**
 * A blank box cannot tell a new site from one that it cannot reach yet, and its card cannot tell it, because spare cards are written in
 * advance. So every card sets `bootstrap-expect` to the site's size. A box joins a cluster that it finds, but creates one only together with
 * a whole site's worth of blank boxes. A majority would not do, since two spares may boot together.
 */

export const DEFAULT_BOXES = HA_VOTERS;

/** Returns the size with which the site was enrolled, or a larger one if `report` shows that it has grown. Throws a `UsageError`. */
export function sizeOfSite(
  { sites }: Pick<Fleet, "sites">,
  site: string,
  report: FleetReport | null,
): number {
  const enrolled = parseBoxes(
    sites[site]?.boxes ?? DEFAULT_BOXES,
    `"boxes" of site ${site} in ${FLEET_FILE}`,
  );
  // The limit keeps dead boxes that nobody has removed from counting as growth at a site of the usual size.
  return Math.max(enrolled, Math.min(report?.boxes.length ?? 0, DEFAULT_BOXES));
}

export function parseBoxes(found: unknown, source: string): number {
  const { kind } = SETTINGS.bootstrapExpect;
  const boxes = kind.parse(found);
  if (boxes === undefined)
    throw new UsageError(`${source}: found ${JSON.stringify(found)}, but ${kind.allowed}`);
  return boxes;
}
