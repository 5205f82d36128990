// Makes one file of the compiled store worker, in its place: the tests open hundreds of stores, and each starts a
// thread, which would import forty.
import { build } from "esbuild";

const WORKER = ".build/agent/core/store/worker/store-worker.js";

await build({
  entryPoints: [WORKER],
  outfile: WORKER,
  allowOverwrite: true,
  bundle: true,
  packages: "external",
  format: "esm",
  platform: "node",
  sourcemap: true,
  logLevel: "warning",
});
