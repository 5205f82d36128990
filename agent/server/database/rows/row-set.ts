import { isDeepStrictEqual } from "node:util";
import type { PlainValue, RowChange } from "../../../core/store/data/row-change.ts";
import type { RowKey } from "../keys/row-key.ts";
import {
  assignSurrogateKey,
  checkUnique,
  detachOrphans,
  moveChildren,
  shownIn,
} from "../keys/surrogate-keys.ts";
import {
  isDouble,
  isJustPurged,
  isUnchanged,
  markDouble,
  markedAt,
  mayHaveReturned,
  noteCopy,
  returnMarked,
  type Sourced,
  unmarkDouble,
} from "./doubles.ts";
import type { Source } from "./source.ts";
import {
  type Content,
  isCurrent,
  isTombstone,
  isWithin,
  MARKS,
  type RowEvent,
  type RowVersion,
  type Span,
  type StoredRow,
} from "./stored-row.ts";

/** The transitions that a site's messages cause, as docs/office-database.md lists them. `apply-changes.ts` reads and writes the rows. */

/** Each restore can add to a row's events, so only this many are kept. */
const EVENTS_MAX = 16;
const NOTHING: RowVersion["shown"] = new Map();

/**
 * Returns a row's events, including the purge that `purgedAt` shows. If there are too many, it forgets the oldest ones outside `lineage`. Only
 * the restore of a backup from a long abandoned timeline would need those.
 */
function eventsOf({ events, purgedAt, changed }: StoredRow, lineage: readonly Span[]): readonly RowEvent[] {
  const isShown = ([kind, position]: RowEvent): boolean => kind === "purged" && position === changed;
  const all: readonly RowEvent[] =
    purgedAt === null ? events : [...events.filter((event) => !isShown(event)), ["purged", changed]];
  const weightOf = ([kind, position]: RowEvent): number =>
    Number(MARKS.some((mark) => mark === kind) || isWithin(lineage, position));
  return all
    .toSorted((one, other) => weightOf(one) - weightOf(other) || one[1] - other[1])
    .slice(-EVENTS_MAX);
}

/** Returns the row as its birth and its events within `lineage` have left it. A row that stays gone keeps its last state. */
export function followEvents(row: StoredRow, lineage: readonly Span[], now: string): StoredRow {
  const events = eventsOf(row, lineage);
  const positionOf = (wanted: RowEvent[0]): number | undefined =>
    events.find(([kind, position]) => kind === wanted && isWithin(lineage, position))?.[1];
  if (!isWithin(lineage, row.born) && positionOf("revived") === undefined)
    return { ...row, goneAt: row.goneAt ?? now };
  const purge = positionOf("purged");
  const purgedAt = purge === undefined ? null : (row.purgedAt ?? now);
  return { ...row, events, goneAt: null, purgedAt, changed: purge ?? row.changed };
}

/** Returns a row that has no key and no values yet. */
function createRow({ site, position }: Source, isExact: boolean): StoredRow {
  return {
    site,
    key: "",
    born: position,
    isExact,
    changed: position,
    goneAt: null,
    purgedAt: null,
    events: [],
    values: NOTHING,
    shown: NOTHING,
    isDisplaced: false,
    isDeleted: false,
    storedAt: null,
    stored: null,
    keyTypes: null,
  };
}

function isLive(row: StoredRow): boolean {
  return isCurrent(row) && !row.isDeleted;
}

/** True if the row's values are from an update that a restore has undone. The restore's snapshot has yet to correct them. */
function hasUndoneUpdate({ isRestoring, lineage }: Source, { changed, events }: StoredRow): boolean {
  const isPurge = events.some(([kind, position]) => kind === "purged" && position === changed);
  return isRestoring && !isWithin(lineage, changed) && !isPurge;
}

/** How a current row has come by its key. */
interface Claim {
  /** See `showKeys`. */
  readonly shown: RowVersion["shown"];
  /** The key that it has shown so far, if that may be another one. */
  readonly formerKey: readonly PlainValue[] | null;
  /** The position since which the key means this row. */
  readonly before: number;
  /** An earlier such position, which counts unless the key's last row was still there at that time. */
  readonly earliest?: number;
  /** True if the key may have meant a row that head office has deleted. */
  readonly mayBeReused: boolean;
}

/** Applies messages to the rows that they may refer to, in memory. */
export class RowSet {
  readonly changed = new Set<StoredRow>();
  /** The rows that a message has purged, and those that one has added, each with that message. */
  readonly purged: Sourced[] = [];
  readonly added: Sourced[] = [];
  /** Copies of the inserted ones among them, which later messages do not change. */
  readonly inserted: Sourced[] = [];
  /** By site and key, oldest first. */
  readonly #rows = new Map<string, StoredRow[]>();
  readonly #now: string;

  constructor(rows: readonly StoredRow[], now: string) {
    this.#now = now;
    for (const row of rows.toSorted((one, other) => one.born - other.born))
      this.#with(row.site, row.key).push(row);
  }

  delete(source: Source, key: RowKey): void {
    const found = this.#find(source, key);
    // The row is here under its earlier key, and the end of the snapshot will delete it.
    if (found.length === 0 && source.hasNewKey && source.keepsPurged) source.onLost();
    const isUnknown = this.#with(source.site, key.text).length === 0;
    const lacksValues = isUnknown || found.some((row) => hasUndoneUpdate(source, row));
    if (lacksValues && source.keepsPurged && source.since < source.position) source.onMissedPurge();
    for (const row of found) this.#remove(source, row);
  }

  /** Returns the row that has the content now. */
  put(
    source: Source,
    op: Exclude<RowChange["op"], "delete">,
    keys: readonly [RowKey, RowKey],
    { values: sent, shown }: Content,
  ): StoredRow {
    const { site, position, layout } = source;
    const [from, to] = this.#tellApart(source, op, keys);
    const key = from.text;
    const newKey = to.text;
    const found =
      this.#identify(source, op, from, sent) ??
      this.#unpurge(source, op, from, sent) ??
      this.#revive(source, op, key, sent);
    const kept = [...(found?.values ?? [])].filter(([column]) => layout.dropped.has(column));
    const values = kept.length > 0 ? new Map([...kept, ...sent]) : sent;
    if (op === "snapshot" && !isDeepStrictEqual(found?.values, values)) source.onRepaired();
    const row = found ?? createRow(source, op === "insert");
    // A site has only one row with a key. A second one is the loser of a REPLACE, unless a running snapshot has yet to remove it.
    const keepsPurged = source.keepsPurged && (key === newKey || source.since < position);
    for (const other of new Set([from, to].flatMap((each) => this.#current(source, each))))
      if (other !== row) this.#remove({ ...source, keepsPurged }, other);
    if (row.key !== newKey) this.#with(site, newKey).push(row);
    const formerKey =
      found && (found.isDisplaced || found.shown.size + shown.size > 0 || key !== newKey)
        ? shownIn(found, layout.key)
        : null;
    if (found && key !== newKey && source.keepsPurged)
      row.events = [...eventsOf(row, source.lineage), ["rekeyed", position] as const].slice(-EVENTS_MAX);
    const old = found?.values;
    Object.assign(row, { key: newKey, keyTypes: to.types, changed: position, values });
    this.#checkMixed(source, to);
    if (found === undefined) this.#noteAdded(source, Object.assign(row, { shown }));
    const isNew = found === undefined && op === "insert";
    const hasTakenKey = isNew || key !== newKey;
    const [before, earliest] = hasTakenKey ? [position, position] : [source.since, source.earliest];
    this.#takeKey(source, row, {
      shown,
      formerKey,
      before,
      earliest,
      mayBeReused: hasTakenKey || row.isDisplaced,
    });
    if (isNew || (old && op === "update")) checkUnique(source, row, old);
    return row;
  }

  /** Takes a row that a restore has made current again. */
  reinstate(source: Source, row: StoredRow, shown: Claim["shown"]): void {
    const formerKey = shownIn(row, source.layout.key);
    this.#takeKey(source, row, { shown, formerKey, before: source.position, mayBeReused: row.isDisplaced });
  }

  /** Returns the current row that the message is about. */
  #identify(
    source: Source,
    op: RowChange["op"],
    key: RowKey,
    sent: Content["values"],
  ): StoredRow | undefined {
    const row = this.#find(source, key).at(-1);
    if (row === undefined || op === "update" || source.isRestoring || isUnchanged(source, row, sent))
      return row;
    // The site may have a second row that head office takes for this one.
    if (op === "insert" && row.keyTypes === null) source.onUnsure();
    const isSeen = source.since < source.position ? row.changed > source.since : op === "insert";
    if (key.hasBytes && isSeen) source.onConfused();
    const isDropped = op === "insert" && source.since < source.position && row.changed < source.earliest;
    if (!isDropped || !source.keepsPurged || source.isPublished) return row;
    // The site has lost the row without a message, as with DROP TABLE.
    this.#remove(source, Object.assign(row, markDouble(row, source.transaction)));
    return undefined;
  }

  /** Returns the row if it has come back unchanged within the transaction that has deleted it. */
  #unpurge(source: Source, op: RowChange["op"], key: RowKey, sent: Content["values"]): StoredRow | undefined {
    const row = this.#with(source.site, key.text).findLast(
      (each) =>
        each.key === key.text &&
        !each.isDeleted &&
        isJustPurged(source, each) &&
        isUnchanged(source, each, sent),
    );
    return row && op === "insert" ? Object.assign(row, unmarkDouble(row), { purgedAt: null }) : undefined;
  }

  #noteAdded(source: Source, row: StoredRow): void {
    this.added.push([source, row]);
    if (row.isExact) this.inserted.push([source, { ...row }]);
    else source.onAdded();
    for (const tombstone of this.#holdersOf(row)) {
      if (mayHaveReturned(source, tombstone, row))
        Object.assign(tombstone, markDouble(tombstone, source.transaction));
      if (markedAt(tombstone) === source.transaction) Object.assign(row, noteCopy(row, tombstone));
    }
  }

  /** Returns the tombstones that still show the key of `row`. */
  #holdersOf({ site, key }: StoredRow): readonly StoredRow[] {
    return this.#with(site, key).filter(
      (other) => other.key === key && isTombstone(other) && !other.isDisplaced && !other.isDeleted,
    );
  }

  /** Gives a further row with a shared key one of its own, so that it counts. No later message can find it. */
  #tellApart(
    source: Source,
    op: RowChange["op"],
    [from, to]: readonly [RowKey, RowKey],
  ): readonly [RowKey, RowKey] {
    const isOther = ({ changed }: StoredRow): boolean =>
      op === "snapshot" ? changed > source.since : op === "insert" || from.text !== to.text;
    if (!to.isShared || !this.#current(source, to).some(isOther)) return [from, to];
    source.onConfused();
    const own = { ...to, text: `${to.text}@${source.position}` };
    return [op === "update" ? from : own, own];
  }

  /** Reports the columns in which another current row has the same key with other types. */
  #checkMixed({ site, layout, since, position, onMixed }: Source, { text, types }: RowKey): void {
    for (const { key, keyTypes, changed } of this.#with(site, text).filter(isLive)) {
      // The running snapshot may still remove a row that it has not reached.
      if (key !== text || keyTypes === null || (since < position && changed < since)) continue;
      for (const [nth, column] of layout.key.entries()) if (keyTypes[nth] !== types[nth]) onMixed(column);
    }
  }

  /** Makes a current row the only one that shows its key. */
  #takeKey(
    source: Source,
    row: StoredRow,
    { shown, formerKey, before, earliest = before, mayBeReused }: Claim,
  ): void {
    if (isDouble(row)) {
      Object.assign(row, returnMarked(row, source.position));
      source.onAdded();
    }
    const holders = this.#holdersOf(row);
    for (const holder of holders) {
      assignSurrogateKey(source, holder, holder.changed < earliest ? earliest : before);
      this.changed.add(holder);
    }
    this.changed.add(Object.assign(row, { shown, isDisplaced: false }));
    if (mayBeReused && holders.length === 0 && !source.isPublished) detachOrphans(source, row, before);
    if (formerKey) moveChildren(source, formerKey, shownIn(row, source.layout.key), source.position);
  }

  /**
   * Finds a row that was marked as gone, but is in the restored backup after all. That can only be a row whose insert head office has not
   * seen. If there are several, the most likely is one with the same values, then the one that shares the most values, and then the oldest.
   * The site may have corrected the row after the backup, and a wrong choice overwrites another row, so a tie is a problem.
   * In a published table, any tombstone with the key has returned.
   */
  #revive(
    { site, position, lineage, isRestoring, isPublished, onLost }: Source,
    op: RowChange["op"],
    key: string,
    values: StoredRow["values"],
  ): StoredRow | undefined {
    const rows = this.#with(site, key).filter((row) =>
      isPublished
        ? isTombstone(row) && !row.isDeleted
        : isRestoring && op !== "insert" && row.goneAt !== null && !row.isExact,
    );
    const countShared = (row: StoredRow): number =>
      [...values].filter(([name, value]) => isDeepStrictEqual(row.values.get(name), value)).length;
    const [likeliest, second] = rows.toSorted((one, other) => countShared(other) - countShared(one));
    const same = rows.find((each) => isDeepStrictEqual(each.values, values));
    const row = same ?? likeliest;
    if (row === undefined) return undefined;
    if (!same && second && !isPublished && countShared(second) === countShared(row)) onLost();
    const events: RowEvent[] = [...eventsOf(row, lineage), ["revived", position]];
    return Object.assign(row, { events: events.slice(-EVENTS_MAX), goneAt: null, purgedAt: null });
  }

  #remove(source: Source, row: StoredRow): void {
    const { position, keepsPurged } = source;
    if (keepsPurged) this.purged.push([source, row]);
    this.changed.add(
      Object.assign(row, keepsPurged ? { purgedAt: this.#now, changed: position } : { isDeleted: true }),
    );
  }

  /** Returns the current rows that a message with this key means. A migration may have changed the key's type before the running snapshot. */
  #find(source: Source, key: RowKey): readonly StoredRow[] {
    const { site, since, position } = source;
    const same = this.#current(source, key);
    if (same.length > 0 || since === position) return same;
    return this.#with(site, key.text)
      .filter((row) => row.key === key.text && isLive(row) && row.changed < since)
      .slice(-1);
  }

  #current({ site }: Source, { text, types }: RowKey): readonly StoredRow[] {
    return this.#with(site, text).filter(
      (row) => row.key === text && (row.keyTypes ?? types) === types && isLive(row),
    );
  }

  #with(site: string, key: string): StoredRow[] {
    const name = `${site} ${key}`;
    const rows = this.#rows.get(name) ?? [];
    this.#rows.set(name, rows);
    return rows;
  }
}
