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
import { LineSet } from "./line-set.ts";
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

/** Resolves with a list's full blob, or with null if the registry has lost or altered it. */
export async function readRows({ repository }: PublishedApp, { full }: List): Promise<Buffer | null> {
  const blob = await repository.read(full);
  return blob !== null && describeBlob(blob).sha256 === full.sha256 ? blob : null;
}

/** The old lines are never all in memory, and only the lines that differ are parsed. */
export async function compareLists(
  before: List,
  oldBlob: Buffer,
  after: TableSchema,
  newLines: LineSet,
): Promise<Difference> {
  const oldKeyOf = createKeyReader(before);
  const isKept = new Uint8Array(newLines.size);
  const oldKeys = new LineSet();
  for await (const line of unpackRows(oldBlob)) {
    const nth = newLines.indexOf(line);
    if (nth < 0) oldKeys.add(oldKeyOf(line));
    else isKept[nth] = 1;
  }

  const newKeyOf = createKeyReader(after);
  const written = newLines.sort((nth) => isKept[nth] === 0);
  const isReplaced = new Uint8Array(oldKeys.size);
  for (const nth of written) {
    const old = oldKeys.indexOf(newKeyOf(newLines.at(nth)));
    if (old >= 0) isReplaced[old] = 1;
  }
  const removed = oldKeys.sort((nth) => isReplaced[nth] === 0);
  const changed = oldKeys.size - removed.length;

  function* listPatch(): Generator<string> {
    for (const nth of removed) yield `-${oldKeys.at(nth)}`;
    for (const nth of written) yield newLines.at(nth);
  }
  const header = { from: before.full.sha256, previous: before.patch };
  const source = haveSameColumns(before, after) && (await packRows(header, listPatch()));
  return {
    added: written.length - changed,
    changed,
    removed: removed.length,
    patch: source ? { ...describeBlob(source), source } : null,
  };
}

function createKeyReader({ columns, key }: TableSchema): (line: string) => string {
  const places = key.map((name) => columns.findIndex((column) => column.name === name));
  return (line) => {
    const row = parseJson(line.slice(1)) as readonly Value[];
    return formatValues(places.map((nth) => row[nth] ?? null));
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
    const oldBlob = before && (await readRows(app, before));
    const newBlob = await readRows(app, list);
    if (!before || !oldBlob || !newBlob) return { ...list, patch: null };
    const newLines = new LineSet();
    for await (const line of unpackRows(newBlob)) newLines.add(line);
    const { patch } = await compareLists(before, oldBlob, list, newLines);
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
