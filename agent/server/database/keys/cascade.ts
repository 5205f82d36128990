import { PAGE_ROWS } from "../history.ts";
import { markedAt, unmarkDouble } from "../rows/doubles.ts";
import type { Source } from "../rows/source.ts";
import { isCurrent, type StoredRow } from "../rows/stored-row.ts";
import type { SiteStream, TableState } from "../site-stream.ts";
import type { FleetTable } from "../tables/fleet-table.ts";
import type { OpenTables } from "../tables/open-tables.ts";
import { takeReferrers } from "./reference-index.ts";
import { type Move, targetOf } from "./relations.ts";
import { moveChildren, showing, shownIn } from "./surrogate-keys.ts";

/** See `SiteWork`. */
export interface Work {
  readonly stream: SiteStream;
  readonly tables: OpenTables;
  withTable(state: TableState, act: (table: FleetTable, source: Source) => Promise<void>): Promise<void>;
}

/**
 * Carries out the site's pending moves. Resolves with false if the slice is over first. The moves of children go first, so that those which
 * a page of rows causes in turn are done before the next page adds more.
 */
export async function cascade(work: Work): Promise<boolean> {
  const { stream, tables } = work;
  for (let isFirst = true; ; isFirst = false) {
    const parent = stream.relations.tables.findLast(({ moves }) => moves.length > 0);
    if (parent === undefined) return true;
    if (!isFirst && tables.isOverdue()) return false;
    // A queued message may purge one of the children.
    await tables.flush();
    const moves = takeIndependent(parent.table, parent.moves);
    const found = await takeReferrers(tables.transaction, stream.site, [...moves.values()]);
    if (found.length < PAGE_ROWS) parent.moves.splice(0, moves.size);
    parent.isAmbiguous ||= found.some(({ target }) => moves.get(target)?.to === null);
    for (const [depth, child] of stream.relations.tables.entries()) {
      const places = found.flatMap((each) => (each.child === child.table ? [each.place] : []));
      if (places.length === 0) continue;
      parent.isAmbiguous ||= tables.isRefused(child);
      // Primary keys that refer to each other in a circle could pass a move around for ever.
      const isBelow = depth > stream.relations.tables.indexOf(parent);
      await work.withTable(child, async (table, source) => {
        const rows = await table.readAt(stream.site, places);
        await table.write(rows.flatMap((row) => follow(source, row, moves, isBelow) ?? []));
      });
    }
  }
}

/** Returns the first moves, by target, as far as no two have a key in common. Their order then does not matter. */
function takeIndependent(parent: string, moves: readonly Move[]): ReadonlyMap<string, Move> {
  const taken = new Map<string, Move>();
  const keys = new Set<string>();
  for (const move of moves.slice(0, PAGE_ROWS)) {
    const own = [move.target, ...(move.to ? [targetOf({ parent, unique: null }, move.to)] : [])];
    if (own.some((key) => keys.has(key))) break;
    for (const key of own) keys.add(key);
    taken.set(move.target, move);
  }
  return taken;
}

/** Returns the row as the moves leave it, or null if none concerns it. */
function follow(
  source: Source,
  row: StoredRow,
  moves: ReadonlyMap<string, Move>,
  mayPassOn: boolean,
): StoredRow | null {
  if (isCurrent(row)) return null;
  let moved = row;
  let before = 0;
  for (const link of source.relations.from(source.table)) {
    const move = moves.get(targetOf(link, shownIn(row, link.columns)));
    if (!move?.to || row.changed >= move.before) continue;
    moved = { ...moved, shown: showing(moved, link.columns, move.to) };
    // Its parent is not the one that has its key now, so the row that resembles it is another one too.
    // That says nothing about a mark from the transaction that has purged it.
    const isMarkedLater = (markedAt(row) ?? 0) > row.changed;
    if (isMarkedLater && source.isSure(link.parent)) moved = unmarkDouble(moved);
    before = Math.max(before, move.before);
  }
  if (moved === row) return null;
  // A foreign key may be part of the row's own key.
  const { key } = source.layout;
  if (mayPassOn) moveChildren(source, shownIn(row, key), shownIn(moved, key), before);
  return moved;
}
