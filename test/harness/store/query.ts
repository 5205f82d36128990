import type {
  CommandResult,
  Query,
  QueryResponse,
  SqlParameter,
  SqlStatement,
} from "../../../agent/core/store/data/types.ts";
import { writeJson } from "../../../agent/platform/encoding/write-json.ts";

/** Sends statements to a store or an SQL service, and resolves with their results. */
export async function runQuery<Options>(
  target: { query(query: Query, options: Options): Promise<QueryResponse> },
  statements: readonly SqlStatement[],
  options: NoInfer<Options>,
): Promise<CommandResult> {
  const results = await target.query({ json: `[${statements.map(writeStatement)}]`, format: null }, options);
  if (typeof results === "string") throw new Error("A query without a format has returned a text.");
  return results;
}

function writeStatement({ sql, parameters }: SqlStatement): string {
  const named = () =>
    Object.entries(parameters).map(([name, value]) => `{${writeJson(name)}:${writeParameter(value)}}`);
  return `[${[writeJson(sql), ...(Array.isArray(parameters) ? parameters.map(writeParameter) : named())]}]`;
}

function writeParameter(value: SqlParameter): string {
  return Array.isArray(value) ? value[0].toExponential() : writeJson(value);
}
