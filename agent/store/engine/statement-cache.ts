import { LruCache } from "../../platform/lru-cache.ts";
import { STATEMENT_CACHE_BYTES_MAX, STATEMENT_CACHE_COUNT_MAX } from "../data/limits.ts";
import { changesSchema, readSqlShape } from "../sql/sql-shape.ts";
import type { EngineInternals } from "./engine-internals.ts";
import type { PreparedStatement } from "./prepared-statement.ts";
import type { SqliteConnection } from "./sqlite-connection.ts";

export interface CachedStatement {
  readonly prepared: PreparedStatement;
  /** The `verb` of the statement's `SqlShape`. */
  readonly verb: string;
}

/** The store writes only reserved tables, which users cannot name. So the two authors never share a cached statement that writes rows. */
type Author = "user" | "store";

/** Longer texts are not cached, because they are bulk loads with inline values and will not be repeated. */
const CACHED_TEXT_MAX = 16 * 1024;

/**
 * Caches compiled statements by their text, because compiling a small statement costs ten times as much as running it.
 *
 * A user's statement gets a journal (`EngineInternals.journal`), so that its failure does not roll back the transaction. The store's own
 * statements get none, because their errors end the transaction anyway. Also, closing a journal inside a savepoint takes time proportional
 * to the savepoint's size, so many small statements would take quadratic time.
 * A schema change clears the cache, because SQLite would otherwise recompile the statements without the journal.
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

  /** Finalizes all statements. Also call this after rolling back a schema change. */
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
