import { isDeepStrictEqual } from "node:util";
import type { SqlService } from "../../../core/datastore/sql-service.ts";
import { asciiLowerCase, quoteName } from "../../../core/store/sql/sql-tokens.ts";
import { isTrivetError } from "../../../platform/trivet-error.ts";
import { type List, REMOVED_AT, releaseFailed } from "../../../protocol/apps/release.ts";
import { type Comparison, compareRows, hasRow, isOutdated } from "./compare-rows.ts";
import { type FoundTable, findTable } from "./found-table.ts";
import { defineGuards, dropGuards, isInEffect, type WantedTable } from "./guards.ts";
import { internal, type Step, transact } from "./internal-sql.ts";
import { findProbes } from "./probes.ts";
import type { TableCopy } from "./table-copy.ts";

/**
 * The SQL that makes the tables that apps see equal to their copies. Usually a table is changed in place, and only in the rows that differ,
 * so a capture reports just those. No row is deleted from a table to which a foreign key refers, and no key is written. SQLite therefore
 * never has to look at the sales, however many there are, and no cascade can reach them. `compareRows` finds those rows beforehand, so
 * the time for which sales wait grows only with their number.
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

interface Update extends Plan {
  readonly list: List;
  /** The result of `compareRows`. Null if the switch goes through all rows itself. */
  readonly keysFence: Step | null;
}

export interface SwitchOptions {
  /** True to compare also the tables whose guards say that they are up to date. */
  readonly isThorough: boolean;
  /** Called after the comparison, which may take long. It throws to give up the switch. */
  readonly assertWanted: () => void;
}

/** Switches all `tables` in one transaction. Rejects like `transact`. */
export async function switchTables(
  sql: Pick<SqlService, "execute" | "query">,
  tables: readonly TableSwitch[],
  { isThorough, assertWanted }: SwitchOptions,
): Promise<void> {
  const plans: Plan[] = [];
  for (const table of tables) plans.push({ ...table, found: await findTable(sql, table.name) });
  const removed = plans.filter(({ list }) => list === null);
  const changed: Update[] = [];
  for (const { list, ...rest } of plans) {
    if (list === null) continue;
    const plan = { ...rest, list };
    if (!isThorough && isInEffect(plan, plan.found.guards)) continue;
    changed.push({ ...plan, keysFence: canCompare(plan) ? await compareRows(sql, plan) : null });
  }
  const changesColumns =
    removed.some((plan) => !isInEffect(plan, plan.found.guards)) ||
    changed.some(
      ({ name, list, found }) => found.definition !== null && found.definition !== defineTable(name, list),
    );
  const switching = [...removed, ...changed].map(({ name }) => name);
  const probes = changesColumns ? await findProbes(sql, switching) : [];
  const run = (rebuilds: (plan: Update) => boolean) =>
    transact(sql, [
      // Foreign keys are off during a rebuild, and are all checked at the end. Either PRAGMA gives the write a migration's time limit.
      internal(changed.some(rebuilds) ? "PRAGMA foreign_keys = OFF" : "PRAGMA defer_foreign_keys = ON"),
      ...plans.map(({ copy, found }) => copy.fence(found.isUnchanged)),
      ...changed.flatMap(({ keysFence }) => keysFence ?? []),
      ...removed.flatMap(remove),
      ...changed.flatMap((plan) => update(plan, rebuilds(plan))),
      ...plans.map(({ copy }) => internal(`DROP TABLE IF EXISTS ${copy.changedKeys}`)),
      ...probes,
    ]);
  if (plans.length === 0) return;
  assertWanted();
  await run(mustRebuild).catch((error: unknown) => {
    // SQLite checks a unique index after each row, so two rows cannot swap their values in place.
    if (!isTrivetError(error, "release-failed") || !error.message.includes("UNIQUE")) throw error;
    return run((plan) => mustRebuild(plan) || plan.found.indexes.length > 0);
  });
}

function mustRebuild({ name, list, found }: Comparison): boolean {
  if (found.definition === null) return false;
  return found.definition !== defineTable(name, list) || found.guards.length === 0 || found.hasOtherParentKey;
}

/** A trigger that writes to the table may change any row, so the switch has to check them all. */
function canCompare(plan: Comparison): boolean {
  return plan.found.definition !== null && !mustRebuild(plan) && !plan.found.isWrittenByTrigger;
}

function update(plan: Update, isRebuilt: boolean): readonly Step[] {
  const { name, list, copy, found } = plan;
  const table = quoteName(name);
  const columns = list.columns.map((column) => quoteName(column.name));
  const key = list.key.map(quoteName);
  const mayDiffer = plan.keysFence && !isRebuilt ? `(${key}) IN (SELECT * FROM ${copy.changedKeys})` : "1";
  const others = columns.filter((column) => !key.includes(column));
  const own = [...others, REMOVED_AT];
  const next = [...others.map((each) => `excluded.${each}`), "NULL"];
  const expected = `SELECT count(*), 0 FROM ${copy.name} WHERE ${mayDiffer}`;
  const actual = `SELECT total(${REMOVED_AT} IS NULL), total(${isOutdated(plan, "_row")}) FROM ${table} AS _row WHERE ${mayDiffer}`;
  const isRight = `(${actual}) = (${expected})`;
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
    removeRows(plan, `${mayDiffer} AND NOT ${hasRow(copy.name, key, table)}`),
    // Without a WHERE, SQLite would parse `ON` as part of a join. The alias lets a table be called `excluded`.
    internal(`INSERT INTO ${table} AS _old (${columns}) SELECT ${columns} FROM ${copy.name} WHERE ${mayDiffer}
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

/** The plus sign keeps SQLite from preferring an app's index on that column to the primary key. */
function removeRows({ name, found }: Plan, condition: string): Step {
  return internal(
    found.children.length === 0
      ? `DELETE FROM ${quoteName(name)} WHERE ${condition}`
      : `UPDATE ${quoteName(name)} SET ${REMOVED_AT} = datetime() WHERE +${REMOVED_AT} IS NULL AND ${condition}`,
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
