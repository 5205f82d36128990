// What the scripts beside this one have in common: each makes another package of what `npm run build` has made.
import { execFileSync } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { fileURLToPath } from "node:url";

export const PROJECT = join(dirname(fileURLToPath(import.meta.url)), "..");
export const MANIFEST = JSON.parse(readFileSync(join(PROJECT, "package.json"), "utf8"));
export const VERSION = MANIFEST.version;
/** The option `--to DIR` for `parseArgs`: the folder that a script writes its package to. */
export const TO = { type: "string", default: join(PROJECT, "dist") };
/** Of Debian, whose Node is new enough. */
export const RELEASE = "trixie";
export const UNITS = [
  "trivet.slice",
  "trivet.service",
  "trivet-fence.service",
  "trivet-fence.path",
  "trivet-firmware.service",
  "trivet-firmware.socket",
  "trivet-firmware.path",
  "trivet-update.socket",
];

/** True for files in `dist/` that other packages are, not the program. */
export function isPackage(path) {
  return /\.(?:deb|xz|img|tgz|tvt|cdx\.json)$/.test(path);
}

/** An empty directory, gone when this process ends. */
export function scratchDirectory() {
  const directory = mkdtempSync(join(tmpdir(), "trivet-package-"));
  process.once("exit", () => rmSync(directory, { recursive: true }));
  return directory;
}

/** Runs the program, and returns its standard output. Ends this process if the program is not installed. */
export function run(program, ...args) {
  try {
    return execFileSync(program, args, { encoding: "utf8", stdio: ["ignore", "pipe", "inherit"] });
  } catch (error) {
    if (error.code !== "ENOENT") throw error;
    process.stderr.write(
      `This build needs ${program}, which is not installed. Install it with apt, and try again.\n`,
    );
    process.exit(1);
  }
}

/** Runs the program that `npm run build` has made. */
export function trivet(...args) {
  return run(process.execPath, join(PROJECT, "dist/trivet.mjs"), ...args);
}
