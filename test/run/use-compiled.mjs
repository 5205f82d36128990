// Makes `npx tap FILE` run the compiled FILE in a plain Node process, as `npm test` does. The threads and processes that a test starts then
// need no loader.
import { spawnSync } from "node:child_process";
import { existsSync, writeFileSync } from "node:fs";
import { join, relative } from "node:path";

/** tap adds its own loaders to the NODE_OPTIONS of every child process, so only `env` can set that variable. */
function runOrExit(nodeOptions, ...command) {
  const { status } = spawnSync("env", [`NODE_OPTIONS=${nodeOptions}`, ...command], { stdio: "inherit" });
  if (status !== 0) process.exit(status ?? 1);
}

const stamp = `.build/compiled-for-${process.ppid}`;
if (!existsSync(stamp)) runOrExit("", "sh", "-c", "npm run --silent compile && node build.mjs --quiet");
writeFileSync(stamp, "");

const compiled = join(".build", relative(".", process.argv[1]).replace(/\.ts$/, ".js"));
runOrExit(
  "--import=./.build/test/run/preload.js",
  process.execPath,
  "--no-addons",
  "--enable-source-maps",
  compiled,
);
process.exit();
