// npm's `prepare` script. It builds dist/ for `npm ci`, for `npm pack`, and for `npm install` from a git URL. The last two may start from a
// clone without node_modules. The package has no dependencies, because all of its libraries are in the bundle.
import { execSync } from "node:child_process";
import { existsSync, mkdirSync, realpathSync, unlinkSync } from "node:fs";
import { join, sep } from "node:path";
import { MANIFEST, PROJECT } from "./package.mjs";

/** The nested npm inherits the flags of the outer one, so these undo all that would keep it from installing here. */
const INSTALL_HERE = "npm ci --no-global --location=project --no-dry-run --include=dev --ignore-scripts";

// For a git URL, npm first runs `npm install` in a temporary clone, and then runs this script a second time, to pack the clone.
const isFirstOfTwoRuns = process.env["_PACOTE_NO_PREPARE_"] !== undefined;
if (!isFirstOfTwoRuns) {
  if (isTemporaryClone()) removeGlobalLink();
  if (!existsSync(join(PROJECT, "node_modules/esbuild"))) runInProject(INSTALL_HERE);
  runInProject("npm run --silent build -- --quiet");
}

function isTemporaryClone() {
  const cache = process.env["npm_config_cache"];
  return cache !== undefined && existsSync(cache) && PROJECT.startsWith(realpathSync(cache) + sep);
}

/**
 * The `npm install` in the temporary clone inherits `--global`. So it installs no libraries, and replaces the directory that is waiting for
 * the package with a link to the clone. npm would unpack through that link, delete the clone, and report success.
 */
function removeGlobalLink() {
  const target = join(execSync("npm root --global", { encoding: "utf8" }).trim(), MANIFEST.name);
  if (!existsSync(target) || realpathSync(target) !== PROJECT) return;
  unlinkSync(target);
  mkdirSync(target);
}

/**
 * Standard output stays free for `npm pack`, which prints the file's name there.
 * @param {string} command
 */
function runInProject(command) {
  execSync(command, { cwd: PROJECT, stdio: ["ignore", process.stderr, process.stderr] });
}
