import type { SqlStatement, SqlValue } from "../../../core/store/data/types.ts";
import { internal, type Step } from "./internal-sql.ts";

/** Runs statements as one write, like `transact`. */
export type Write = (statements: readonly Step[]) => Promise<readonly (readonly SqlValue[])[]>;

/** How to go through a table. The names are SQL. */
export interface Walk {
  readonly table: string;
  /** The columns by which the table is stored. */
  readonly order: readonly string[];
  readonly sliceRows: number;
  /** The walk ends early if this SQL condition becomes false. */
  readonly condition?: string;
  /** Returns the SQL of a statement to run for each slice. `slice` is a query for that slice's rows. */
  readonly visit?: (slice: string) => string;
}

/**
 * Goes through a table with one small write for each slice, so that sales get their turns in between. Reads would not do, because they cannot
 * use reserved tables. `write` must fail if the table has changed. Resolves with the number of rows that it has passed, and rejects like `write`.
 */
export async function walkSlices(write: Write, walk: Walk): Promise<number> {
  const { table, order, sliceRows, condition = "1", visit } = walk;
  // In a WHERE clause, a false condition would be tested against every remaining row.
  const limit = (rows: number): string => `LIMIT iif(${condition}, ${rows}, 0)`;
  let after: readonly SqlValue[] = [];
  for (let rows = 0; ; rows += sliceRows) {
    const isAhead = rows === 0 ? "1" : `(${order}) > (${order.map(() => "?")})`;
    const rest = `FROM ${table} WHERE ${isAhead} ORDER BY ${order}`;
    const bind = (sql: string): SqlStatement => internal(sql, ...after);
    const [last] = await write([
      ...(visit ? [bind(visit(`SELECT * ${rest} ${limit(sliceRows)}`))] : []),
      bind(`SELECT ${order} ${rest} ${limit(1)} OFFSET ${sliceRows - 1}`),
    ]);
    if (last === undefined) return rows + Number(await write([bind(`SELECT count(*) ${rest} ${limit(1)}`)]));
    after = last;
  }
}
