import { quoteText } from "../../../core/store/sql/sql-tokens.ts";
import type { FleetReport } from "../../../protocol/reports/report-format.ts";
import type { Transaction } from "../database.ts";
import { readValueAt } from "../history.ts";

/** Who has access to a site, according to one of its reports. After a theft, the site returns to the roster from before it. */
export interface Roster extends Pick<FleetReport, "tokenRevision"> {
  readonly boxes: readonly {
    readonly id: string;
    readonly name: string;
    /** When head office first saw this box, or null if the site's first report had it. */
    readonly joinedAt: string | null;
  }[];
}

export function nextRoster(
  before: Roster | null,
  { boxes, tokenRevision }: FleetReport,
  now: string,
): Roster {
  return {
    tokenRevision,
    boxes: boxes.map(({ id, name }) => {
      const known = before?.boxes.find((box) => box.id === id);
      return { id, name, joinedAt: known ? known.joinedAt : before && now };
    }),
  };
}

/** Resolves with the roster of the last report that had arrived at `time`, or with null if none had. */
export async function readRosterAt(
  transaction: Transaction,
  site: string,
  time: string,
): Promise<Roster | null> {
  // Read the present roster first, because it may move to the history at any moment.
  const [[present = null] = []] = await transaction.query(
    `SELECT roster FROM trivet_site WHERE site = ${quoteText(site)}`,
  );
  return JSON.parse(`${(await readValueAt(transaction, site, "trivet_site.roster", time)) ?? present}`);
}
