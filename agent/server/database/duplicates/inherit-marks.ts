import { Parents } from "../keys/parents.ts";
import { IS_DOUBLE, isDouble, markDouble, markedAt, unmarkDouble } from "../rows/doubles.ts";
import type { SiteWork } from "../rows/site-work.ts";
import type { Source } from "../rows/source.ts";
import { isTombstone, type StoredRow } from "../rows/stored-row.ts";
import { awaitsMarks, type SiteStream, type TableState } from "../site-stream.ts";
import type { FleetTable } from "../tables/fleet-table.ts";

/**
 * A child's own values cannot show that it was copied with its parent: its foreign key has changed, and the lines of two invoices are often
 * alike. So in a transaction that has marked parents as doubles, a child that is purged with its parent is marked exactly if that parent is.
 * Likewise, a gone child is marked exactly if its gone parent is. That also corrects the guesses of `arrivals.ts`.
 *
 * Parents and children arrive in any order, so this waits until the transaction is whole. It then takes one *round* over each child table.
 * The marks of a round cause the next one, for the grandchildren.
 */

type FindParents = (child: StoredRow) => readonly StoredRow[];

/** Call this once no transaction is partly applied, and no move is pending. Resolves with false if the slice is over first. */
export async function inheritMarks(work: SiteWork): Promise<boolean> {
  for (const state of work.stream.tables) queueGuesses(work.stream, state);
  for (let isFirst = true; ; isFirst = false) {
    const state = work.stream.relations.tables.find(awaitsMarks);
    if (state === undefined) return true;
    if (!isFirst && work.tables.isOverdue()) return false;
    if (state.inheriting === undefined) {
      state.inheriting = state.toInherit;
      state.toInherit = undefined;
    }
    const transactions = state.inheriting ?? [];
    const first = transactions.reduce((one, other) => Math.min(one, other));
    const mayInherit = `gone_at IS NOT NULL OR ${IS_DOUBLE} OR (purged_at IS NOT NULL AND _changed >= ${first})`;
    const isDone = await work.run(state, "inherit", (table, source, job) =>
      table.visit(job, "inherit", source, mayInherit, (rows) =>
        followParents(work, table, source, rows, transactions),
      ),
    );
    if (!isDone) return false;
    state.inheriting = undefined;
  }
}

function queueGuesses(stream: SiteStream, state: TableState): void {
  if (state.guesses === undefined) return;
  const parents = stream.relations.from(state.table).map(({ parent }) => stream.stateOf(parent));
  // The end of a parent's snapshot may still mark it.
  if (parents.some(({ isStale, snapshot }) => isStale || snapshot !== null)) return;
  if (parents.length > 0) state.toInherit = [...(state.toInherit ?? []), ...state.guesses];
  state.guesses = undefined;
}

async function followParents(
  work: SiteWork,
  table: FleetTable,
  source: Source,
  children: readonly StoredRow[],
  transactions: readonly number[],
): Promise<void> {
  const { relations } = source;
  // A copy keeps its other unique columns, so a child that refers to those is found by its own values.
  const links = relations.from(source.table).filter(({ unique }) => !unique);
  const finders: FindParents[] = [];
  for (const link of links)
    await work.withTable(work.stream.stateOf(link.parent), async (parentTable, parentSource) => {
      finders.push(await new Parents(parentTable, parentSource, link).findJoined(children));
    });
  const depthOf = (name: string): number => relations.tables.findIndex((each) => each.table === name);
  // Rows that refer to each other in a circle could pass a mark around for ever.
  const mayUnmark = links.every(({ parent }) => depthOf(parent) < depthOf(source.table));

  // Only a table whose purged rows are kept has marks to go by.
  const keptFinders = finders.filter((_, nth) => source.isKept(`${links[nth]?.parent}`));

  const inherit = (child: StoredRow): StoredRow | null => {
    const parents = tombstoneParentsOf(child, finders);
    const marks = parents.flatMap((parent) => markedAt(parent) ?? []);
    const inherited =
      child.goneAt === null
        ? marks.find((transaction) => transaction <= child.changed)
        : transactions.find((transaction) => marks.includes(transaction));
    return inherited === undefined ? null : markDouble(child, inherited);
  };
  // Of several children that are alike, a pair may have taken one whose parent is purged for good.
  const correct = (child: StoredRow): StoredRow | null => {
    const parents = tombstoneParentsOf(child, keptFinders);
    const isMistaken = parents.length > 0 && !parents.some(isDouble);
    const isOwn = transactions.some((transaction) => transaction === markedAt(child));
    return mayUnmark && isMistaken && isOwn ? unmarkDouble(child) : null;
  };
  const follow = (child: StoredRow): StoredRow | null => (isDouble(child) ? correct(child) : inherit(child));
  await table.write(children.flatMap((child) => follow(child) ?? []));
}

/** Returns the parents that the site no longer has. For a gone child, only those that are gone too count. */
function tombstoneParentsOf(child: StoredRow, finders: readonly FindParents[]): readonly StoredRow[] {
  const parents = finders.flatMap((find) => find(child));
  return parents.filter((parent) => (child.goneAt === null ? isTombstone(parent) : parent.goneAt !== null));
}
