import { isDeepStrictEqual } from "node:util";
import { parseJson } from "../../platform/encoding/parse-json.ts";
import {
  describeBlob,
  type List,
  type Release,
  type ReleaseTable,
  type TableSchema,
} from "../../protocol/apps/release.ts";
import { packRows, unpackRows } from "../../protocol/apps/rows-blob.ts";
import type { Upload } from "../fleet/registry.ts";
import type { PublishedApp } from "./published-app.ts";

/** Compares the lists of published tables at the desk, and makes their patches. See `rows-blob.ts` for the lines. */

export type Value = string | number | bigint | null;

/** What separates a list from the one that it replaces. */
export interface Difference {
  readonly added: number;
  readonly changed: number;
  readonly removed: number;
  /** Null if the columns differ. */
  readonly patch: Upload | null;
}

export function formatValues(values: readonly Value[]): string {
  return `[${values.map((value) => (typeof value === "string" ? JSON.stringify(value) : String(value)))}]`;
}

/** Returns the list that the sites which match `conditions` have: their own, or else the table's default. */
export function findList(table: ReleaseTable | undefined, conditions: List["for"]): List | undefined {
  return table?.lists.find((list) => isDeepStrictEqual(list.for, conditions)) ?? table?.lists[0];
}

export function findTable(
  tables: readonly ReleaseTable[] | undefined,
  name: string,
): ReleaseTable | undefined {
  return tables?.find((table) => table.name.toLowerCase() === name.toLowerCase());
}

/** Resolves with the lines of a list's rows, or with null if the registry has lost or altered them. */
export async function readLines(
  { repository }: PublishedApp,
  { full }: List,
): Promise<readonly string[] | null> {
  const blob = await repository.read(full);
  if (blob === null || describeBlob(blob).sha256 !== full.sha256) return null;
  const lines: string[] = [];
  for await (const line of unpackRows(blob)) lines.push(line);
  return lines;
}

export function compareLists(
  before: List,
  oldLines: readonly string[],
  after: TableSchema,
  newLines: readonly string[],
): Difference {
  /** Returns the lines that the other list lacks, by their keys. Most lines are in both, and need no parsing. */
  const ownOf = ({ columns, key }: TableSchema, lines: readonly string[], others: ReadonlySet<string>) => {
    const places = key.map((name) => columns.findIndex((column) => column.name === name));
    const keyOf = (row: readonly Value[]) => formatValues(places.map((nth) => row[nth] ?? null));
    const own = lines.filter((line) => !others.has(line));
    return new Map(own.map((line) => [keyOf(parseJson(line.slice(1)) as Value[]), line]));
  };
  const old = ownOf(before, oldLines, new Set(newLines));
  const next = ownOf(after, newLines, new Set(oldLines));
  const removals = [...old.keys()].flatMap((key) => (next.has(key) ? [] : `-${key}`));
  const changed = old.size - removals.length;
  const source =
    haveSameColumns(before, after) &&
    packRows({ from: before.full.sha256, previous: before.patch }, [...removals, ...next.values()]);
  return {
    added: next.size - changed,
    changed,
    removed: removals.length,
    patch: source ? { ...describeBlob(source), source } : null,
  };
}

export function haveSameColumns(one: TableSchema, other: TableSchema): boolean {
  const layoutOf = ({ columns, key }: TableSchema) => [columns.map(({ name, type }) => [name, type]), key];
  return isDeepStrictEqual(layoutOf(one), layoutOf(other));
}

/** Gives an earlier release's `tables` the patches that lead to them from `current`, so that a rollback sends only what it changes. */
export async function patchTables(
  app: PublishedApp,
  current: Release | null,
  tables: readonly ReleaseTable[],
): Promise<{ readonly tables: readonly ReleaseTable[]; readonly uploads: readonly Upload[] }> {
  const uploads: Upload[] = [];
  const patchList = async (name: string, list: List): Promise<List> => {
    const before = findList(findTable(current?.tables, name), list.for);
    if (before?.full.sha256 === list.full.sha256) return { ...list, patch: before.patch };
    const oldLines = before && (await readLines(app, before));
    const newLines = await readLines(app, list);
    const patch =
      before && oldLines && newLines ? compareLists(before, oldLines, list, newLines).patch : null;
    if (patch) uploads.push(patch);
    return { ...list, patch };
  };
  const patched: ReleaseTable[] = [];
  for (const { name, lists: earlier } of tables) {
    const lists: List[] = [];
    for (const list of earlier) lists.push(await patchList(name, list));
    patched.push({ name, lists });
  }
  return { tables: patched, uploads };
}
