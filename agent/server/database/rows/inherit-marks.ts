import { Parents } from "../keys/parents.ts";
import { awaitsMarks } from "../site-stream.ts";
import { isDouble, markDouble, markedAt, unmarkDouble } from "./doubles.ts";
import type { FleetTable } from "./fleet-table.ts";
import type { SiteWork } from "./site-work.ts";
import type { Source } from "./source.ts";
import { isCurrent, type StoredRow } from "./stored-row.ts";

/**
 * A child's own values cannot show that it was copied with its parent: its foreign key has changed, and the lines of two invoices are often
 * alike. So in a transaction that has marked parents as doubles, a child that is purged with its parent is marked exactly if that parent is.
 * Likewise, a gone child is marked with its gone parent.
 *
 * Parents and children arrive in any order, so this waits until the transaction is whole. It then takes one *round* over each child table.
 * The marks of a round cause the next one, for the grandchildren.
 */

/** Call this once no transaction is partly applied, and no move is pending. Resolves with false if the slice is over first. */
export async function inheritMarks(work: SiteWork): Promise<boolean> {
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
    const mayInherit = `gone_at IS NOT NULL OR (purged_at IS NOT NULL AND _changed >= ${first})`;
    const isDone = await work.run(state, "inherit", (table, source, job) =>
      table.visit(job, "inherit", source, mayInherit, (rows) =>
        followParents(work, table, source, rows, transactions),
      ),
    );
    if (!isDone) return false;
    state.inheriting = undefined;
  }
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
  const finders: ((child: StoredRow) => readonly StoredRow[])[] = [];
  for (const link of links)
    await work.withTable(work.stream.stateOf(link.parent), async (parentTable, parentSource) => {
      finders.push(await new Parents(parentTable, parentSource, link).findJoined(children));
    });
  const depthOf = (name: string): number => relations.tables.findIndex((each) => each.table === name);
  // Rows that refer to each other in a circle could pass a mark around for ever.
  const mayUnmark = links.every(({ parent }) => depthOf(parent) < depthOf(source.table));

  const follow = (child: StoredRow): StoredRow | null => {
    const parents = finders.flatMap((find) => find(child)).filter((parent) => !isCurrent(parent));
    const marks = parents.flatMap((parent) => markedAt(parent) ?? []);
    if (child.goneAt !== null) {
      const gone = parents.filter(({ goneAt }) => goneAt !== null).map(markedAt);
      const transaction = transactions.find((each) => gone.includes(each));
      return transaction === undefined || isDouble(child) ? null : markDouble(child, transaction);
    }
    const inherited = marks.find((transaction) => transaction <= child.changed);
    if (!isDouble(child)) return inherited === undefined ? null : markDouble(child, inherited);
    // Of several children that are alike, `markPairs` may have taken one whose parent is purged for good.
    const isMistaken = parents.length > 0 && marks.length === 0;
    const isOwn = transactions.some((transaction) => transaction === markedAt(child));
    return mayUnmark && isMistaken && isOwn ? unmarkDouble(child) : null;
  };
  await table.write(children.flatMap((child) => follow(child) ?? []));
}
