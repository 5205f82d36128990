import { isDeepStrictEqual } from "node:util";
import { type Output, printNote, UsageError } from "../../cli/command.ts";
import type { CsvFormat } from "../../cli/tables/csv-flags.ts";
import { readCsv } from "../../cli/tables/read-csv.ts";
import { RowSpool } from "../../cli/tables/row-spool.ts";
import { placeOf, type Source } from "../../cli/tables/source.ts";
import { loadSqliteWasm } from "../../core/store/engine/sqlite-wasm.ts";
import { count } from "../../platform/text/count.ts";
import {
  describeBlob,
  type List,
  type Release,
  type ReleaseTable,
  ROWS_BYTES_MAX,
} from "../../protocol/apps/release.ts";
import { packRows } from "../../protocol/apps/rows-blob.ts";
import { ruleMatches } from "../../protocol/documents/desired-state.ts";
import { ANY_ARCHITECTURE } from "../apps/contents.ts";
import type { PublishedApp } from "../apps/published-app.ts";
import { Session } from "../apps/session.ts";
import { type Proposal, planRelease, readBaseline, type ShipRequest, ship } from "../apps/ship.ts";
import { compareLists, findList, findTable, haveSameColumns, readRows } from "../apps/table-lists.ts";
import type { Upload } from "../fleet/registry.ts";
import { claimTables, ownerOf, type TableClaim } from "./owners.ts";
import { readPostgres } from "./read-postgres.ts";
import { toList } from "./table-lines.ts";
import { describeSchema, inferLayout, type Layout, readSchemas } from "./table-schema.ts";

/** The commands that make a release of tables. It is the current release, with some of its lists replaced or removed. */

/** A change to one list. */
interface Edit {
  readonly table: string;
  /** Null to remove the list. */
  readonly list: List | null;
  readonly uploads: readonly Upload[];
  /** Empty if nothing changes. */
  readonly changes: readonly string[];
}

/** A change to the lists for the sites that match `conditions`. */
export interface ListRequest extends ShipRequest {
  readonly conditions: List["for"];
}

export interface PublishTablesRequest extends ListRequest, TableClaim {
  /** A CSV file or a query for each table. */
  readonly inputs: readonly string[];
  readonly origin:
    | { readonly kind: "csv"; readonly format: CsvFormat }
    | { readonly kind: "postgres"; readonly url: string };
  readonly schemaFile: string | undefined;
  /** True to accept the loss of most rows, of a column, or of the current release. */
  readonly isForced: boolean;
}

export interface RemoveTableRequest extends ListRequest {
  readonly table: string;
}

export async function publishTables(request: PublishTablesRequest): Promise<Output> {
  const { tables, conditions, schemaFile, isForced } = request;
  const schemas = schemaFile === undefined ? null : readSchemas(schemaFile, await loadSqliteWasm());
  const undeclared = tables.find((table) => schemas?.has(table.toLowerCase()) === false);
  if (undeclared !== undefined) throw new UsageError(`${schemaFile} has no CREATE TABLE ${undeclared}`);
  using spools = new DisposableStack();
  const sources = await readSources(request, () => spools.use(new RowSpool(ROWS_BYTES_MAX)));

  await using session = await Session.connect(request.access);
  const claim = await claimTables(session, request);
  const { app } = claim;
  const current = await readBaseline(app, request);
  if (!isForced) assertReadable(app, current);
  const known = await app.sites();
  const unknown = [conditions["site"] ?? []].flat().find((site) => !known.has(String(site)));
  if (unknown !== undefined) throw new UsageError(`--for: the fleet has no site ${JSON.stringify(unknown)}`);
  await warnIfUnmatched(session, conditions);

  const edits: Edit[] = [];
  for (const [nth, source] of sources.entries()) {
    const table = tables[nth] ?? "";
    const before = findList(findTable(current?.tables, table), conditions);
    if (before === undefined && !isDefault(conditions))
      throw new UsageError(
        `${table} has no list for the other sites. Publish one without --for first. It may have only a header`,
      );
    const declared = schemas?.get(table.toLowerCase());
    edits.push(await replaceList(app, { table, source, conditions, before, declared, isForced }));
  }
  const description = [...new Set(sources.map(({ title }) => title))].join(", ");
  const proposal = proposeEdits(current, edits, conditions, description);
  return await ship(session, await planRelease(claim, proposal, request));
}

async function readSources(
  { inputs, origin }: PublishTablesRequest,
  openSpool: () => RowSpool,
): Promise<readonly Source[]> {
  if (origin.kind === "postgres") return readPostgres(origin.url, inputs, openSpool);
  const sources: Source[] = [];
  for (const path of inputs) {
    const source = await readCsv({ path, format: origin.format }, openSpool());
    printNote(source.notes);
    sources.push(source);
  }
  return sources;
}

/** Removes a table from the sites, or with conditions one of its lists. */
export async function removeTable(request: RemoveTableRequest): Promise<Output> {
  const { table, conditions } = request;
  await using session = await Session.connect(request.access);
  const app = await session.open(ownerOf(session, table));
  const current = await readBaseline(app, request);
  assertReadable(app, current);
  const lists = findTable(current?.tables, table)?.lists ?? [];
  if (!lists.some((list) => isDeepStrictEqual(list.for, conditions)))
    throw new UsageError(
      `There is no ${titleOf(table, conditions)}. The published lists are: ${lists.map((list) => titleOf(table, list.for)).join("; ") || "none"}`,
    );
  const change = `removed ${titleOf(table, conditions)}`;
  const edit = { table, list: null, uploads: [], changes: [change] };
  const proposal = proposeEdits(current, [edit], conditions, change);
  return await ship(session, await planRelease({ app, entries: {} }, proposal, request));
}

interface Replacement {
  readonly table: string;
  readonly source: Source;
  readonly conditions: List["for"];
  /** The list that these sites have now. */
  readonly before: List | undefined;
  readonly declared: Layout | undefined;
  readonly isForced: boolean;
}

async function replaceList(
  app: PublishedApp,
  { table, source, conditions, before, declared, isForced }: Replacement,
): Promise<Edit> {
  const title = titleOf(table, conditions);
  const oldBlob = before && (await readRows(app, before));
  const { schema, lines } = toList(table, source, declared ?? (await inferLayout(source, before, oldBlob)));
  // A registry does not replace a blob that it has damaged, so the same rows need another hash.
  const header = { ...schema, ...(before && !oldBlob && { replaces: before.full.sha256 }) };
  const blob = await packRows(header, lines);
  const full = { ...describeBlob(blob), source: blob };
  const difference = before && oldBlob && (await compareLists(before, oldBlob, schema, lines));
  if (before && !isForced) {
    const lost = difference ? difference.removed : before.rows - lines.size;
    const dropped = before.columns.find(({ name }) => placeOf(schema, name) < 0);
    const loss =
      lost > before.rows / 2
        ? `${lost} of its ${count(before.rows, "row")}`
        : dropped && `its column ${dropped.name}`;
    if (loss)
      throw new UsageError(
        `With ${source.title}, ${title} would lose ${loss}. If you want that, pass --force`,
      );
  }
  const columns =
    before && describeSchema(before) === describeSchema(schema)
      ? []
      : [`${title} has the columns ${describeSchema(schema)}`];
  const { added = 0, changed = 0, removed = 0, patch = null } = difference ?? {};
  if (before && difference && added + changed + removed + columns.length === 0) {
    const changes = isDeepStrictEqual(before.for, conditions)
      ? []
      : [`${title}: the same rows as the other sites`];
    return { table, list: { ...before, for: conditions }, uploads: [], changes };
  }
  const counts = difference ? ` (${added} added, ${changed} changed, ${removed} removed)` : "";
  return {
    table,
    list: { for: conditions, ...schema, rows: lines.size, full, patch },
    uploads: patch ? [full, patch] : [full],
    changes: [`${title}: ${count(lines.size, "row")}${counts}`, ...columns],
  };
}

function proposeEdits(
  current: Release | null,
  edits: readonly Edit[],
  conditions: List["for"],
  description: string,
): Proposal {
  let tables = current?.tables ?? [];
  for (const { table: name, list } of edits) {
    const table = findTable(tables, name) ?? { name, lists: [] };
    const old = table.lists.find((each) => isDeepStrictEqual(each.for, conditions));
    const lists = list === null && isDefault(conditions) ? [] : replace(table.lists, old, list);
    tables = replace(tables, table, lists.length > 0 ? { name: table.name, lists } : null);
  }
  for (const { table, list } of edits)
    for (const other of findTable(tables, table)?.lists ?? [])
      if (list && !haveSameColumns(list, other))
        printNote(`Warning: ${titleOf(table, other.for)} has other columns: ${describeSchema(other)}.`);
  const fetched = edits.flatMap(({ list, uploads }) =>
    list && uploads.length > 0 ? Math.min(list.full.bytes, list.patch?.bytes ?? Infinity) : [],
  );
  const summarize = (some: readonly ReleaseTable[]) =>
    some.map(({ name, lists }) => [name, lists.map((list) => [list.for, list.full.sha256])]);
  return {
    contents: { objects: [], images: [], tables, siteValues: {}, timeoutS: 1 },
    description,
    uploads: edits.flatMap(({ uploads }) => uploads),
    changes: edits.flatMap(({ changes }) => changes),
    isSameAs: (other) => isDeepStrictEqual(summarize(other.tables), summarize(tables)),
    countFetched: (ownBytes) => ({
      [ANY_ARCHITECTURE]: fetched.reduce((sum, bytes) => sum + bytes, ownBytes),
    }),
  };
}

/** Puts `next` in the place of `old`, or at the end if that is not among the items. Null removes `old`. */
function replace<T extends object>(items: readonly T[], old: T | undefined, next: T | null): readonly T[] {
  const nth = old === undefined ? -1 : items.indexOf(old);
  return items.toSpliced(nth < 0 ? items.length : nth, 1, ...(next === null ? [] : [next]));
}

/** A release that is made without the current one would silently remove the tables and the lists that the command does not name. */
function assertReadable({ name, document }: PublishedApp, current: Release | null): void {
  if (current !== null || document.all.release === null) return;
  throw new UsageError(
    `The registry has lost the current release of ${name}. Publish all of its tables again with --force, and then the lists that need --for`,
  );
}

/** It is no error, since a list may be published before its sites get their label. A team cannot read the labels. */
async function warnIfUnmatched({ broker, publisher }: Session, conditions: List["for"]): Promise<void> {
  if (isDefault(conditions) || publisher.app !== null) return;
  const { fleet } = publisher.fleet;
  const documents = await broker.documents(broker.sites);
  const matches = (site: string) =>
    ruleMatches({ for: conditions, set: {} }, { fleet, site, node: null }, documents.get(site)?.labels ?? {});
  if (!broker.sites.some(matches))
    printNote(
      `Warning: no site matches --for ${describeConditions(conditions)}. Check the spelling, or give the sites that label.`,
    );
}

function isDefault(conditions: List["for"]): boolean {
  return Object.keys(conditions).length === 0;
}

function titleOf(table: string, conditions: List["for"]): string {
  return isDefault(conditions) ? table : `${table} for ${describeConditions(conditions)}`;
}

function describeConditions(conditions: List["for"]): string {
  return Object.entries(conditions)
    .map(([name, values]) => `${name}=${values}`)
    .join(" ");
}
