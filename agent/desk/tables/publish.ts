import { isDeepStrictEqual } from "node:util";
import {
  type FlagSpec,
  type ParsedArguments,
  printNote,
  refuseFlags,
  UsageError,
} from "../../cli/command.ts";
import { CSV_FLAGS, parseCsvFormat } from "../../cli/tables/csv-flags.ts";
import { readCsv } from "../../cli/tables/read-csv.ts";
import { RowSpool } from "../../cli/tables/row-spool.ts";
import { placeOf, type Source } from "../../cli/tables/source.ts";
import { parse } from "../../core/config/schema.ts";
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
import { CONDITIONS } from "../../protocol/documents/fleet-document.ts";
import { ANY_ARCHITECTURE } from "../apps/contents.ts";
import type { PublishedApp } from "../apps/published-app.ts";
import type { Session } from "../apps/session.ts";
import { type Proposal, ship } from "../apps/ship.ts";
import { compareLists, findList, findTable, haveSameColumns, readLines } from "../apps/table-lists.ts";
import { parseShares } from "../fleet/publish.ts";
import type { Upload } from "../fleet/registry.ts";
import { claimTables, ownerOf } from "./owners.ts";
import { readPostgres } from "./read-postgres.ts";
import { toList } from "./table-lines.ts";
import { describeSchema, inferLayout, type Layout, readSchemas } from "./table-schema.ts";

/** The commands that make a release of tables. It is the current release, with some of its lists replaced or removed. */

export const FOR_FLAG: FlagSpec = {
  name: "for",
  placeholder: "LABEL=VALUE",
  isList: true,
  doc: "the list is only for the sites with this label, or with site=ID; commas separate alternatives; repeatable",
};

/** A change to one list. */
interface Edit {
  readonly table: string;
  /** Null to remove the list. */
  readonly list: List | null;
  readonly uploads: readonly Upload[];
  /** Empty if nothing changes. */
  readonly changes: readonly string[];
}

/** Publishes the tables that the operands name, each followed by its source. Resolves with the exit code. */
export async function publish(args: ParsedArguments): Promise<number> {
  const conditions = readConditions(args);
  const schemaPath = args.text("schema");
  const tables = args.operands.filter((_, nth) => nth % 2 === 0);
  const inputs = args.operands.filter((_, nth) => nth % 2 === 1);
  if (tables.length > inputs.length)
    throw new UsageError(
      `Name a ${args.has("from") ? "query" : "CSV file"} after the table ${tables.at(-1)}`,
    );
  const schemas = schemaPath === undefined ? null : readSchemas(schemaPath, await loadSqliteWasm());
  const undeclared = tables.find((table) => schemas?.has(table.toLowerCase()) === false);
  if (undeclared !== undefined) throw new UsageError(`${schemaPath} has no CREATE TABLE ${undeclared}`);
  using spools = new DisposableStack();
  const sources = await readSources(args, inputs, () => spools.use(new RowSpool(ROWS_BYTES_MAX)));
  return await ship(args, readShares(args), async (session) => {
    const { app, entries } = await claimTables(session, tables, args);
    const propose = async (current: Release | null): Promise<Proposal> => {
      assertReadable(app, current, args);
      const known = await app.sites();
      const unknown = [conditions["site"] ?? []].flat().find((site) => !known.has(String(site)));
      if (unknown !== undefined)
        throw new UsageError(`--for: the fleet has no site ${JSON.stringify(unknown)}`);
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
        edits.push(
          await replaceList(app, {
            table,
            source,
            conditions,
            before,
            declared,
            isForced: args.has("force"),
          }),
        );
      }
      return proposeEdits(
        current,
        edits,
        conditions,
        [...new Set(sources.map(({ title }) => title))].join(", "),
      );
    };
    return { app, entries, propose };
  });
}

async function readSources(
  args: ParsedArguments,
  inputs: readonly string[],
  openSpool: () => RowSpool,
): Promise<readonly Source[]> {
  const from = args.text("from");
  if (from !== undefined) {
    refuseFlags(
      args,
      CSV_FLAGS.map(({ name }) => name),
      "a query",
    );
    return readPostgres(from, inputs, openSpool);
  }
  const format = parseCsvFormat(args);
  const sources: Source[] = [];
  for (const path of inputs) {
    const source = await readCsv({ path, format }, openSpool());
    printNote(source.notes);
    sources.push(source);
  }
  return sources;
}

/** Removes a table from the sites, or with `--for` one of its lists. Resolves with the exit code. */
export function removeTable(args: ParsedArguments): Promise<number> {
  const table = args.operand;
  const conditions = readConditions(args);
  return ship(args, null, async (session) => {
    const app = await session.open(ownerOf(session, table));
    const propose = async (current: Release | null): Promise<Proposal> => {
      assertReadable(app, current, args);
      const lists = findTable(current?.tables, table)?.lists ?? [];
      if (!lists.some((list) => isDeepStrictEqual(list.for, conditions)))
        throw new UsageError(
          `There is no ${titleOf(table, conditions)}. The published lists are: ${lists.map((list) => titleOf(table, list.for)).join("; ") || "none"}`,
        );
      const change = `removed ${titleOf(table, conditions)}`;
      return proposeEdits(
        current,
        [{ table, list: null, uploads: [], changes: [change] }],
        conditions,
        change,
      );
    };
    return { app, entries: {}, propose };
  });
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
  const oldLines = before && (await readLines(app, before));
  const { schema, lines } = toList(table, source, declared ?? inferLayout(source, before, oldLines ?? []));
  // A registry does not replace a blob that it has damaged, so the same rows need another hash.
  const blob = packRows({ ...schema, ...(before && !oldLines && { replaces: before.full.sha256 }) }, lines);
  const full = { ...describeBlob(blob), source: blob };
  const difference = before && oldLines && compareLists(before, oldLines, schema, lines);
  if (before && !isForced) {
    const lost = difference ? difference.removed : before.rows - lines.length;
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
    list: { for: conditions, ...schema, rows: lines.length, full, patch },
    uploads: patch ? [full, patch] : [full],
    changes: [`${title}: ${count(lines.length, "row")}${counts}`, ...columns],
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
function assertReadable(
  { name, document }: PublishedApp,
  current: Release | null,
  args: ParsedArguments,
): void {
  if (current !== null || document.all.release === null || args.has("force")) return;
  throw new UsageError(
    `The registry has lost the current release of ${name}. Publish all of its tables again with --force, and then the lists that need --for`,
  );
}

/** Unlike an app, a table goes to all sites at once by default. A site cannot tell a wrong price, so a soak would show nothing. */
function readShares(args: ParsedArguments): readonly number[] | null {
  if (args.has("steps")) return parseShares(args);
  return args.has("pilots") ? [] : null;
}

function readConditions(args: ParsedArguments): List["for"] {
  const labels = new Map<string, readonly string[]>();
  for (const text of args.list(FOR_FLAG.name)) {
    const [, name = "", values = ""] = /^([^=]+)=(.+)$/.exec(text) ?? [];
    if (["", "node", "arch", "share"].includes(name))
      throw new UsageError(
        `--for: found ${JSON.stringify(text)}, but it must be like region=north or site=0421`,
      );
    // A site has one value for a label, so a second one can only be an alternative.
    labels.set(name, [...new Set([...(labels.get(name) ?? []), ...values.split(",")])].sort());
  }
  return parse(CONDITIONS, Object.fromEntries(labels), (faults) => new UsageError(`--for: ${faults}`));
}

/** It is no error, since a list may be published before its sites get their label. A team cannot read the labels. */
async function warnIfUnmatched({ broker, shipper }: Session, conditions: List["for"]): Promise<void> {
  if (isDefault(conditions) || shipper.app !== null) return;
  const { fleet } = shipper.fleet;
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
