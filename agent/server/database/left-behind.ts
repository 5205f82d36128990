import { count } from "../../platform/text/count.ts";
import { tableNameOf } from "./columns/columns.ts";
import type { Transaction } from "./database.ts";
import type { OfficeStore } from "./office-store.ts";
import { IS_TOMBSTONE } from "./rows/stored-row.ts";
import { SiteStream } from "./site-stream.ts";
import { FleetTable } from "./tables/fleet-table.ts";

/**
 * A PostgreSQL database that is in use cannot take the SQLite file's rows. It has numbered the sites' timelines on its own, and may have given
 * the same keys to other rows. So each table that lacks some of the file's tombstones is a problem of its site.
 */

/** Resolves with the number of such rows. Rejects like `OfficeStore.transaction`. */
export function reportLeftBehind(sqlite: OfficeStore, postgres: OfficeStore): Promise<number> {
  return sqlite.transaction(async (from) => {
    let total = 0;
    // One site at a time, so that other collectors wait for no more than that.
    for (const [site] of await from.query("SELECT site FROM trivet_stream"))
      total += await postgres.transaction((to, now) => reportSite(from, to, `${site}`, now));
    return total;
  });
}

async function reportSite(from: Transaction, to: Transaction, site: string, now: string): Promise<number> {
  const open = (transaction: Transaction, name: string) =>
    FleetTable.open({ transaction, now, onWritten: () => undefined }, name);
  const losses = new Map<string, number>();
  for (const { table } of (await SiteStream.read(from, [site])).get(site)?.tables ?? []) {
    const source = await open(from, tableNameOf(table));
    const target = await open(to, tableNameOf(table));
    if (!(source instanceof FleetTable)) continue;
    let missing = 0;
    for await (const rows of source.pages(site, IS_TOMBSTONE)) {
      const places = rows.map(({ key, born }) => [key, born] as const);
      missing +=
        rows.length - (target instanceof FleetTable ? (await target.readAt(site, places)).length : 0);
    }
    if (missing > 0) losses.set(table, missing);
  }
  if (losses.size === 0) return 0;
  const streams = [...(await SiteStream.lock(to, [site])).values()];
  for (const stream of streams)
    for (const [table, missing] of losses)
      stream.stateOf(table).loss =
        `head office lacks ${count(missing, "purged or gone row")} of ${tableNameOf(table)} that its SQLite file has: see "PostgreSQL" in docs/head-office.md`;
  await SiteStream.save(to, streams, now);
  return losses.values().reduce((sum, missing) => sum + missing);
}
