import { orError } from "../data/statement-error.ts";
import { NOTHING_CHANGED, type SqlStatement, type StatementResult } from "../data/types.ts";
import type { DatabaseFile } from "../engine/database-file.ts";
import { parseScopedPragma } from "../sql/pragma-check.ts";
import { readSqlShape } from "../sql/sql-shape.ts";
import { isSavepointSql } from "../sql/transaction-sql.ts";
import { PragmaScope } from "./pragma-scope.ts";

interface Runner {
  /** Runs one statement. After an error, the caller must roll the statement back. */
  readonly run: (statement: SqlStatement) => StatementResult;
  readonly hasChangedSchema: () => boolean;
}

const IS_PARENT = `SELECT 1 FROM sqlite_schema AS t, pragma_foreign_key_list(t.name) AS k
  WHERE t.type = 'table' AND k."table" = ? COLLATE NOCASE`;
/** Enough for `DROP TABLE IF EXISTS main.name`. */
const DROP_TOKENS_MAX = 8;

/** The logged statements of an interactive transaction, as SQLite runs them: in the leader's draft, and again on every node at the commit. */
export class OpenTransaction {
  readonly #file: DatabaseFile;
  readonly #runner: Runner;
  readonly #pragmas: PragmaScope;

  constructor(file: DatabaseFile, runner: Runner) {
    this.#file = file;
    this.#runner = runner;
    this.#pragmas = new PragmaScope(file);
    file.run("SAVEPOINT command");
  }

  /** A statement that fails changes nothing, and the transaction continues. */
  run(statement: SqlStatement): StatementResult {
    const { sql } = statement;
    if (isSavepointSql(sql)) return orError(NOTHING_CHANGED, () => this.#control(sql));
    const pragma = parseScopedPragma(sql);
    if (pragma !== null) return orError(NOTHING_CHANGED, () => this.#pragmas.apply(pragma));
    const run = (): StatementResult => this.#runner.run(statement);
    this.#control("SAVEPOINT statement");
    // With foreign keys on, DROP TABLE would delete the rows that refer to the table. Migration tools that rebuild a table assume that they
    // are off, which is SQLite's default.
    const result = this.#dropsParent(sql) ? this.#pragmas.withoutKeys(run) : run();
    if (result.kind === "error") this.#control("ROLLBACK TO statement");
    this.#control("RELEASE statement");
    return result;
  }

  /** Throws a `StatementError` if foreign keys were off or deferred, and one is violated. */
  prepare(): void {
    this.#pragmas.end(false);
  }

  end({ isKept }: { readonly isKept: boolean }): void {
    if (!isKept) this.#control("ROLLBACK TO command");
    this.#control("RELEASE command");
    this.#pragmas.release();
  }

  #control(sql: string): void {
    this.#file.run(sql);
    if (sql.startsWith("ROLLBACK") && this.#runner.hasChangedSchema()) this.#file.statements.clear();
  }

  #dropsParent(sql: string): boolean {
    if (!/\bdrop\b/i.test(sql)) return false;
    const { verb, tokens } = readSqlShape(sql, DROP_TOKENS_MAX);
    if (verb !== "DROP" || tokens.keyword(1) !== "TABLE") return false;
    return this.#file.readNumber(IS_PARENT, [tokens.text(tokens.length - 1)]) !== null;
  }
}
