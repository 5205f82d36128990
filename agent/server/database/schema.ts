import { quoteText } from "../../core/store/sql/sql-tokens.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { Transaction } from "./database.ts";
import { MIGRATIONS } from "./migrations.ts";

/** Creates or migrates the schema, and prepares it for the messages that arrive at `now`. Rejects with `cannot-start`. */
export async function migrate(transaction: Transaction, fleet: string, now: Date): Promise<void> {
  const { dialect, query } = transaction;
  await transaction.lockSchema();
  await query("CREATE TABLE IF NOT EXISTS trivet_schema (fleet text NOT NULL, version integer NOT NULL)");
  const [[owner = fleet, stated = 0] = []] = await query("SELECT fleet, version FROM trivet_schema");
  if (owner !== fleet)
    throw new TrivetError(
      "cannot-start",
      `The database belongs to the fleet ${owner}. Give each fleet its own database, or its own schema.`,
    );
  const version = await findVersion(transaction, Number(stated));
  for (const { statements, convert } of MIGRATIONS.slice(version)) {
    for (const sql of statements(dialect)) await query(sql);
    await convert?.(transaction);
  }
  if (version < MIGRATIONS.length) {
    await query("DELETE FROM trivet_schema");
    await query(`INSERT INTO trivet_schema VALUES (${quoteText(fleet)}, ${MIGRATIONS.length})`);
  }
  for (const sql of dialect.prepareMonth(now)) await query(sql);
}

/** Resolves with the version of the tables, once it has checked the one that `trivet_schema` has `stated`. Rejects with `cannot-start`. */
async function findVersion(transaction: Transaction, stated: number): Promise<number> {
  if (stated > MIGRATIONS.length)
    throw new TrivetError(
      "cannot-start",
      "A newer release of Trivet has migrated the database. Update this collector.",
    );
  const difference = await findDifference(transaction, stated);
  if (difference === null) return stated;
  // Commit fe4f2127 creates the tables of version 2, but calls them version 1.
  if (stated === 1 && (await findDifference(transaction, 2)) === null) return 2;
  throw new TrivetError(
    "cannot-start",
    `The database has a schema that this release does not know: ${difference} in version ${stated}. Nothing was changed. Restore a backup, or give the collector an empty database with --into.`,
  );
}

/** Says how the collector's tables differ from those of `version`, or resolves with null. Columns that a person has added do not count. */
async function findDifference({ columnsOf }: Transaction, version: number): Promise<string | null> {
  const tables = new Set(MIGRATIONS.slice(0, version).flatMap(({ adds }) => Object.keys(adds)));
  for (const table of tables) {
    const found = await columnsOf(table);
    for (const [nth, { adds }] of MIGRATIONS.entries()) {
      const isExpected = nth < version;
      const odd = adds[table]?.split(" ").find((column) => (found?.has(column) ?? false) !== isExpected);
      if (odd !== undefined) return `${table}.${odd} is ${isExpected ? "missing" : "unexpected"}`;
    }
  }
  return null;
}

/** Each site keeps this many events. */
const EVENTS_MAX = 100;

/** Only a problem has a `cause`. */
export type SiteEvent = readonly [site: string, event: string, cause?: string];

/** Adds to the history of sites. */
export async function addEvents(
  { query, queryEach }: Transaction,
  events: readonly SiteEvent[],
  now: string,
): Promise<void> {
  if (events.length === 0) return;
  await queryEach(
    (v) => `INSERT INTO trivet_event (site, event, cause, at) SELECT * FROM ${v}`,
    ["text", "text", "text", "time"],
    events.map(([site, event, cause = null]) => [site, event, cause, now]),
  );
  const sites = [...new Set(events.map(([site]) => site))].map(quoteText);
  await query(`DELETE FROM trivet_event WHERE id IN (SELECT id FROM
    (SELECT id, row_number() OVER (PARTITION BY site ORDER BY id DESC) AS nth FROM trivet_event WHERE site IN (${sites})) AS e
    WHERE nth > ${EVENTS_MAX})`);
}
