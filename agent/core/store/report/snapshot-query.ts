import { readTimeZone } from "../apply/read-time-zone.ts";
import { runQuery } from "../apply/run-statement.ts";
import { PAGE_BYTES } from "../data/limits.ts";
import { hasEnded } from "../data/snapshot-handle.ts";
import type { Query, QueryResponse } from "../data/types.ts";
import { StatementCache } from "../engine/database-file.ts";
import type { EngineInternals } from "../engine/engine-internals.ts";
import { type PageSnapshot, SnapshotReader } from "../engine/page-snapshot.ts";
import { SqliteConnection } from "../engine/sqlite-connection.ts";
import type { SqliteWasm } from "../engine/sqlite-wasm.ts";

export interface SnapshotQuery {
  readonly snapshot: PageSnapshot;
  readonly query: Query;
  /** The value of 'now'. */
  readonly timeMs: number;
}

/** Like `runQuery`, on a connection of its own. `watch` is called with that connection before each read of a page. */
export function querySnapshot(
  wasm: SqliteWasm,
  internals: EngineInternals,
  { snapshot, query, timeMs }: SnapshotQuery,
  watch?: (connection: SqliteConnection) => void,
): QueryResponse {
  const { timeZone } = wasm;
  using stack = new DisposableStack();
  const reader = stack.use(new SnapshotReader());
  let connection: SqliteConnection | null = null;
  stack.defer(() => Object.assign(wasm, { timeZone, readHook: null }));
  wasm.readHook = {
    fileBytes: snapshot.places.length * PAGE_BYTES,
    read(target, position) {
      // The hook precedes the connection, because SQLite asks for the file's size only when it opens it.
      if (connection !== null) watch?.(connection);
      // SQLite takes this for an I/O error.
      if (hasEnded(snapshot)) throw new Error("the snapshot has ended");
      const start = position % PAGE_BYTES;
      reader
        .read(snapshot, Math.floor(position / PAGE_BYTES) + 1)
        .copy(target, 0, start, start + target.length);
      return true;
    },
  };
  connection = stack.use(new SqliteConnection(wasm, snapshot.databasePath, "read-only"));
  const statements = stack.adopt(new StatementCache(connection, internals), (cache) => cache.clear());
  internals.setLimits(connection);
  wasm.timeZone = readTimeZone(connection);
  return runQuery({ connection, statements, internals }, query, timeMs);
}
