import { quoteName, quoteText } from "../../core/store/sql/sql-tokens.ts";
import { tableNameOf } from "./columns/columns.ts";
import type { ColumnType, Transaction } from "./database.ts";

/**
 * Converts what commit 53a7e0c1 has stored to version 2 of the schema: the sites' tables, and the JSON in the collector's own. It spells
 * out both formats instead of importing today's types, because later migrations start from exactly this result.
 */

const OLD_OWN_COLUMNS = "site gone_at purged_at _odd _key _born _exact _changed _events".split(" ");
const NEW_OWN_COLUMNS = { _shown: "text", _displaced: "integer", _stored_at: "time" } as const;
/** A site's column with such a name has got one more underscore at head office. */
const ESCAPED = new RegExp(`^(?:${OLD_OWN_COLUMNS.join("|")}|tableoid|xmin|cmin|xmax|cmax|ctid)_+$`);
/** One with such a name needs that from now on. */
const NEWLY_TAKEN = new RegExp(`^(?:${Object.keys(NEW_OWN_COLUMNS).join("|")})_*$`);

interface OldTableState {
  readonly table: string;
  readonly timeline: string | null;
  readonly key: readonly string[];
  readonly snapshot: { readonly since: number } | null;
}

/** The sites' columns of a table, under their names in version 1. */
type Columns = readonly (readonly [name: string, type: ColumnType | null])[];

export async function convertToVersion2(transaction: Transaction): Promise<void> {
  const { query, queryEach } = transaction;
  const converted = new Map<string, Columns>();
  // One site at a time, because a large fleet has too many states for the memory.
  for (const [site = null] of await query("SELECT site FROM trivet_stream")) {
    const [[timelines, tables] = []] = await query(
      `SELECT timelines, tables FROM trivet_stream WHERE site = ${quoteText(`${site}`)}`,
    );
    const states: object[] = [];
    for (const state of JSON.parse(`${tables}`) as OldTableState[]) {
      const name = tableNameOf(state.table);
      const columns = converted.get(name) ?? (await convertTable(transaction, name));
      converted.set(name, columns);
      states.push(convertState(state, columns));
    }
    const claimed = JSON.parse(`${timelines}`).map((timeline: object) => ({ ...timeline, key: 1 }));
    await queryEach(
      (v) => `UPDATE trivet_stream SET (timelines, tables) = (c1, c2) FROM ${v} WHERE site = c0`,
      ["text", "text", "text"],
      [[site, JSON.stringify(claimed), JSON.stringify(states)]],
    );
  }
  await convertProblems(transaction);
}

/** Adds the collector's new columns, which may be NULL, so no row is rewritten. Resolves with none unless the table is the collector's. */
async function convertTable({ query, columnsOf, addColumn }: Transaction, name: string): Promise<Columns> {
  const found = await columnsOf(name);
  if (found === null || !OLD_OWN_COLUMNS.every((column) => found.has(column))) return [];
  const table = quoteName(name);
  // The longest name comes first, so that each new name is free.
  const taken = [...found.keys()].filter((column) => NEWLY_TAKEN.test(column));
  for (const column of taken.sort().reverse()) {
    await query(`ALTER TABLE ${table} RENAME COLUMN ${column} TO ${column}_`);
    await query(
      `UPDATE ${table} SET _odd = replace(_odd, '"${column}":', '"${column}_":') WHERE _odd IS NOT NULL`,
    );
  }
  for (const [column, type] of Object.entries(NEW_OWN_COLUMNS)) await addColumn(name, column, type);
  await query(`INSERT INTO trivet_table VALUES (${quoteText(name)})`);
  return [...found].filter(([column]) => !OLD_OWN_COLUMNS.includes(column));
}

/** Version 1 did not keep a site's schema. Head office's columns stand in for it until a snapshot brings it, with its foreign keys. */
function convertState({ key, ...state }: OldTableState, columns: Columns): object {
  const idOf = (column: string): string => (ESCAPED.test(column) ? column.slice(0, -1) : column);
  const { timeline, snapshot } = state;
  return {
    ...state,
    isStale: true,
    schema: {
      columns: columns.map(([name, type]) => ({ name: idOf(name), type: type ?? "", id: idOf(name) })),
      dropped: [],
      key: key.map(idOf),
      references: [],
      isPublished: false,
      redirects: [],
    },
    followed: timeline === null ? null : { timeline, pending: [], wasComplete: false },
    doubts: [],
    question: null,
    moves: [],
    indexed: null,
    isAmbiguous: false,
    firstReset: snapshot?.since ?? null,
    sinceReset: null,
    bookmark: null,
  };
}

/** In version 1, a problem was only a text. */
async function convertProblems({ query, queryEach }: Transaction): Promise<void> {
  const toProblem = (text: string) => ({
    id: "a-site-has-an-unknown-problem",
    severity: "warning",
    subject: "",
    text,
  });
  const sites = await query("SELECT site, problems FROM trivet_site");
  await queryEach(
    (v) => `UPDATE trivet_site SET problems = c1 FROM ${v} WHERE site = c0`,
    ["text", "json"],
    sites.map(([site = null, texts]) => [site, JSON.stringify(JSON.parse(`${texts}`).map(toProblem))]),
  );
}
