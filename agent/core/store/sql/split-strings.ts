import type { CommandResult, SqlStatement } from "../data/types.ts";
import { checkStatement } from "./sql-check.ts";
import { splitStatements } from "./sql-shape.ts";
import { tokenizeSql } from "./sql-tokens.ts";

/** A semicolon with more text after it. Most strings have none, and need no closer look. */
const MAY_HAVE_SECOND = /;\s*[^\s;]/;

/** Returns the statements that a string holds. A string with parameters is never split, because it is unclear which statement gets them. */
export function splitString(statement: SqlStatement): readonly SqlStatement[] {
  const { sql, parameters, expect } = statement;
  if (expect !== undefined || !MAY_HAVE_SECOND.test(sql) || Object.keys(parameters).length > 0)
    return [statement];
  const check = checkStatement(sql);
  if (check.ok || check.code !== "several-statements") return [statement];
  return splitStatements(tokenizeSql(sql)).map((each) => ({ sql: each, parameters }));
}

/**
 * Returns one result for each string: its error, or else the result of its last statement. `strings` are the outputs of `splitString`, and
 * `results` belong to their statements, in order. If the results end early, so does the returned list.
 */
export function joinResults(strings: readonly (readonly unknown[])[], results: CommandResult): CommandResult {
  let end = 0;
  return strings.flatMap(({ length }) => {
    end += length;
    const own = results.slice(end - length, end);
    const errors = own.filter((result) => result.kind === "error");
    return errors.find(({ code }) => code !== "undone") ?? own.at(-1) ?? [];
  });
}
