import { type SqlService, selectRows } from "../../../core/datastore/sql-service.ts";
import { GUARD_PREFIX } from "../../../core/store/data/published.ts";
import { asciiLowerCase, quoteText, tokenizeSql } from "../../../core/store/sql/sql-tokens.ts";
import { TIMEOUT_MS } from "../site/app-record.ts";

/** What a site's database has under a table's name. Names of columns are in lower case. */
export interface FoundTable {
  /** The CREATE TABLE statement, or null if there is no such table. */
  readonly definition: string | null;
  readonly columns: readonly string[];
  readonly key: readonly string[];
  /** The SQL of the guards. A table without any is the site's own. */
  readonly guards: readonly string[];
  /** The SQL of what apps have added. */
  readonly indexes: readonly string[];
  readonly triggers: readonly string[];
  /** True if an app's trigger, on any table, may write to this one. */
  readonly isWrittenByTrigger: boolean;
  /** The columns of each UNIQUE constraint in `definition`. Only a site's own table has any. */
  readonly uniques: readonly (readonly string[])[];
  /** The tables with a foreign key that refers to this one. */
  readonly children: readonly string[];
  /** True if such a key refers to other columns than the primary key. */
  readonly hasOtherParentKey: boolean;
  /** An SQL condition that is true while all of the above is. */
  readonly isUnchanged: string;
}

type Listed = readonly (readonly [name: string, detail: string | null])[];

/** Rejects like `selectRows`. */
export async function findTable(sql: Pick<SqlService, "query">, name: string): Promise<FoundTable> {
  const table = quoteText(name);
  const list = (fields: string, from: string) =>
    `(SELECT json_group_array(json_array(${fields})) FROM ${from})`;
  const objects = (type: string) =>
    list(
      "name, sql",
      `sqlite_schema WHERE type = '${type}' AND tbl_name = ${table} COLLATE NOCASE AND sql IS NOT NULL`,
    );
  const schema = `json_array(${[
    ...["table", "index", "trigger"].map(objects),
    list("lower(name), nullif(pk, 0)", `pragma_table_info(${table})`),
    list(
      't.name, lower(k."to")',
      `sqlite_schema AS t, pragma_foreign_key_list(t.name) AS k WHERE t.type = 'table' AND k."table" = ${table} COLLATE NOCASE`,
    ),
    list(
      "i.name, lower(c.name)",
      `pragma_index_list(${table}) AS i, pragma_index_info(i.name) AS c WHERE i.origin = 'u'`,
    ),
    list("name, sql", `sqlite_schema WHERE type = 'trigger' AND instr(lower(sql), lower(${table}))`),
  ].map((query) => `json(${query})`)})`;
  const json = String(
    await selectRows(sql, `SELECT ${schema}`, { level: "linearizable", timeoutMs: TIMEOUT_MS }),
  );
  const [
    tables = [],
    indexes = [],
    triggers = [],
    columns = [],
    references = [],
    uniques = [],
    mentions = [],
  ]: readonly Listed[] = JSON.parse(json);
  const sqlOf = (some: Listed) => some.map(([, each]) => each ?? "");
  const guards = triggers.filter(([each]) => asciiLowerCase(each).startsWith(GUARD_PREFIX));
  const key = columns
    .filter(([, place]) => place !== null)
    .sort(([, one], [, other]) => Number(one) - Number(other))
    .map(([column]) => column);
  return {
    definition: sqlOf(tables)[0] ?? null,
    columns: columns.map(([column]) => column),
    key,
    guards: sqlOf(guards),
    indexes: sqlOf(indexes),
    triggers: sqlOf(triggers.filter((each) => !guards.includes(each))),
    isWrittenByTrigger: sqlOf(mentions).some((trigger) => mayWrite(trigger, name)),
    uniques: [...new Set(uniques.map(([index]) => index))].map((index) =>
      uniques.flatMap(([each, column]) => (each === index ? (column ?? []) : [])),
    ),
    children: [...new Set(references.map(([child]) => child))],
    hasOtherParentKey: references.some(([, column]) => column !== null && !key.includes(column)),
    isUnchanged: `${schema} = ${quoteText(json)}`,
  };
}

/** The words before the name of a table that a trigger writes to. A trigger cannot put a schema before that name. */
const BEFORE_TARGET = /(?:\binto|\bupdate|^update or \w+|\bdelete from)$/i;

function mayWrite(trigger: string, table: string): boolean {
  const tokens = tokenizeSql(trigger);
  const isTarget = (at: number): boolean =>
    asciiLowerCase(tokens.text(at)) === asciiLowerCase(table) &&
    BEFORE_TARGET.test([3, 2, 1].map((back) => tokens.text(at - back)).join(" "));
  return tokens.findIndex(isTarget) >= 0;
}
