import { type FlagSpec, type ParsedArguments, UsageError } from "../../cli/command.ts";
import { didYouMean } from "../../core/config/config-error.ts";
import { parse } from "../../core/config/schema.ts";
import { count } from "../../platform/text/count.ts";
import { type CatalogEntry, TABLE_NAME } from "../../protocol/apps/catalog.ts";
import { describeSites } from "../../server/fleet/describe-sites.ts";
import { knownFleet } from "../../server/fleet/fleet-file.ts";
import { findEntry } from "../apps/deploy.ts";
import { key } from "../apps/keys.ts";
import { type Session, withSession } from "../apps/session.ts";
import type { Shipment } from "../apps/ship.ts";
import { asOperator } from "../apps/shipper.ts";
import { findTable } from "../apps/table-lists.ts";
import { artifactKeyFlag } from "../fleet/directory/secrets.ts";

/**
 * Tables are published by an app whose releases hold nothing else. Tables that are published together share that app, and so switch together.
 * It is named after the first of them, as in `table-product`.
 */

export const TAKE_OVER_FLAG: FlagSpec = {
  name: "take-over",
  doc: "replace the sites' own tables with these names; a site keeps its rows in TABLE_before_takeover",
};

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

/** Turns a command whose first operand is an app into one whose first operand is a table. */
export function byTable<T>(run: (args: ParsedArguments) => Promise<T>): typeof run {
  return async (args) =>
    run(forApp(args, await withSession(args, async (session) => ownerOf(session, args.operand))));
}

function forApp(args: ParsedArguments, app: string): ParsedArguments {
  return { ...args, operand: app, operands: args.operands.with(0, app) };
}

/**
 * Opens the app that publishes `tables`, with the entries that make the catalog say so. Only the operator can add a table. Rejects with a
 * `UsageError`.
 */
export async function claimTables(
  session: Session,
  given: readonly string[],
  args: ParsedArguments,
): Promise<Omit<Shipment, "propose">> {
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
  const name = session.shipper.app ?? owners.find(Boolean) ?? `table-${tables[0]?.replaceAll("_", "-")}`;
  const added = tables.filter((_, nth) => owners[nth] !== name);
  const before = session.catalog?.apps[name]?.takesOver ?? [];
  const taken = args.has(TAKE_OVER_FLAG.name) ? tables.filter((table) => !before.includes(table)) : [];
  if (added.length + taken.length === 0) return { app: await session.open(name), entries: {} };
  if (session.shipper.app !== null)
    throw new UsageError(
      `This key may not ${added[0] ? `publish ${added[0]}` : "take over a table"}. The operator allows that with trivet table key`,
    );

  const known = findEntry(session, name, args);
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

/** Makes or revokes the key of a team that publishes the tables that the operands name. They need not exist yet. */
export async function keyForTables(args: ParsedArguments): Promise<void> {
  const claim = async (session: Session): Promise<string> => {
    if (args.has("revoke")) return ownerOf(session, args.operand);
    const { app, entries } = await claimTables(session, args.operands, args);
    if (Object.keys(entries).length > 0) await session.publishCatalog(entries);
    return app.name;
  };
  return key(
    forApp(
      args,
      await withSession(args, claim, asOperator(knownFleet(), artifactKeyFlag().read(args.text("key")))),
    ),
  );
}
