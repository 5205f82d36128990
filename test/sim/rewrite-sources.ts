import { registerHooks } from "node:module";
import { posix } from "node:path";
import { editsOf } from "./mutations/mutation.ts";
import { findMutation } from "./mutations/mutations.ts";
import { rewriteSource } from "./rewrite-source.ts";

/**
 * Load this before everything else (`node --import`). It rewrites the agent's code as it is loaded, so that bugs can be planted and rare
 * paths counted without any test hook in the agent. An environment variable names the bug.
 */

const ROOT = new URL("../../", import.meta.url).href;
/** The simulator's model and checks have marks and planted bugs too. */
const REWRITTEN = /^(?:agent|test\/sim\/(?:model|checks))\//;

const mutation = process.env["TRIVET_SIM_MUTATION"];
const edits = mutation === undefined ? [] : editsOf(findMutation(mutation));

registerHooks({
  load(url, context, nextLoad) {
    const loaded = nextLoad(url, context);
    const path = url.startsWith(ROOT) ? url.slice(ROOT.length) : "";
    if (!REWRITTEN.test(path)) return loaded;
    const own = edits.filter(({ file }) => posix.join("agent", file) === path);
    return { ...loaded, source: rewriteSource(String(loaded.source), own) };
  },
});
