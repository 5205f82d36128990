import { isDeepStrictEqual } from "node:util";
import type { PlainValue } from "../../../core/store/data/row-change.ts";
import { quoteText } from "../../../core/store/sql/sql-tokens.ts";
import { approximate, isNumberType } from "../columns/columns.ts";
import { Layout } from "../columns/site-schema.ts";
import { PAGE_ROWS } from "../history.ts";
import type { Job, Pass, RowPlace } from "../rows/job.ts";
import type { Source } from "../rows/source.ts";
import { isCurrent, isTombstone, type StoredRow } from "../rows/stored-row.ts";
import type { SiteStream, TableState } from "../site-stream.ts";
import type { FleetTable } from "../tables/fleet-table.ts";
import type { Work as CascadeWork } from "./cascade.ts";
import { foldKey } from "./collations.ts";
import { Parents, valuesIn } from "./parents.ts";
import type { KeyChange, Link } from "./relations.ts";
import { showing, shownIn } from "./surrogate-keys.ts";

/**
 * If a key has a collation, a site lets 'TEA' refer to 'Tea', while a join at head office compares exactly. So such a foreign key shows its
 * parent's spelling. A site checks its foreign keys at every commit. A child that joins no parent must therefore mean the one that is alike,
 * also at a site whose release does not name its collations.
 *
 * Usually only the children that were just written are checked. All of them are checked after a snapshot, or if a parent's spelling changes.
 */

/** See `SiteWork`. */
interface Work extends CascadeWork {
  run(
    state: TableState,
    pass: Pass,
    act: (table: FleetTable, source: Source, job: Job) => Promise<void>,
  ): Promise<boolean>;
}

/** Follows one site's foreign keys, for the time of one transaction. */
export class Spellings {
  readonly #stream: SiteStream;
  /** The rows that have got a foreign key which may be a text, by their birth. */
  readonly #children = new Map<TableState, Map<number, RowPlace>>();
  /** The keys that have changed, each by its `foldKey`. */
  readonly #keys = new Map<TableState, Map<string, readonly PlainValue[]>>();
  readonly #changes = new Map<TableState, Set<KeyChange>>();

  constructor(stream: SiteStream) {
    this.#stream = stream;
  }

  /** Call this for each row that is written. */
  note(state: TableState, row: StoredRow): void {
    const { relations } = this.#stream;
    const { stored, isDeleted } = row;
    for (const link of isDeleted ? [] : relations.from(state.table)) {
      const isSame = stored && isDeepStrictEqual(shownIn(stored, link.columns), shownIn(row, link.columns));
      if (!isSame && this.#mayBeText(link, valuesIn(row, link.columns)))
        this.#children.getOrInsert(state, new Map()).set(row.born, [row.key, row.born]);
    }
    for (const link of relations.to(state.table)) {
      const columns = link.unique ?? Layout.of(state.schema).key;
      const left = stored && isCurrent(stored) ? valuesIn(stored, columns) : null;
      const taken = !isDeleted && isCurrent(row) ? valuesIn(row, columns) : null;
      if (isDeepStrictEqual(left, taken)) continue;
      if (left && this.#mayBeText(link, left)) this.#noteKey(state, "left", left);
      if (taken && this.#mayBeText(link, taken)) this.#noteKey(state, "taken", taken);
    }
  }

  /** Has all foreign keys from and to this table checked. */
  distrust(state: TableState): void {
    this.#recheck(state);
    this.#recheckChildren(state);
  }

  /** Call this once the messages are applied. `isWhole` is false if some are still held. Resolves with false if the slice is over first. */
  async finish(work: Work, isWhole: boolean): Promise<boolean> {
    const { relations } = this.#stream;
    for (const state of relations.tables) this.#endKeys(state, isWhole);
    for (const state of relations.tables) {
      const links = relations.from(state.table).filter((link) => !isOwnUnique(link));
      if (links.length === 0) continue;
      const ends = [state, ...links.map(({ parent }) => this.#stream.stateOf(parent))];
      const isReady = isWhole && ends.every(({ isStale, snapshot }) => !isStale && snapshot === null);
      if (state.isSpelled) await this.#checkWritten(work, state, links, isReady);
      else if (isReady && !(await checkAll(work, state, links))) return false;
    }
    return true;
  }

  async #checkWritten(
    work: Work,
    state: TableState,
    links: readonly Link[],
    isReady: boolean,
  ): Promise<void> {
    const places = [...(this.#children.get(state)?.values() ?? [])];
    if (places.length === 0) return;
    await work.withTable(state, async (table, source) => {
      for (let start = 0; start < places.length; start += PAGE_ROWS) {
        const rows = await table.readAt(source.site, places.slice(start, start + PAGE_ROWS));
        if (!(await respell(work, table, source, links, rows, isReady))) return this.#recheck(state);
      }
    });
  }

  #noteKey(state: TableState, change: KeyChange, key: readonly PlainValue[]): void {
    this.#changes.getOrInsert(state, new Set()).add(change);
    const first = this.#keys.getOrInsert(state, new Map()).getOrInsert(foldKey(key), key);
    if (!isDeepStrictEqual(first, key)) this.#recheckChildren(state);
  }

  /** A site's transaction may leave one spelling in one slice, and take another in the next. */
  #endKeys(state: TableState, isWhole: boolean): void {
    const changes = [...(this.#changes.get(state) ?? [])];
    if (changes.some((change) => state.keyChanges?.some((earlier) => earlier !== change)))
      this.#recheckChildren(state);
    const all = [...new Set([...(state.keyChanges ?? []), ...changes])];
    state.keyChanges = isWhole || all.length === 0 ? undefined : all;
  }

  #recheckChildren({ table }: TableState): void {
    for (const { child } of this.#stream.relations.to(table)) this.#recheck(this.#stream.stateOf(child));
  }

  #recheck(state: TableState): void {
    state.isSpelled = undefined;
    if (state.bookmark?.pass === "respell") state.bookmark = null;
  }

  #mayBeText({ parent, unique }: Link, key: readonly PlainValue[]): boolean {
    return mayBeText(Layout.of(this.#stream.stateOf(parent).schema), unique, key);
  }
}

/** True for the link by which a parent counts as its own child. See `Relations`. */
function isOwnUnique({ child, parent, columns, unique }: Link): boolean {
  return child === parent && isDeepStrictEqual(columns, unique);
}

function mayBeText(parent: Layout, unique: Link["unique"], key: readonly PlainValue[]): boolean {
  const isNumber = (column: string, nth: number): boolean =>
    isNumberType(parent.types.get(column)) &&
    Number.isFinite(Number(approximate(key[nth] ?? null, "real") ?? Number.NaN));
  return !key.includes(null) && !(unique ?? parent.key).every(isNumber);
}

async function checkAll(work: Work, state: TableState, links: readonly Link[]): Promise<boolean> {
  const isOdd = links
    .flatMap(({ columns }) =>
      columns.map((column) => `_odd LIKE ${quoteText(`%${JSON.stringify(column).replaceAll("\\", "_")}:%`)}`),
    )
    .join(" OR ");
  const condition = links.every((link) => hasOnlyNumbers(work, link)) ? isOdd : "true";
  const isDone = await work.run(state, "respell", (table, source, job) =>
    table.visit(job, "respell", source, condition, async (rows) => {
      await respell(work, table, source, links, rows, true);
    }),
  );
  if (isDone && !work.tables.isRefused(state)) state.isSpelled = true;
  return isDone;
}

/** True if the foreign key is declared for numbers. A row with a text there has that in `_odd`. */
function hasOnlyNumbers({ stream }: Work, { child, columns }: Link): boolean {
  const { types } = Layout.of(stream.stateOf(child).schema);
  return columns.every((column) => isNumberType(types.get(column)));
}

/** Makes `rows` show their parents' spellings. Unless `isReady`, a parent may be yet to arrive, so it only resolves with false if one is missing. */
async function respell(
  work: Work,
  table: FleetTable,
  source: Source,
  links: readonly Link[],
  rows: readonly StoredRow[],
  isReady: boolean,
): Promise<boolean> {
  const changed = new Set<StoredRow>();
  let isMatched = true;
  for (const link of links)
    await work.withTable(work.stream.stateOf(link.parent), async (parentTable, parentSource) => {
      const parents = new Parents(parentTable, parentSource, link);
      const open = rows.filter(
        (row) =>
          mayBeText(parentSource.layout, link.unique, valuesIn(row, link.columns)) &&
          // Such a tombstone follows its parent by moves.
          (isCurrent(row) || !link.columns.some((column) => row.shown.has(column))),
      );
      const unmatched = await parents.findUnmatched(open);
      isMatched &&= unmatched.length === 0;
      if (!isReady) return;
      const alikeOf = await parents.findAlike(unmatched);
      let isCollated = link.collations !== undefined;
      for (const row of unmatched.filter(isCurrent)) {
        if (!follow(source, link, parents, row, alikeOf(row))) continue;
        changed.add(row);
        isCollated = true;
      }
      for (const row of unmatched.filter((each) => isTombstone(each))) {
        const alike = alikeOf(row);
        // Its own parent may be one that head office has deleted, unless that had the same key as one which is older.
        const isDoubtful = (parent: StoredRow): boolean =>
          !isCollated || (parent.isExact && parent.born > row.changed);
        const hasAll = parentSource.keepsPurged || parentSource.isPublished;
        if (!hasAll && alike.some((parent) => !parents.joins(row, parent) && isDoubtful(parent)))
          parentSource.onAmbiguous();
        else if (follow(source, link, parents, row, alike)) changed.add(row);
      }
    });
  await table.write([...changed]);
  return isMatched || isReady;
}

/** Gives `row` the spelling of its parent, which is one of `alike`. Returns true if that has changed the row. */
function follow(
  source: Source,
  link: Link,
  parents: Parents,
  row: StoredRow,
  alike: readonly StoredRow[],
): boolean {
  const [parent] = alike;
  if (parent === undefined) return false;
  const key = shownIn(parent, parents.columns);
  const own = shownIn(row, link.columns);
  const differing = link.columns.filter((_, nth) => !isDeepStrictEqual(key[nth], own[nth]));
  if (differing.length === 0) return false;
  const { table, layout, relations } = source;
  const otherJoins = [
    ...relations.from(table).flatMap((each) => (each === link ? [] : each.columns)),
    ...relations.to(table).flatMap(({ unique }) => unique ?? layout.key),
  ];
  if (alike.length > 1 || differing.some((column) => otherJoins.includes(column))) {
    parents.source.onAmbiguous();
    return false;
  }
  row.shown = showing(row, link.columns, key);
  return true;
}
