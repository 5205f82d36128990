import type { SqlCommand } from "../data/types.ts";
import { readSqlShape } from "./sql-shape.ts";
import type { SqlTokens } from "./sql-tokens.ts";

/**
 * PRAGMAs that change what the statements behind them do, with how they are otherwise. Each holds up to the end of its request, which is one
 * transaction then, and no other request knows of it: all of them share one connection.
 */
const USUALLY_ON: ReadonlyMap<string, boolean> = new Map([
  ["defer_foreign_keys", false],
  ["foreign_keys", true],
  ["ignore_check_constraints", false],
  ["legacy_alter_table", false],
  ["recursive_triggers", false],
]);

export const SWITCHES: readonly string[] = [...USUALLY_ON.keys()];

export interface SqlSwitch {
  readonly name: string;
  readonly isOn: boolean;
  /** True if it brings back what holds without it. */
  readonly isUsual: boolean;
}

const ON = /^(?:on|yes|true|1)$/i;
const OFF = /^(?:off|no|false|0)$/i;

/** As SQLite reads the value of a PRAGMA; null for another one. */
export function readBoolean(value: string): boolean | null {
  return ON.test(value) ? true : OFF.test(value) ? false : null;
}

/** `tokens` begin with PRAGMA. Null for one that is no switch, only asks how one is, or has another value. */
export function readSwitch(tokens: SqlTokens): SqlSwitch | null {
  const nameAt = tokens.isOperator(2, ".") ? 3 : 1;
  const name = tokens.text(nameAt).toLowerCase();
  const isOn = readBoolean(tokens.text(nameAt + 2));
  const usual = USUALLY_ON.get(name);
  if (usual === undefined || isOn === null) return null;
  return { name, isOn, isUsual: isOn === usual };
}

/** No more is needed to read a switch. */
const TOKENS_OF_SWITCH = 8;

/** What `sql` switches; null if it does something else. */
export function switchOf(sql: string): SqlSwitch | null {
  if (!/\bpragma\b/i.test(sql)) return null;
  const { verb, isExplain, tokens } = readSqlShape(sql, TOKENS_OF_SWITCH);
  return verb === "PRAGMA" && !isExplain ? readSwitch(tokens) : null;
}

/** True if a command has a PRAGMA that changes how its other statements run. */
export function hasSwitch({
  transaction,
  statements,
}: Pick<SqlCommand, "transaction" | "statements">): boolean {
  return transaction && statements.some(({ sql }) => switchOf(sql)?.isUsual === false);
}
