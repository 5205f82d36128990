import { asciiLowerCase } from "../../../core/store/sql/sql-tokens.ts";
import { COLUMNS_MAX } from "../../../core/store/stream/capture-sql.ts";
import type { Batch } from "../../../protocol/link/private-message.ts";
import type { TableState } from "../site-stream.ts";
import type { FleetTable } from "../tables/fleet-table.ts";
import { columnNameOf, tableNameOf } from "./columns.ts";
import { Layout, type Redirects, type SiteColumn, type SiteSchema } from "./site-schema.ts";

/** What head office cannot decide about a migration. A question is a problem of the site until a person has answered it. */

const HELP = 'see "When a site migrates a table" in docs/head-office.md';

/** Returns the entries of `send.columns` for one table. */
export function declaredFor({ columns }: Batch, table: string): Redirects {
  const own = [...(columns ?? [])].filter(([name]) => asciiLowerCase(name).startsWith(`${table}.`));
  const pairs = own.map(
    ([name, to]) => [tableNameOf(name.slice(table.length + 1)), tableNameOf(to)] as const,
  );
  return [...new Map(pairs)].slice(0, COLUMNS_MAX);
}

/**
 * Returns the columns of `next` that may continue another column, each with that other one. Mostly the site says so itself. But a site that
 * begins with a newer schema knows of no rename. It then lacks or drops one of head office's columns, and has a newer one.
 * What other sites say about their renames is no answer, because one site must not decide where another's values go.
 */
export function findPossibleRenames(
  { schema, doubts }: TableState,
  next: SiteSchema,
  { columnNames: existing, addedNames }: Pick<FleetTable, "columnNames" | "addedNames">,
): Redirects {
  const before = Layout.of(schema);
  const after = Layout.of(next);
  const expected = schema.columns.length === 0 ? existing : [...before.types.keys()];
  const redirected = next.redirects.map(([from]) => columnNameOf(from));
  const lacking = expected.find(
    (column) => !after.types.has(column) && !after.dropped.has(column) && !redirected.includes(column),
  );
  const dropped = expected.find((column) => after.dropped.has(column));
  const isNewer = (column: string, than = "") => !existing.slice(0, existing.indexOf(than)).includes(column);
  const guess = (column: string): string | undefined => {
    if (lacking !== undefined && isNewer(column, lacking)) return lacking;
    return before.types.has(column) && addedNames.includes(column) && isNewer(column, dropped)
      ? dropped
      : undefined;
  };
  const earlier = new Map(doubts);
  // The newest column is the most likely one, so it is asked about first.
  const ageOf = ({ id }: SiteColumn) => existing.toReversed().indexOf(columnNameOf(id));
  return next.columns
    .toSorted((one, other) => ageOf(one) - ageOf(other))
    .flatMap(({ id, replaces }) => {
      const other = replaces ?? earlier.get(id) ?? guess(columnNameOf(id));
      return other === undefined ? [] : [[id, other] as const];
    });
}

function listOpen({ table, schema, doubts }: TableState, batch: Batch): Redirects {
  if (doubts.length === 0) return [];
  const declared = new Map(declaredFor(batch, table));
  const answered = new Map([...[...declared].filter(([from, to]) => from === to), ...schema.redirects]);
  // A column that the site has never had needs only one successor.
  const continued = schema.redirects.flatMap(([from, to]) =>
    schema.columns.some(({ id }) => id === from) && !schema.dropped.includes(to) ? columnNameOf(to) : [],
  );
  // An entry that has had no effect keeps its question open, so that the person notices.
  return doubts.filter(
    ([each, other]) => !answered.has(each) && (declared.has(each) || !continued.includes(other)),
  );
}

/** True if an open question is about a column of a foreign key. */
export function hasOpenForeignKey(state: TableState, batch: Batch): boolean {
  return listOpen(state, batch).some(([id]) => Layout.of(state.schema).referring.has(columnNameOf(id)));
}

export function findQuestion(state: TableState, batch: Batch): string | null {
  const { table } = state;
  const [[id, earlier = ""] = []] = listOpen(state, batch);
  const other = new Map(state.schema.redirects).get(earlier) ?? earlier;
  return id
    ? `head office cannot tell whether ${tableNameOf(table)}.${id} is a new column or continues ${other}: ${HELP}`
    : null;
}
