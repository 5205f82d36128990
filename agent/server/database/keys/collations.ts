import { isUtf8 } from "node:buffer";
import type { PlainValue } from "../../../core/store/data/row-change.ts";
import { asciiLowerCase } from "../../../core/store/sql/sql-tokens.ts";

/** SQLite's collations, besides BINARY. A site has no others. */
const FOLDS: ReadonlyMap<string, (text: string) => string> = new Map([
  ["NOCASE", asciiLowerCase],
  ["RTRIM", trimSpaces],
]);

/** True for bytes that are not UTF-8. A message does not say whether those are a blob or a text. */
export function isInvalidText(value: PlainValue): boolean {
  return (
    typeof value === "object" && value !== null && "hex" in value && !isUtf8(Buffer.from(value.hex, "hex"))
  );
}

function toText(value: PlainValue): string {
  if (typeof value === "string") return value;
  // NUL keeps these apart from any plain text.
  return value !== null && "hex" in value ? `\0${Buffer.from(value.hex, "hex").toString("latin1")}` : "\0";
}

function trimSpaces(text: string): string {
  let end = text.length;
  while (text[end - 1] === " ") end -= 1;
  return text.slice(0, end);
}

/** True if the collation takes two texts for the same. If the site has not named it, it may be any. */
export function isAlike(one: PlainValue, other: PlainValue, collation?: string): boolean {
  const folds = collation === undefined ? [...FOLDS.values()] : [FOLDS.get(collation) ?? String];
  return folds.some((fold) => fold(toText(one)) === fold(toText(other)));
}

/** Returns a text that is the same for all keys whose values are alike. */
export function foldKey(key: readonly PlainValue[]): string {
  return JSON.stringify(key.map((value) => trimSpaces(asciiLowerCase(toText(value)))));
}

/** Returns SQL whose result is the same for all texts that are alike, and for a few others. */
export function foldSql(sql: string): string {
  // In a Turkish locale, PostgreSQL takes the dot from I.
  return `replace(lower(replace(${sql}, 'I', 'i')), ' ', '')`;
}
