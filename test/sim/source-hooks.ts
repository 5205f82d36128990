import type { InitializeHook, LoadHook } from "node:module";
import { posix } from "node:path";
import { type Edit, editsOf } from "./mutations/mutation.ts";
import { findMutation } from "./mutations/mutations.ts";
import { rewriteSource } from "./rewrite-source.ts";

let edits: readonly Edit[] = [];

export const initialize: InitializeHook<{ readonly mutation: string | null }> = (data) => {
  edits = data.mutation === null ? [] : editsOf(findMutation(data.mutation));
};

/** The compiler's output directory. */
const ROOT = new URL("../../", import.meta.url).href;

/** Rewrites the agent's code, and the simulator's model and checks, which have marks and planted bugs too. */
export const load: LoadHook = async (url, context, nextLoad) => {
  const loaded = await nextLoad(url, context);
  const inRoot = url.startsWith(ROOT) ? url.slice(ROOT.length) : "";
  const [, path] = /^(agent\/.+|test\/sim\/(?:model|checks)\/.+)\.js$/.exec(inRoot) ?? [];
  if (path === undefined || loaded.source === undefined || loaded.source === null) return loaded;
  const text = typeof loaded.source === "string" ? loaded.source : new TextDecoder().decode(loaded.source);
  const own = edits.filter(({ file }) => posix.join("agent", file) === `${path}.ts`);
  return { ...loaded, source: rewriteSource(text, own) };
};
