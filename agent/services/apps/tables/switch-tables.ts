import { isDeepStrictEqual } from "node:util";
import type { SqlService } from "../../../core/datastore/sql-service.ts";
import { asciiLowerCase, quoteName } from "../../../core/store/sql/sql-tokens.ts";
import { isTrivetError } from "../../../platform/trivet-error.ts";
import { type List, REMOVED_AT, releaseFailed } from "../../../protocol/apps/release.ts";
import { type FoundTable, findTable } from "./found-table.ts";
import { defineGuards, dropGuards, isInEffect, type WantedTable } from "./guards.ts";
import { internal, type Step, transact } from "./internal-sql.ts";
import { findProbes } from "./probes.ts";
import type { TableCopy } from "./table-copy.ts";

/**
 * The SQL that makes the tables that apps see equal to their copies. Usually a table is changed in place, and only in the rows that differ,
 * so a capture reports just those. No row is deleted from a table to which a foreign key refers, and no key is written. SQLite therefore
 * never has to look at the sales, however many there are, and no cascade can reach them.
 */

const OLD_ROWS = "_trivet_old_rows";

export interface TableSwitch extends WantedTable {
  /** It has the rows of `list`. */
  readonly copy: TableCopy;
  /** True if the table may replace one in which the site has rows of its own. */
  readonly mayTakeOver: boolean;
}

interface Plan extends TableSwitch {
  readonly found: FoundTable;
}

/**
 * Switches all `tables` in one transaction. With `isThorough`, it also compares those whose guards say that they are up to date. Rejects like
 * `transact`.
 */
export async function switchTables(
  sql: Pick<SqlService, "execute" | "query">,
  tables: readonly TableSwitch[],
  { isThorough }: { readonly isThorough: boolean },
): Promise<void> {
  const plans: Plan[] = [];
  for (const table of tables) plans.push({ ...table, found: await findTable(sql, table.name) });
  const removed = plans.filter(({ list }) => list === null);
  const changed = plans.flatMap(({ list, ...plan }) =>
    list && (isThorough || !isInEffect({ ...plan, list }, plan.found.guards)) ? { ...plan, list } : [],
  );
  const changesColumns =
    removed.some((plan) => !isInEffect(plan, plan.found.guards)) ||
    changed.some(
      ({ name, list, found }) => found.definition !== null && found.definition !== defineTable(name, list),
    );
  const switching = [...removed, ...changed].map(({ name }) => name);
  const probes = changesColumns ? await findProbes(sql, switching) : [];
  const run = (rebuilds: (plan: Plan & { readonly list: List }) => boolean) =>
    transact(sql, [
      // Foreign keys are off during a rebuild, and are all checked at the end. Either PRAGMA gives the write a migration's time limit.
      internal(changed.some(rebuilds) ? "PRAGMA foreign_keys = OFF" : "PRAGMA defer_foreign_keys = ON"),
      ...plans.map(({ copy, found }) => copy.fence(found.isUnchanged)),
      ...removed.flatMap(remove),
      ...changed.flatMap((plan) => update(plan, plan.list, rebuilds(plan))),
      ...probes,
    ]);
  if (plans.length === 0) return;
  const mustRebuild = ({ name, list, found }: (typeof changed)[number]) =>
    found.definition !== null &&
    (found.definition !== defineTable(name, list) || found.guards.length === 0 || found.hasOtherParentKey);
  await run(mustRebuild).catch((error: unknown) => {
    // SQLite checks a unique index after each row, so two rows cannot swap their values in place.
    if (!isTrivetError(error, "release-failed") || !error.message.includes("UNIQUE")) throw error;
    return run((plan) => mustRebuild(plan) || plan.found.indexes.length > 0);
  });
}

function update(plan: Plan, list: List, isRebuilt: boolean): readonly Step[] {
  const { name, copy, found } = plan;
  const table = quoteName(name);
  const columns = list.columns.map((column) => quoteName(column.name));
  const key = list.key.map(quoteName);
  const isInCopy = (compared: readonly string[]) =>
    `EXISTS (SELECT 1 FROM ${copy.name} AS _new WHERE (${compared.map((each) => `_new.${each}`)}) IS (${compared.map((each) => `${table}.${each}`)}))`;
  const others = columns.filter((column) => !key.includes(column));
  const own = [...others, REMOVED_AT];
  const next = [...others.map((each) => `excluded.${each}`), "NULL"];
  const isRight = `(SELECT count(*) = ${list.rows} AND total(NOT ${isInCopy(columns)}) = 0 FROM ${table} WHERE ${REMOVED_AT} IS NULL)`;
  const addAll = (statements: readonly string[]) =>
    isRebuilt ? statements.map((sql) => ({ sql, parameters: [] })) : [];
  return [
    ...dropGuards(name),
    ...(found.definition === null
      ? [internal(defineTable(name, list))]
      : isRebuilt
        ? rebuild(plan, list)
        : []),
    ...addAll(found.triggers),
    removeRows(plan, `NOT ${isInCopy(key)}`),
    // Without a WHERE, SQLite would parse `ON` as part of a join. The alias lets a table be called `excluded`.
    internal(`INSERT INTO ${table} AS _old (${columns}) SELECT ${columns} FROM ${copy.name} WHERE 1
      ON CONFLICT (${key}) DO UPDATE SET (${own}) = (${next}) WHERE (${own}) IS NOT (${next})`),
    ...addAll([...found.indexes, ...defineUniques(plan, list)]),
    ...(found.triggers.length > 0
      ? [{ ...copy.fence(isRight), fault: `an app's trigger on ${name} changes its rows. Drop that trigger` }]
      : []),
    ...defineGuards(plan).map((guard) => internal(guard)),
  ];
}

/** A table stays, with its guards, while a foreign key refers to it. Without the copy, the site may drop them. */
function remove(plan: Plan): readonly Step[] {
  const { name, copy, found } = plan;
  if (isInEffect(plan, found.guards)) return copy.removal;
  if (found.children.length === 0) return [internal(`DROP TABLE ${quoteName(name)}`), ...copy.removal];
  return [
    ...dropGuards(name),
    removeRows(plan, "1"),
    ...defineGuards(plan).map((guard) => internal(guard)),
    ...copy.removal,
  ];
}

function removeRows({ name, found }: Plan, condition: string): Step {
  return internal(
    found.children.length === 0
      ? `DELETE FROM ${quoteName(name)} WHERE ${condition}`
      : `UPDATE ${quoteName(name)} SET ${REMOVED_AT} = datetime() WHERE ${REMOVED_AT} IS NULL AND ${condition}`,
  );
}

/** Creates the table anew with the rows that it has, since sales may refer to those. Throws `release-failed`. */
function rebuild(plan: Plan, list: List): readonly Step[] {
  const { name, found } = plan;
  const table = quoteName(name);
  const hasSameKey = isDeepStrictEqual(found.key, list.key.map(asciiLowerCase));
  if (!hasSameKey && found.children.length > 0)
    throw releaseFailed(
      `the primary key of ${name} cannot change, because a foreign key of ${found.children[0]} refers to it`,
    );
  const names = [...list.columns.map((column) => column.name), REMOVED_AT];
  const kept = names.filter((each) => found.columns.includes(asciiLowerCase(each))).map(quoteName);
  // A key that is one integer is the rowid, and cannot be anything else. Other tables keep their rowids, for a full-text index.
  const [rowid] = list.columns
    .filter((column) => column.type === "INTEGER" && isDeepStrictEqual(list.key, [column.name]))
    .map((column) => quoteName(column.name));
  const copied = rowid && kept.includes(rowid) ? kept : ["_rowid_", ...kept];
  const condition = rowid && kept.includes(rowid) ? `CAST(${rowid} AS INTEGER) = ${rowid}` : "1";
  return [
    ...(found.guards.length === 0 ? takeOver(plan) : []),
    internal(`CREATE TABLE ${OLD_ROWS} AS SELECT ${copied} FROM ${table} WHERE ${condition}`),
    internal(`DROP TABLE ${table}`),
    internal(defineTable(name, list)),
    internal(`INSERT OR IGNORE INTO ${table} (${copied}) SELECT * FROM ${OLD_ROWS}`),
    internal(`DROP TABLE ${OLD_ROWS}`),
  ];
}

/** An empty table, such as one that an app's migration has made, can always be replaced. */
function takeOver({ name, copy, mayTakeOver }: Plan): readonly Step[] {
  if (mayTakeOver)
    return [internal(`CREATE TABLE ${name}_before_takeover AS SELECT * FROM ${quoteName(name)}`)];
  const fault = `the site has its own table ${name}. To replace it, publish with --take-over`;
  return [{ ...copy.fence(`NOT EXISTS (SELECT 1 FROM ${quoteName(name)})`), fault }];
}

/** The UNIQUE constraints of a table that is taken over become indexes, which later releases keep. One goes if its column does. */
function defineUniques({ name, found }: Plan, { columns }: List): readonly string[] {
  const names = columns.map((column) => asciiLowerCase(column.name));
  return found.uniques
    .filter((unique) => unique.every((column) => names.includes(column)))
    .map(
      (unique, nth) =>
        `CREATE UNIQUE INDEX ${name}_kept_unique_${nth + 1} ON ${quoteName(name)} (${unique.map(quoteName)})`,
    );
}

function defineTable(name: string, { columns, key }: List): string {
  const definitions = columns.map(
    (column) => `${quoteName(column.name)} ${column.type}${key.includes(column.name) ? " NOT NULL" : ""}`,
  );
  return `CREATE TABLE ${quoteName(name)} (${definitions.join(", ")}, ${REMOVED_AT} TEXT, PRIMARY KEY (${key.map(quoteName).join(", ")}))`;
}
