import { type Output, UsageError } from "../../cli/command.ts";
import { didYouMean } from "../../core/config/config-error.ts";
import { parse } from "../../core/config/schema.ts";
import { count } from "../../platform/text/count.ts";
import { type CatalogEntry, TABLE_NAME } from "../../protocol/apps/catalog.ts";
import { describeSites } from "../../server/fleet/describe-sites.ts";
import { findEntry } from "../apps/deploy.ts";
import { changeKey, connectAsOperator, type KeyRequest } from "../apps/keys.ts";
import { type AppRequest, Session } from "../apps/session.ts";
import type { Claim } from "../apps/ship.ts";
import { findTable } from "../apps/table-lists.ts";

/**
 * Tables are published by an app whose releases hold nothing else. Tables that are published together share that app, and so switch together.
 * It is named after the first of them, as in `table-product`.
 */

function findOwner({ catalog }: Session, table: string): string | undefined {
  return Object.entries(catalog?.apps ?? {}).find(([, { tables }]) =>
    tables?.includes(table.toLowerCase()),
  )?.[0];
}

/** Returns the app that publishes a table. Throws a `UsageError` if there is none. */
export function ownerOf(session: Session, table: string): string {
  const owner = findOwner(session, table);
  if (owner !== undefined) return owner;
  const known = session.names.flatMap((name) => session.catalog?.apps[name]?.tables ?? []);
  throw new UsageError(`Head office publishes no table ${table}${didYouMean(table, known)}`);
}

/** Takes a request that names a table in place of an app, and resolves with the same request for the app that publishes it. */
export async function forOwner<Request extends AppRequest>(request: Request): Promise<Request> {
  await using session = await Session.connect(request.access);
  return { ...request, app: ownerOf(session, request.app) };
}

export interface TableClaim {
  readonly tables: readonly string[];
  /** True to replace the sites' own tables with these names. */
  readonly takesOver: boolean;
}

/**
 * Opens the app that publishes `tables`, with the entries that make the catalog say so. Only the operator can add a table. Rejects with a
 * `UsageError`.
 */
export async function claimTables(
  session: Session,
  { tables: given, takesOver }: TableClaim,
): Promise<Claim> {
  const tables = given.map((table) => table.toLowerCase());
  for (const [nth, table] of tables.entries()) {
    parse(
      TABLE_NAME,
      table,
      (fault) =>
        new UsageError(
          `Cannot name a table ${JSON.stringify(given[nth])}: ${fault.replace("the content", "its name")}`,
        ),
    );
    if (tables.indexOf(table) < nth) throw new UsageError(`The table ${table} is named twice`);
  }
  const owners = tables.map((table) => findOwner(session, table));
  const name = session.publisher.app ?? owners.find(Boolean) ?? `table-${tables[0]?.replaceAll("_", "-")}`;
  const added = tables.filter((_, nth) => owners[nth] !== name);
  const before = session.catalog?.apps[name]?.takesOver ?? [];
  const taken = takesOver ? tables.filter((table) => !before.includes(table)) : [];
  if (added.length + taken.length === 0) return { app: await session.open(name), entries: {} };
  if (session.publisher.app !== null)
    throw new UsageError(
      `This key may not ${added[0] ? `publish ${added[0]}` : "take over a table"}. The operator allows that with trivet table key`,
    );

  const known = findEntry(session, name);
  if (session.names.includes(name) && !known.tables)
    throw new UsageError(
      `The table ${tables[0]} needs the name ${name}, which an app has. Name the table differently`,
    );
  const entries: Record<string, CatalogEntry> = {
    [name]: {
      ...known,
      tables: [...(known.tables ?? []), ...added],
      ...(taken.length > 0 && { takesOver: [...before, ...taken] }),
    },
  };
  for (const table of added) {
    const owner = findOwner(session, table);
    if (owner === undefined) continue;
    const other = await session.open(owner);
    const { release } = other.document.all;
    if (release && findTable((await other.readRelease(release))?.tables, table))
      throw new UsageError(
        `${table} is published by ${owner}, so it cannot switch together with the tables of ${name}. Publish it separately, or first run trivet table remove ${table}`,
      );
    entries[owner] = {
      ...other.entry,
      tables: other.entry.tables?.filter((each) => !added.includes(each)) ?? [],
    };
  }
  if (taken.length === 0) await refuseSitesTables(session, added);
  return { app: await session.open(name, entries[name]), entries };
}

async function refuseSitesTables({ broker }: Session, tables: readonly string[]): Promise<void> {
  const reports = [...(await broker.reports())];
  for (const table of tables) {
    const sites = reports.flatMap(([site, { report }]) => (report?.tables?.includes(table) ? site : []));
    if (sites.length > 0)
      throw new UsageError(
        `The table ${table} already exists at ${count(sites.length, "site")}: ${describeSites(sites)}. Choose another name, or pass --take-over`,
      );
  }
}

export interface TableKeyRequest extends Omit<KeyRequest, "app">, TableClaim {}

/** Makes or revokes the key of a team that publishes these tables. They need not exist yet. */
export async function changeTableKey(request: TableKeyRequest): Promise<Output> {
  return changeKey({ ...request, app: await claimForTeam(request) });
}

/** Resolves with the name of the app that publishes the tables. */
async function claimForTeam(request: TableKeyRequest): Promise<string> {
  await using session = await connectAsOperator(request.access);
  if (request.isRevocation) return ownerOf(session, request.tables[0] ?? "");
  const { app, entries } = await claimTables(session, request);
  if (Object.keys(entries).length > 0) await session.publishCatalog(entries);
  return app.name;
}
