import { bytesToPlain, type PlainValue } from "../../../core/store/data/row-change.ts";
import type { Source } from "../rows/source.ts";
import type { RowVersion, StoredRow } from "../rows/stored-row.ts";
import { type Move, targetOf } from "./relations.ts";

/**
 * A site may use a key again once its row is a tombstone, and a join on the key would then match both rows. So the tombstone shows a *surrogate
 * key* from then on, which the user's docs call a substitute. The tombstones that refer to it follow, as with ON UPDATE CASCADE. A current row
 * never gives way, so if a restore makes a row current again, its key and its children move back.
 *
 * A tombstone gets its surrogate key at once. Its children may be many, and may have messages that are still queued, so they follow later, by a `Move`.
 */

/** A surrogate key for a number lies below this, far from the negative keys that an app would choose. */
const NUMBERS_BELOW = -(10n ** 12n);

/** Returns what a query sees in these columns. */
export function shownIn({ shown, values }: RowVersion, columns: readonly string[]): readonly PlainValue[] {
  return columns.map((column) => shown.get(column) ?? values.get(column) ?? null);
}

/** Returns the row's `shown` after these columns have been set to `key`. */
export function showing(
  { shown, values }: RowVersion,
  columns: readonly string[],
  key: readonly PlainValue[],
): RowVersion["shown"] {
  const all = new Map([...shown, ...columns.map((column, nth) => [column, key[nth] ?? null] as const)]);
  return new Map(
    [...all].filter(([column, value]) => JSON.stringify(value) !== JSON.stringify(values.get(column))),
  );
}

/** Records that the children which refer to the key `from` must follow it to `to`. */
export function moveChildren(
  { table, relations, onMove }: Source,
  from: readonly PlainValue[],
  to: Move["to"],
  before: number,
): void {
  if (JSON.stringify(from) === JSON.stringify(to) || !relations.to(table).some(({ unique }) => !unique))
    return;
  onMove({ target: targetOf({ parent: table, unique: null }, from), to, before });
}

/** Gives a tombstone a surrogate key, because another row has taken its own at the position `before`. */
export function assignSurrogateKey(source: Source, row: StoredRow, before: number): void {
  const { layout, lineage } = source;
  const from = shownIn(row, layout.key);
  const to = surrogateFor(source, from, 2n * BigInt(row.born));
  // A row that is gone was never on this timeline, so nothing that has happened here can mean it.
  moveChildren(source, from, to, row.goneAt === null ? before : (lineage.at(-1)?.[0] ?? before));
  // Nothing joins a key that has NULL.
  if (!from.includes(null)) source.onKeyReused(to !== null);
  Object.assign(row, { isDisplaced: true, shown: to ? showing(row, layout.key, to) : row.shown });
}

/** Call this if `row` takes a key that no tombstone has. An earlier one may have been deleted, while its children were kept. */
export function detachOrphans(source: Source, row: StoredRow, before: number): void {
  if (source.relations.to(source.table).length === 0) return;
  const from = shownIn(row, source.layout.key);
  moveChildren(source, from, surrogateFor(source, from, 2n * BigInt(row.born) + 1n), before);
}

/**
 * Call this for a row that is inserted, or updated from the values `old`. Foreign keys may also refer to its other unique columns, for which
 * there are no surrogate keys.
 */
export function checkUnique(
  { table, relations, position, onMove }: Source,
  row: StoredRow,
  old?: RowVersion["values"],
): void {
  const targetsOf = (version: RowVersion) =>
    relations.to(table).flatMap((link) => (link.unique ? targetOf(link, shownIn(version, link.unique)) : []));
  const had = old ? targetsOf({ ...row, values: old }) : [];
  for (const target of new Set(targetsOf(row)))
    if (!had.includes(target)) onMove({ target, to: null, before: position });
}

/**
 * Returns `key` with one value replaced by one that is made from `number`. A column of a foreign key must keep pointing to its parent, and a
 * date or a boolean has no spare values. Returns null if that leaves no column.
 */
function surrogateFor({ layout }: Source, key: readonly PlainValue[], number: bigint): Move["to"] {
  for (const [nth, column] of [...layout.key.entries()].reverse()) {
    const value = key[nth] ?? null;
    const type = layout.types.get(column);
    if (value === null || layout.referring.has(column)) continue;
    if (type === "integer" || type === "real" || type === "numeric")
      return key.with(nth, `${NUMBERS_BELOW - number}`);
    if (type !== "text" && type !== "blob") continue;
    const isHex = typeof value === "object" && value !== null && "hex" in value;
    const bytes = isHex ? Buffer.from(value.hex, "hex") : Buffer.from(typeof value === "string" ? value : "");
    return key.with(nth, bytesToPlain(Buffer.concat([bytes, Buffer.from(`~${number}`)])));
  }
  return null;
}
