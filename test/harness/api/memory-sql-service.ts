import sqlite from "node-sqlite3-wasm";
import type { SqlService } from "../../../agent/core/datastore/sql-service.ts";
import type {
  CommandResult,
  Query,
  SqlParameter,
  SqlStatement,
  SqlValue,
  StatementResult,
} from "../../../agent/core/store/data/types.ts";
import { parseStatements } from "../../../agent/core/store/sql/parse-statements.ts";

/** A single-node SQL service on an in-memory database. */
export class MemorySqlService implements SqlService {
  readonly #database = new sqlite.Database();
  /** The options of the API's last call. */
  lastOptions: object = {};

  async execute(
    statements: readonly SqlStatement[],
    options: { readonly timeoutMs: number; readonly transaction: boolean },
  ): Promise<CommandResult> {
    this.lastOptions = options;
    if (!options.transaction) return statements.map((statement) => this.#run(statement, "changed"));
    const results: StatementResult[] = [];
    this.#database.exec("SAVEPOINT request");
    for (const statement of statements) {
      // The whole request is one transaction, regardless of any BEGIN or COMMIT in it.
      const isFrame = /^\s*(?:begin|commit)\b/i.test(statement.sql);
      results.push(
        isFrame ? { kind: "changed", rowsAffected: 0, lastInsertId: 0 } : this.#run(statement, "changed"),
      );
      if (results.at(-1)?.kind !== "error") continue;
      this.#database.exec("ROLLBACK TO request");
      break;
    }
    this.#database.exec("RELEASE request");
    return results;
  }

  async query({ json }: Query, options: { readonly timeoutMs: number }): Promise<CommandResult> {
    this.lastOptions = options;
    return parseStatements(json).map((statement) => this.#run(statement, "rows"));
  }

  transact(): Promise<never> {
    return Promise.reject(new Error("This service has no interactive transactions."));
  }

  async openSession(options: { readonly timeoutMs: number }): Promise<number> {
    this.lastOptions = options;
    return 7;
  }

  close(): void {
    this.#database.close();
  }

  #run({ sql, parameters }: SqlStatement, kind: "changed" | "rows"): StatementResult {
    try {
      const values = bindValues(parameters);
      if (kind === "changed") {
        const { changes, lastInsertRowid } = this.#database.run(sql, values);
        return { kind, rowsAffected: changes, lastInsertId: lastInsertRowid };
      }
      const rows = this.#database.all(sql, values) as Readonly<Record<string, SqlValue>>[];
      const columns = Object.keys(rows[0] ?? {});
      return { kind, columns, types: columns.map(() => ""), values: rows.map((row) => Object.values(row)) };
    } catch (error) {
      if (error instanceof sqlite.SQLite3Error)
        return { kind: "error", code: "sql-error", message: error.message };
      throw error;
    }
  }
}

function bindValues(parameters: SqlStatement["parameters"]): SqlValue[] | Record<string, SqlValue> {
  // This service binds a REAL as a plain number.
  const plain = (value: SqlParameter): SqlValue => (Array.isArray(value) ? value[0] : value) as SqlValue;
  if (Array.isArray(parameters)) return parameters.map(plain);
  return Object.fromEntries(Object.entries(parameters).map(([name, value]) => [`:${name}`, plain(value)]));
}
