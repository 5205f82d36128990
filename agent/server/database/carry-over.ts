import { quoteName } from "../../core/store/sql/sql-tokens.ts";
import { invariant } from "../../platform/invariant.ts";
import { fromCell, isMisfit, OWN_COLUMNS, tableNameOf } from "./columns/columns.ts";
import { isRichType } from "./columns/rich-types.ts";
import { Layout } from "./columns/site-schema.ts";
import type { Cells, ColumnType, Transaction } from "./database.ts";
import { PAGE_ROWS } from "./history.ts";
import { setCell } from "./large-values/large-cells.ts";
import { omittedIn } from "./large-values/omitted.ts";
import { MIGRATIONS } from "./migrations.ts";
import type { OfficeStore } from "./office-store.ts";
import { SiteStream } from "./site-stream.ts";
import { FleetTable } from "./tables/fleet-table.ts";
import { defineTable, isAt } from "./tables/sql-table.ts";

/** Copies head office's data from SQLite to PostgreSQL. The sites could send only the rows that they still have. */

interface Ends {
  readonly from: Transaction;
  readonly to: Transaction;
  readonly now: string;
}

/** True if no site has sent a batch to this database. */
export async function isUnused({ query }: Transaction): Promise<boolean> {
  return (await query("SELECT 1 FROM trivet_stream LIMIT 1")).length === 0;
}

/** Copies everything in one transaction. Resolves with false, and copies nothing, unless `postgres` is unused. Rejects like `OfficeStore`. */
export function carryOver(sqlite: OfficeStore, postgres: OfficeStore): Promise<boolean> {
  return postgres.transaction(async (to, now) => {
    await to.lockSchema();
    // Another collector must not store a first batch meanwhile.
    await to.query("LOCK TABLE trivet_stream IN EXCLUSIVE MODE");
    if (!(await isUnused(to))) return false;
    await sqlite.transaction(async (from) => {
      for (const [month] of await from.query("SELECT DISTINCT substr(received_at, 1, 7) FROM trivet_message"))
        for (const sql of to.dialect.prepareMonth(new Date(`${month}`))) await to.query(sql);
      for (const table of new Set(MIGRATIONS.flatMap(({ adds }) => Object.keys(adds))))
        await copyOwnTable({ from, to, now }, table);
      const sites = (await from.query("SELECT site FROM trivet_stream")).map(([site]) => `${site}`);
      const declared = await readRichTypes(from, sites);
      for (const table of await FleetTable.all({ transaction: from, now, onWritten: () => undefined }))
        await copySiteTable({ from, to, now }, table, sites, declared);
    });
    return true;
  });
}

async function copyOwnTable({ from, to }: Ends, table: string): Promise<void> {
  const names = MIGRATIONS.flatMap(({ adds }) => adds[table]?.split(" ") ?? []);
  const types = await to.columnsOf(table);
  const isJson = (name: string): boolean => types?.get(name) === "json";
  const cellOf = (name: string): string => `c${names.indexOf(name)}`;
  const cells = names.map((name) => {
    if (isJson(name)) return to.dialect.toJson(cellOf(name));
    if (name !== "bytes" || !isJson("payload")) return cellOf(name);
    // PostgreSQL refuses some JSON that SQLite takes. Such a message keeps its bytes.
    const payload = cellOf("payload");
    return `coalesce(${cellOf(name)}, CASE WHEN ${to.dialect.toJson(payload)} IS NULL THEN ${to.dialect.toBytes(payload)} END)`;
  });
  const pageRows = table === "trivet_old_value" ? 1 : PAGE_ROWS;
  // The reports of a collector that has run here before.
  await to.query(`DELETE FROM ${table}`);
  for (let after: Cells[number] | undefined = "0"; after !== undefined;) {
    const page = await from.query(
      `SELECT rowid, ${names} FROM ${table} WHERE rowid > ${after} ORDER BY rowid LIMIT ${pageRows}`,
    );
    await to.queryEach(
      (v) => `INSERT INTO ${table} (${names}) OVERRIDING SYSTEM VALUE SELECT ${cells} FROM ${v}`,
      names.map((name) => (isJson(name) ? "text" : (types?.get(name) ?? "text"))),
      page.map((row) => row.slice(1)),
    );
    after = page.at(-1)?.[0];
  }
  if (names[0] === "id")
    await to.query(`SELECT setval(pg_get_serial_sequence('${table}', 'id'), max(id)) FROM ${table}`);
}

/** Resolves with the types that the sites have declared and SQLite lacks, by `TABLE.COLUMN`. */
async function readRichTypes(
  from: Transaction,
  sites: readonly string[],
): Promise<ReadonlyMap<string, ColumnType>> {
  const declared = new Map<string, ColumnType>();
  // One site at a time, because a large fleet has too many states for the memory.
  for (const site of sites)
    for (const { table, schema } of (await SiteStream.read(from, [site])).get(site)?.tables ?? [])
      for (const [column, type] of Layout.of(schema).types)
        declared.getOrInsert(`${tableNameOf(table)}.${column}`, type);
  return new Map([...declared].filter(([, type]) => isRichType(type)));
}

async function copySiteTable(
  ends: Ends,
  source: FleetTable,
  sites: readonly string[],
  declared: ReadonlyMap<string, ColumnType>,
): Promise<void> {
  const { from, to, now } = ends;
  const { name } = source;
  const types = new Map<string, ColumnType>();
  for (const [column, stored] of (await from.columnsOf(name)) ?? []) {
    const rich = declared.get(`${name}.${column}`);
    const isRich = rich && stored && from.dialect.types[rich] === from.dialect.types[stored];
    if (stored) types.set(column, isRich ? rich : stored);
  }
  for (const [column, type] of Object.entries(OWN_COLUMNS)) types.set(column, type);
  await to.query(`CREATE TABLE ${defineTable(to, name, types)}`);
  const target = await FleetTable.open({ transaction: to, now, onWritten: () => undefined }, name);
  invariant(target instanceof FleetTable, "a new table is missing");
  for (const site of sites) {
    if (await copyRows(ends, source, target, site)) continue;
    // A snapshot reports the values that do not fit their new types.
    const streams = [...(await SiteStream.read(to, [site])).values()];
    for (const state of streams.flatMap(({ tables }) => tables))
      state.isStale ||= tableNameOf(state.table) === name;
    await SiteStream.save(to, streams, now);
  }
}

/** Resolves with true if all values fit their columns. */
async function copyRows(
  { from }: Ends,
  source: FleetTable,
  target: FleetTable,
  site: string,
): Promise<boolean> {
  let fits = true;
  const onMisfit = (): void => {
    fits = false;
  };
  for await (const rows of source.pages(site, "true")) {
    await target.put(rows);
    for (const row of rows) {
      for (const [column, value] of row.values)
        if (isMisfit(value, target.typeOf(column) ?? "text")) onMisfit();
      for (const column of omittedIn(row).filter((each) => source.typeOf(each))) {
        const place = [row.key, row.born] as const;
        const [[cell = null] = []] = await from.query(
          `SELECT ${quoteName(column)} FROM ${source.sqlName} WHERE ${isAt(site, place)}`,
        );
        if (cell !== null) await setCell(target, { site, onMisfit }, place, column, fromCell(cell, "text"));
      }
    }
  }
  return fits;
}
