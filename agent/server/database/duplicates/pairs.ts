import { hash } from "node:crypto";
import type { PlainValue } from "../../../core/store/data/row-change.ts";
import { quoteText } from "../../../core/store/sql/sql-tokens.ts";
import type { Cells, Transaction } from "../database.ts";
import { PAGE_ROWS } from "../history.ts";
import { isComparable } from "../rows/doubles.ts";
import type { RowPlace } from "../rows/job.ts";
import type { Source } from "../rows/source.ts";
import type { RowVersion, StoredRow } from "../rows/stored-row.ts";
import type { SqlTable, WritableTable } from "../tables/sql-table.ts";

/**
 * Pairs rows with their copies under other keys, by a digest of their other values. The rows may be too many for the memory, and may arrive in
 * many batches. So each has an *entry* in `trivet_purge`, until a pair uses that up. `renumbered.ts` and `arrivals.ts` each have a `Rule`.
 */

/** Stored in the column `op`. */
export type Role = "purge" | "insert" | "suspect" | "arrival";

export interface Entry {
  readonly role: Role;
  readonly digest: string;
  readonly key: string;
  readonly born: number;
}

export interface Rule {
  readonly copyRole: Role;
  /** True if only a row that was born after the original can be its copy. */
  readonly isCopyYounger: boolean;
  /** A row is undefined if it has been deleted, or has changed its key. */
  judge(original: StoredRow | undefined, copy: StoredRow | undefined): Verdict;
}

export interface Verdict {
  /** The other entry stays for the next pair. */
  readonly usesUp: "original" | "copy" | "both";
  readonly changed: readonly StoredRow[];
}

const BEFORE_ALL = -1;
const PRIMARY_KEY = "site, name, began, digest, op, born";
const PRIMARY_KEY_TYPES = ["text", "text", "integer", "text", "text", "integer"] as const;

/**
 * Pairs a page of `originals`, oldest first, with as many of the oldest copies: of several rows that are alike, a copy usually keeps the order.
 * Writes the rows that `rule` changes. Deletes the entries that it uses up, and resolves with them.
 */
export async function pairOff(
  table: WritableTable,
  source: Source,
  originals: readonly Entry[],
  rule: Rule,
): Promise<ReadonlySet<Entry>> {
  const bornAfter = ({ born }: Entry): number => (rule.isCopyYounger ? born : BEFORE_ALL);
  const copies = await findOldest(table.transaction, source, rule.copyRole, originals, bornAfter);
  const copiesByDigest = Map.groupBy(copies, ({ digest }) => digest);
  const candidates = originals.filter(({ digest }) => copiesByDigest.has(digest));
  const places = [...candidates, ...copies].map(({ key, born }): RowPlace => [key, born]);
  // One row may be in two pairs, and the second must see what the first has changed.
  const rows = new Map((await table.readAt(source.site, places)).map((row) => [idOf(row), row]));
  const changed = new Map<string, StoredRow>();
  const rowOf = (entry: Entry): StoredRow | undefined => changed.get(idOf(entry)) ?? rows.get(idOf(entry));

  const used = new Set<Entry>();
  for (const original of candidates)
    for (const copy of copiesByDigest.get(original.digest) ?? []) {
      if (used.has(copy) || copy.born <= bornAfter(original)) continue;
      const verdict = rule.judge(rowOf(original), rowOf(copy));
      for (const row of verdict.changed) changed.set(idOf(row), row);
      if (verdict.usesUp !== "original") used.add(copy);
      if (verdict.usesUp === "copy") continue;
      used.add(original);
      break;
    }
  await deleteEntries(table.transaction, source, used);
  if (changed.size > 0) await table.write([...changed.values()]);
  return used;
}

function idOf({ key, born }: Entry | RowVersion): string {
  return `${born} ${key}`;
}

export function toEntry(role: Role, source: Source, row: RowVersion): Entry {
  const isCompared = ([column]: readonly [string, PlainValue]): boolean =>
    isComparable(source, column, source.transaction);
  const compared = withoutKeys(source, row).filter(isCompared);
  const text = JSON.stringify(compared.toSorted(([one], [other]) => (one < other ? -1 : 1)));
  const digest = hash("sha256", text, "base64url").slice(0, 22);
  return { role, digest, key: row.key, born: row.born };
}

/**
 * Returns the values that a renumbering leaves alone. A foreign key changes with its parent. That is harmless if the row can inherit the
 * parent's mark, which only a kept parent can have. No site renumbers a published table.
 */
function withoutKeys(
  { table, layout, relations, isKept }: Source,
  { values }: RowVersion,
): readonly (readonly [string, PlainValue])[] {
  const isPublished = (name: string): boolean =>
    relations.tables.some((each) => each.table === name && each.schema.isPublished);
  const foreignKeys = relations
    .from(table)
    .filter(({ parent, unique }) => !unique && !isKept(parent) && !isPublished(parent))
    .flatMap(({ columns }) => columns);
  return [...values].filter(([column]) => !layout.key.includes(column) && !foreignKeys.includes(column));
}

/** Returns the entry as a row of `trivet_purge`. */
export function toEntryCells({ site, table, transaction }: Source, entry: Entry): Cells {
  return [site, table, `${transaction}`, entry.digest, entry.role, `${entry.born}`, entry.key];
}

export async function addEntries(
  { transaction, writing }: SqlTable,
  entries: readonly Cells[],
): Promise<void> {
  for (const entry of entries) writing.onWritten(`${entry[0]}`, entry);
  await transaction.queryEach(
    (v) =>
      `INSERT INTO trivet_purge (${PRIMARY_KEY}, key) SELECT * FROM ${v} WHERE true ON CONFLICT DO NOTHING`,
    [...PRIMARY_KEY_TYPES, "text"],
    entries,
  );
}

/** Resolves with the first entries in the order of their digests, sorted by age. */
export async function listEntries(
  { query }: Transaction,
  source: Source,
  role: Role,
  countMax = PAGE_ROWS,
): Promise<readonly Entry[]> {
  const found = await query(
    `SELECT digest, key, born FROM trivet_purge WHERE ${ownOf(source)} AND op = '${role}' ORDER BY digest, born LIMIT ${countMax}`,
  );
  return fromCells(role, found);
}

/** For each of the `others`, finds one more entry with its digest. Resolves with them oldest first. */
export async function findOldest(
  { queryEach }: Transaction,
  source: Source,
  role: Role,
  others: readonly Entry[],
  bornAfter: (other: Entry) => number = () => BEFORE_ALL,
): Promise<readonly Entry[]> {
  const wanted = [...Map.groupBy(others, ({ digest }) => digest)].map(([digest, alike]) => [
    digest,
    `${Math.min(...alike.map(bornAfter))}`,
    `${alike.length}`,
  ]);
  const alike = `FROM trivet_purge WHERE ${ownOf(source)} AND digest = walk.digest AND op = '${role}'`;
  // SQLite has no lateral join, so this steps through the index. A plain join would read all rows that are alike, for each page.
  const found = await queryEach(
    (v) => `WITH RECURSIVE walk (digest, born, taken, wanted) AS (SELECT c0, c1, 0, c2 FROM ${v} UNION ALL
        SELECT digest, (SELECT born ${alike} AND born > walk.born ORDER BY born LIMIT 1), taken + 1, wanted
        FROM walk WHERE taken < wanted AND born IS NOT NULL)
      SELECT digest, (SELECT key ${alike} AND born = walk.born), born FROM walk WHERE taken > 0 AND born IS NOT NULL`,
    ["text", "integer", "integer"],
    wanted,
  );
  return fromCells(role, found);
}

function fromCells(role: Role, found: readonly Cells[]): readonly Entry[] {
  return found
    .map(([digest, key, born]) => ({ role, digest: `${digest}`, key: `${key}`, born: Number(born) }))
    .toSorted((one, other) => one.born - other.born);
}

export async function deleteEntries(
  { queryEach }: Transaction,
  source: Source,
  entries: ReadonlySet<Entry>,
): Promise<void> {
  await queryEach(
    (v) => `DELETE FROM trivet_purge WHERE (${PRIMARY_KEY}) IN (SELECT * FROM ${v})`,
    PRIMARY_KEY_TYPES,
    [...entries].map((entry) => toEntryCells(source, entry).slice(0, PRIMARY_KEY_TYPES.length)),
  );
}

export async function deleteAllEntries({ query }: Transaction, source: Source, role: Role): Promise<void> {
  await query(`DELETE FROM trivet_purge WHERE ${ownOf(source)} AND op = '${role}'`);
}

/** Deletes the entries of each source's earlier transactions. */
export async function deleteEarlierEntries(
  { queryEach }: Transaction,
  sources: readonly Source[],
): Promise<void> {
  await queryEach(
    (v) => `DELETE FROM trivet_purge WHERE (${PRIMARY_KEY}) IN
      (SELECT ${PRIMARY_KEY} FROM ${v} JOIN trivet_purge ON site = c0 AND name = c1 AND began < c2)`,
    ["text", "text", "integer"],
    sources.map(({ site, table, transaction }) => [site, table, `${transaction}`]),
  );
}

/** Returns the condition for the rows that have an entry in the source's transaction. */
export function hasEntry(source: Source): string {
  return `_born IN (SELECT born FROM trivet_purge WHERE ${ownOf(source)})`;
}

/** Returns the condition for the entries of the source's transaction. */
function ownOf({ site, table, transaction }: Source): string {
  return `site = ${quoteText(site)} AND name = ${quoteText(table)} AND began = ${transaction}`;
}
