import { register } from "node:module";

/**
 * Load this before everything else (`node --import`). It rewrites the agent's code as it is loaded, so that bugs can be planted and rare
 * paths counted without any test hook in the agent. An environment variable names the bug.
 */
register("./source-hooks.js", import.meta.url, {
  data: { mutation: process.env["TRIVET_SIM_MUTATION"] ?? null },
});
