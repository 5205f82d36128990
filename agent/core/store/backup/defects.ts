import { PAGE_BYTES } from "../data/limits.ts";
import { toErrorResult } from "../data/statement-error.ts";
import { refuseDoubleQuotedText, requireParents } from "../engine/database-check.ts";
import type { SqliteConnection } from "../engine/sqlite-connection.ts";
import { quoteText } from "../sql/sql-tokens.ts";

/**
 * Migrations can leave defects in a site, such as a row without its parent, or a view without its column. Another program's database is
 * refused for those, as a courtesy. A site's own backup must load as it is.
 */

/** Begins a dump of a database with defects. `trivet sql` then uploads it as a file with Trivet's own layout. SQLite ignores it. */
export const VERBATIM = "PRAGMA trivet_verbatim=ON";
/** Gives a new database the layout that `hasOwnLayout` looks for. The page size is SQLite's default. */
export const OWN_LAYOUT = "PRAGMA auto_vacuum=INCREMENTAL";

const INCREMENTAL_VACUUM = 2;

/**
 * True for a replica's file and for a backup of one, from any release. Few other databases have this layout. It is no proof of origin, so
 * no check that protects the nodes may depend on it.
 */
export function hasOwnLayout(source: SqliteConnection): boolean {
  return (
    source.readValue("PRAGMA page_size") === PAGE_BYTES &&
    source.readValue("PRAGMA auto_vacuum") === INCREMENTAL_VACUUM
  );
}

export function findInconsistency(database: SqliteConnection, table: string): string | null {
  try {
    const verdict = database.readValue(`PRAGMA integrity_check(${quoteText(table)})`);
    return verdict === "ok" ? null : String(verdict);
  } catch (error) {
    return toErrorResult(error).message;
  }
}

/** Throws a `StatementError` for what has worked in another program, and would fail here. See `requireParents` for `keys`. */
export function requireWorking(database: SqliteConnection, keys: { skipsUncheckable: boolean }): void {
  requireParents(database, keys);
  // The next check needs a journal to roll back its changes.
  database.run("PRAGMA journal_mode = MEMORY");
  refuseDoubleQuotedText(database);
}
