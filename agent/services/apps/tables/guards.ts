import { type SqlService, selectRows } from "../../../core/datastore/sql-service.ts";
import { GUARD_PREFIX, readOnlyMessage } from "../../../core/store/data/published.ts";
import type { SqlStatement } from "../../../core/store/data/types.ts";
import { quoteName, quoteText } from "../../../core/store/sql/sql-tokens.ts";
import type { List } from "../../../protocol/apps/release.ts";
import { TIMEOUT_MS } from "../site/app-record.ts";
import { internal } from "./internal-sql.ts";

/**
 * A published table's guards are triggers that refuse every write. A comment in them says which list the table has. They go into a backup
 * together with the rows, so a restore shows in them.
 */

const EVENTS = ["insert", "update", "delete"];

/** A table as this site should have it. */
export interface WantedTable {
  readonly name: string;
  /** Null if the site should not have the table. */
  readonly list: List | null;
}

/** Returns the CREATE TRIGGER statements. */
export function defineGuards({ name, list }: WantedTable): readonly string[] {
  const table = name.toLowerCase();
  const body = `/* ${list?.full.sha256 ?? "removed"} */ SELECT RAISE(ABORT, ${quoteText(readOnlyMessage(table))});`;
  return EVENTS.map(
    (event) =>
      `CREATE TRIGGER ${nameOf(table, event)} BEFORE ${event.toUpperCase()} ON ${quoteName(table)} BEGIN ${body} END`,
  );
}

export function dropGuards(table: string): readonly SqlStatement[] {
  return EVENTS.map((event) => internal(`DROP TRIGGER IF EXISTS ${nameOf(table.toLowerCase(), event)}`));
}

/** True if `guards`, which are all that the table has, say that it is as it should be. */
export function isInEffect(table: WantedTable, guards: readonly string[]): boolean {
  return (
    (table.list === null && guards.length === 0) ||
    defineGuards(table).every((guard) => guards.includes(guard))
  );
}

/** Like `isInEffect`, for all `tables`. It reads only this box's replica. Rejects like `selectRows`. */
export async function areInEffect(
  sql: Pick<SqlService, "query">,
  tables: readonly WantedTable[],
): Promise<boolean> {
  const query = `SELECT lower(tbl_name), sql FROM sqlite_schema WHERE name GLOB '${GUARD_PREFIX}*'`;
  const rows = await selectRows(sql, query, { level: "none", timeoutMs: TIMEOUT_MS });
  const guardsOf = ({ name }: WantedTable) =>
    rows.flatMap(([table, guard]) => (table === name.toLowerCase() ? String(guard) : []));
  return tables.every((table) => isInEffect(table, guardsOf(table)));
}

function nameOf(table: string, event: string): string {
  return `${GUARD_PREFIX}${table}_${event}`;
}
