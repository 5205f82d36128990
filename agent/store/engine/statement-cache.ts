import { LruCache } from "../../platform/lru-cache.ts";
import { STATEMENT_CACHE_BYTES_MAX, STATEMENT_CACHE_COUNT_MAX } from "../data/limits.ts";
import { changesSchema, readSqlShape } from "../sql/sql-shape.ts";
import type { EngineInternals } from "./engine-internals.ts";
import type { PreparedStatement } from "./prepared-statement.ts";
import type { SqliteConnection } from "./sqlite-connection.ts";

/** A compiled statement with what the runner must know about it. */
export interface CachedStatement {
  readonly prepared: PreparedStatement;
  /** `verb` of its `SqlShape`. */
  readonly verb: string;
}

/** The store writes only to reserved tables, which a user may not name. So within one file, no text that writes rows has both authors. */
type Author = "user" | "store";

/** Longer texts are compiled for one use: they are bulk loads with their values inside, never to come again. */
const CACHED_TEXT_MAX = 16 * 1024;

/**
 * Compiled statements by their text: compiling costs ten times the running of a small one. Each of a user's has a journal
 * (`EngineInternals.journal`), so that one that fails does not take the transaction along.
 *
 * The store's own statements get none: their errors end the transaction anyway. Within a savepoint, the end of such a journal takes time
 * in proportion to all that the savepoint holds, so many small statements would take quadratic time.
 *
 * SQLite would compile a statement again by itself when the schema has changed, but without that: they are forgotten here.
 */
export class StatementCache {
  readonly #connection: SqliteConnection;
  readonly #internals: EngineInternals;
  readonly #statements = new LruCache<CachedStatement>({
    countMax: STATEMENT_CACHE_COUNT_MAX,
    sizeMax: STATEMENT_CACHE_BYTES_MAX,
    onEvict: ({ prepared }) => prepared.finalize(),
  });

  constructor(connection: SqliteConnection, internals: EngineInternals) {
    this.#connection = connection;
    this.#internals = internals;
  }

  /**
   * Calls `use` with the statement, ready to be bound, and resets it afterwards. Throws `SqliteError` if it does
   * not compile. `use` gets null if `sql` holds no statement.
   */
  use<T>(sql: string, use: (statement: CachedStatement | null) => T, author: Author = "user"): T {
    const statement = this.#statements.get(sql) ?? this.#compile(sql, author);
    if (statement === null) return use(null);
    try {
      return use(statement);
    } finally {
      statement.prepared.reset();
      if (sql.length > CACHED_TEXT_MAX) statement.prepared.finalize();
      if (changesSchema(statement.verb)) this.clear();
    }
  }

  /** Finalizes all. To be called when a change of the schema is undone, too. */
  clear(): void {
    this.#statements.clear();
  }

  #compile(sql: string, author: Author): CachedStatement | null {
    const prepared = this.#connection.prepare(sql);
    if (prepared === null) return null;
    if (author === "user") this.#internals.journal(prepared);
    const statement = { prepared, verb: readSqlShape(sql).verb };
    if (sql.length <= CACHED_TEXT_MAX) this.#statements.set(sql, statement, sql.length);
    return statement;
  }
}
