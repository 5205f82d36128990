import type { CompleterResult } from "node:readline";

/** The name that is being typed at the end of a text, with its opening quote if it has one. */
const LAST_WORD = /"?[\p{L}\p{N}_$]*$/u;
const PLAIN_NAME = /^[\p{L}_][\p{L}\p{N}_$]*$/u;
/** The keywords that SQLite never accepts as an unquoted name. */
const RESERVED = new Set(
  `add all alter and as autoincrement between case check collate commit constraint create default deferrable delete distinct drop else escape
  except exists foreign from group having in index insert intersect into is isnull join limit not nothing notnull null on or order primary
  references returning select set table then to transaction union unique update using values when where`.split(
    /\s+/,
  ),
);
const BEFORE_TABLE = /(?:\b(?:FROM|JOIN|INTO|UPDATE|TABLE)|^\.schema)\s+$/i;

/** Completes the last word of `text`, ignoring case, in readline's format. `list` fetches the candidate names. */
export async function completeNames(
  text: string,
  list: (what: "tables" | "tables and columns") => Promise<readonly string[]>,
): Promise<CompleterResult> {
  const { 0: word = "", index } = LAST_WORD.exec(text) ?? {};
  const names = await list(BEFORE_TABLE.test(text.slice(0, index)) ? "tables" : "tables and columns");
  const isQuoted = word.startsWith('"');
  const prefix = word.slice(isQuoted ? 1 : 0).toLowerCase();
  const matches = names
    .filter((name) => name.toLowerCase().startsWith(prefix))
    .map((name) => (isQuoted || needsQuotes(name) ? `"${name.replaceAll('"', '""')}"` : name));
  return [matches, word];
}

function needsQuotes(name: string): boolean {
  return !PLAIN_NAME.test(name) || RESERVED.has(name.toLowerCase());
}
