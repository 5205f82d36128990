import type { SqlValue, StatementResult } from "./types.ts";

/**
 * A column gets the type of its first value, and is widened if later values differ, because clients convert every value to the column's
 * type. For example, a DECIMAL column stores 5 as an integer and 2.5 as a real, and rqlite's client would truncate the 2.5 to 2.
 */

const NUMERIC: ReadonlySet<string> = new Set(["integer", "real", "numeric"]);

export function isNumeric(type: string): boolean {
  return NUMERIC.has(type);
}

/** Widens a numeric column type so that it also covers `value`. */
export function widen(type: string, value: SqlValue): string {
  if (typeof value === "string") return "text";
  if (value instanceof Uint8Array) return "blob";
  return type === "integer" && typeof value === "number" && !Number.isInteger(value) ? "numeric" : type;
}

/** Widens the column types of a write's result, which may reflect only the first value of each column. */
export function widenTypes(result: StatementResult): StatementResult {
  if (result.kind !== "rows" || !result.types.some(isNumeric)) return result;
  const types = [...result.types];
  for (const row of result.values)
    for (const [at, type] of types.entries()) if (isNumeric(type)) types[at] = widen(type, row[at] ?? null);
  return { ...result, types };
}
