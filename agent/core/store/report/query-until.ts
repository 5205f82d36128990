import { runQuery } from "../apply/run-statement.ts";
import { hasEnded } from "../data/snapshot-handle.ts";
import type { Query, QueryResponse } from "../data/types.ts";
import type { DatabaseFile } from "../engine/database-file.ts";
import type { SqliteConnection } from "../engine/sqlite-connection.ts";
import type { ViewPoint } from "../worker-protocol.ts";
import { querySnapshot } from "./snapshot-query.ts";

const LOAD_SCHEMA = "SELECT 1 FROM _trivet_meta LIMIT 0";

/**
 * Runs a query on the store's thread, and returns null if it had to give way. This build has no progress handler, so `mustYield` is asked
 * whenever SQLite reads a page that is not in its cache. A query that reads none ends only with its thread: see `CallTimeouts`.
 */
export function queryUntil(
  mustYield: () => boolean,
  file: DatabaseFile,
  query: Query,
  view: ViewPoint | null,
): QueryResponse | null {
  const { connection, internals } = file;
  const { wasm, inTransaction } = connection;
  const timeMs = view?.timeMs ?? Date.now();
  const snapshot = view === null ? undefined : file.snapshots.find(view.snapshotId);
  let isInterrupted = false;
  const watch = (reading: SqliteConnection): false => {
    isInterrupted ||= mustYield();
    if (isInterrupted) internals.setInterrupted(reading, true);
    return false;
  };
  const run = (): QueryResponse => {
    if (snapshot !== undefined) return querySnapshot(wasm, internals, { snapshot, query, timeMs }, watch);
    // SQLite ignores an error while it loads the planner's statistics, and this replica would then plan writes differently from the others.
    file.run(LOAD_SCHEMA);
    wasm.readHook = { read: () => watch(connection) };
    return runQuery(file, query, timeMs);
  };
  try {
    const results = run();
    // An interruption may show as another error, or as none.
    return isInterrupted ? null : results;
  } catch (error) {
    // The errors of a snapshot that has ended say nothing about the database.
    const isHarmless = isInterrupted || (snapshot !== undefined && hasEnded(snapshot));
    if (isHarmless && connection.inTransaction === inTransaction) return null;
    throw error;
  } finally {
    wasm.readHook = null;
    internals.setInterrupted(connection, false);
  }
}
