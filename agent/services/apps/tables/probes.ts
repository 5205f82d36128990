import { type SqlService, selectRows } from "../../../core/datastore/sql-service.ts";
import { GUARD_PREFIX } from "../../../core/store/data/published.ts";
import { asciiLowerCase, quoteName, quoteText } from "../../../core/store/sql/sql-tokens.ts";
import { isTrivetError } from "../../../platform/trivet-error.ts";
import { TIMEOUT_MS } from "../site/app-record.ts";
import { internal, type Step } from "./internal-sql.ts";

/**
 * SQLite notices that a view or a trigger is broken only when a statement uses it, and that statement may be a sale. A probe uses one without
 * touching a row. At the end of a switch, it makes the switch fail instead.
 */

const TARGETS = `SELECT DISTINCT type, tbl_name FROM sqlite_schema WHERE type IN ('view', 'trigger') AND name NOT GLOB '${GUARD_PREFIX}*'`;

/**
 * Resolves with the probes that succeed now, since what is broken already must not keep prices from arriving. The triggers of the `switching`
 * tables are left out, because only the switch fires those. Rejects like `selectRows`.
 */
export async function findProbes(
  sql: Pick<SqlService, "query">,
  switching: readonly string[],
): Promise<readonly Step[]> {
  const select = (query: string) => selectRows(sql, query, { level: "linearizable", timeoutMs: TIMEOUT_MS });
  const selectIfValid = (query: string) =>
    select(query).catch((error: unknown) => {
      if (!isTrivetError(error, "sql-error")) throw error;
      return [];
    });
  const probes: Step[] = [];
  for (const [type, name] of (await select(TARGETS)).map((row) => row.map(String))) {
    if (name === undefined || switching.map(asciiLowerCase).includes(asciiLowerCase(name))) continue;
    const target = quoteName(name);
    const found = await selectIfValid(`SELECT name FROM pragma_table_info(${quoteText(name)})`);
    const columns = found.map((column) => quoteName(String(column)));
    const [probed, statements] =
      type === "view"
        ? [`the view ${name}`, [`SELECT (SELECT 1 FROM ${target}) WHERE 0`]]
        : [
            `a trigger on ${name}`,
            [
              `INSERT INTO ${target} (${columns[0]}) SELECT NULL WHERE 0`,
              `UPDATE ${target} SET ${columns.map((column) => `${column} = NULL`)} WHERE 0`,
              `DELETE FROM ${target} WHERE 0`,
            ],
          ];
    for (const statement of statements)
      if ((await selectIfValid(`EXPLAIN ${statement}`)).length > 0)
        probes.push({ ...internal(statement), probed });
  }
  return probes;
}
