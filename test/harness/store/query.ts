import type {
  CommandResult,
  Query,
  QueryResponse,
  SqlStatement,
} from "../../../agent/core/store/data/types.ts";
import { formatStatements } from "../../../agent/core/store/sql/parse-statements.ts";

/** Sends statements to a store or an SQL service, and resolves with their results. */
export async function runQuery<Options>(
  target: { query(query: Query, options: Options): Promise<QueryResponse> },
  statements: readonly SqlStatement[],
  options: NoInfer<Options>,
): Promise<CommandResult> {
  const results = await target.query({ json: formatStatements(statements), format: null }, options);
  if (typeof results === "string") throw new Error("A query without a format has returned a text.");
  return results;
}

/** Returns results as a session keeps them for a retry, which is without their `RowDetails`. */
export function asKept(results: CommandResult): CommandResult {
  return results.map((result) => {
    if (result.kind !== "rows") return result;
    const { details: _, ...kept } = result;
    return kept;
  });
}
