import type { Edit } from "./mutations/mutation.ts";

/** A mark tags a rare path in the agent's code. It is a comment on its own line, at a place where a statement is allowed. */
const MARK = /^([ \t]*)\/\/ mark: (.+)$/gm;

/** The names of the marks in a source text. */
export function marksIn(text: string): readonly string[] {
  return [...text.matchAll(MARK)].map(([, , name]) => (name ?? "").trim());
}

/** Turns the marks into calls, keeping line numbers, and plants a bug. */
export function rewriteSource(text: string, edits: readonly Edit[]): string {
  const planted = edits.reduce(plant, text);
  return planted.replace(MARK, (_, indent: string, name: string) => {
    return `${indent}globalThis.simulatorMark(${JSON.stringify(name.trim())});`;
  });
}

/** Throws unless the edit finds its place exactly once. */
export function plant(text: string, { file, find, replace }: Edit): string {
  const words = find.split(/\s+/).map((word) => RegExp.escape(word));
  const [before, after, ...more] = text.split(new RegExp(words.join("\\s+")));
  if (before === undefined || after === undefined || more.length > 0) {
    const count = after === undefined ? 0 : more.length + 1;
    throw new Error(`A mutation finds its place ${count} times in ${file}. Update it: ${find}`);
  }
  return `${before}${replace}${after}`;
}
