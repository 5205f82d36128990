import type { SqlService } from "../../../core/datastore/sql-service.ts";
import type { SqlParameter, SqlStatement, SqlValue } from "../../../core/store/data/types.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import { releaseFailed } from "../../../protocol/apps/release.ts";

/** It allows for the dry run of a migration, and then for the migration itself. */
const TIMEOUT_MS = 150_000;

export interface Step extends SqlStatement {
  /** Why the release fails if the statement's `expect` is not met. */
  readonly fault?: string;
  /** The view or trigger that is broken if the statement is invalid. See `findProbes`. */
  readonly probed?: string;
}

/** Returns a statement that may use the store's reserved tables. */
export function internal(sql: string, ...parameters: readonly SqlParameter[]): SqlStatement {
  return { sql, parameters, isInternal: true };
}

/**
 * Runs the statements as one transaction, and resolves with the rows of the last one. Rejects with `conflict` if an `expect` without a
 * `fault` is not met, with `release-failed` if SQLite refuses a statement, and otherwise like `SqlService.execute`.
 */
export async function transact(
  service: Pick<SqlService, "execute">,
  statements: readonly Step[],
): Promise<readonly (readonly SqlValue[])[]> {
  const results = await service.execute(statements, { transaction: true, timeoutMs: TIMEOUT_MS });
  const last = results.at(-1);
  const { fault, probed } = statements[results.length - 1] ?? {};
  if (last?.kind !== "error") return last?.kind === "rows" ? last.values : [];
  if (last.code === "unexpected-changes")
    throw fault ? releaseFailed(fault) : new TrivetError("conflict", "the database has changed meanwhile");
  if (last.code === "disk-full") throw new TrivetError(last.code, last.message);
  if (last.code === "sql-error" && probed)
    throw releaseFailed(`it would break ${probed}: ${last.message}. Change or drop that first`);
  throw releaseFailed(`the site's database refuses it: ${last.message}`);
}
