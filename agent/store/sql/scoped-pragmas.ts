import type { SqlCommand } from "../data/types.ts";
import { readSqlShape } from "./sql-shape.ts";
import type { SqlTokens } from "./sql-tokens.ts";

/**
 * The PRAGMAs that affect later statements, with their defaults. All requests share one connection, so such a PRAGMA is scoped: it lasts
 * until the end of its request, which runs as one transaction.
 */
const DEFAULTS: ReadonlyMap<string, boolean> = new Map([
  ["defer_foreign_keys", false],
  ["foreign_keys", true],
  ["ignore_check_constraints", false],
  ["legacy_alter_table", false],
  ["recursive_triggers", false],
]);

export const SCOPED_PRAGMAS: readonly string[] = [...DEFAULTS.keys()];

export interface ScopedPragma {
  readonly name: string;
  readonly isOn: boolean;
  /** True if the value is the default. */
  readonly isUsual: boolean;
}

const ON = /^(?:on|yes|true|1)$/i;
const OFF = /^(?:off|no|false|0)$/i;

/** Parses a boolean PRAGMA value as SQLite does. Returns null for any other value. */
export function readBoolean(value: string): boolean | null {
  return ON.test(value) ? true : OFF.test(value) ? false : null;
}

/** Parses `tokens`, which start with PRAGMA. Returns null unless they set a scoped PRAGMA to a boolean. */
export function readScopedPragma(tokens: SqlTokens): ScopedPragma | null {
  const nameAt = tokens.isOperator(2, ".") ? 3 : 1;
  const name = tokens.text(nameAt).toLowerCase();
  const isOn = readBoolean(tokens.text(nameAt + 2));
  const usual = DEFAULTS.get(name);
  if (usual === undefined || isOn === null) return null;
  return { name, isOn, isUsual: isOn === usual };
}

/** A scoped PRAGMA has at most this many tokens. */
const SCOPED_PRAGMA_TOKENS_MAX = 8;

/** Returns the scoped PRAGMA that `sql` sets, or null for any other statement. */
export function scopedPragmaOf(sql: string): ScopedPragma | null {
  if (!/\bpragma\b/i.test(sql)) return null;
  const { verb, isExplain, tokens } = readSqlShape(sql, SCOPED_PRAGMA_TOKENS_MAX);
  return verb === "PRAGMA" && !isExplain ? readScopedPragma(tokens) : null;
}

/** True if a command has a PRAGMA that changes how its other statements run. */
export function hasScopedPragma({
  transaction,
  statements,
}: Pick<SqlCommand, "transaction" | "statements">): boolean {
  return transaction && statements.some(({ sql }) => scopedPragmaOf(sql)?.isUsual === false);
}
