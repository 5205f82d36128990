// What the scripts beside this one have in common: each makes another package of what `npm run build` has made.
import { execFileSync } from "node:child_process";
import {
  chmodSync,
  copyFileSync,
  cpSync,
  mkdirSync,
  mkdtempSync,
  readdirSync,
  readFileSync,
  rmSync,
  statSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { fileURLToPath } from "node:url";

export const PROJECT = join(dirname(fileURLToPath(import.meta.url)), "..");
export const MANIFEST = JSON.parse(readFileSync(join(PROJECT, "package.json"), "utf8"));
export const VERSION = MANIFEST.version;
/** The file name of a release's software bill of materials. */
export const SBOM = `trivet-${VERSION}.cdx.json`;
/** The option `--to DIR` for `parseArgs`: the folder that a script writes its package to. */
export const TO = /** @type {const} */ ({ type: "string", default: join(PROJECT, "dist") });
/** Debian's names for the architectures that a release supports. */
export const ARCHITECTURES = ["amd64", "arm64"];
/** @typedef {"amd64" | "arm64"} Architecture */

/**
 * True for files in `dist/` that other packages are, not the program.
 * @param {string} path
 */
export function isPackage(path) {
  return /\.(?:deb|tgz|cdx\.json)$/.test(path);
}

/**
 * False for the files in docs/ that only draw the pictures, generate the reference or build the site.
 * @param {string} path
 */
export function isDocument(path) {
  return !/(?:\.mjs|[\\/](?:generate|mkdocs))$/.test(path);
}

/**
 * Prints the message, and ends this process.
 * @param {string} message
 * @returns {never}
 */
export function fail(message) {
  process.stderr.write(`${message}\n`);
  process.exit(1);
}

/**
 * Returns the values of `--arch`. Ends this process if one is unknown.
 * @param {string[]} names
 */
export function checkArchitectures(names) {
  if (!names.every((name) => ARCHITECTURES.includes(name)))
    fail(`--arch must be ${ARCHITECTURES.join(" or ")}.`);
  return /** @type {Architecture[]} */ (names);
}

/** An empty directory, gone when this process ends. */
export function scratchDirectory() {
  const directory = mkdtempSync(join(tmpdir(), "trivet-package-"));
  process.once("exit", () => rmSync(directory, { recursive: true }));
  return directory;
}

/**
 * Creates the directory with its parents, and returns its path.
 * @param {...string} parts
 */
export function makeDirectory(...parts) {
  mkdirSync(join(...parts), { recursive: true });
  return join(...parts);
}

/**
 * Returns the text of a file with each `@NAME@` replaced by that field.
 * @param {string} path
 * @param {Record<string, string | number>} fields
 */
export function fillIn(path, fields) {
  return readFileSync(path, "utf8").replace(/@([A-Z]+)@/g, (_, name) => `${fields[name]}`);
}

/** True if a person is watching. Other programs may then show their own progress. */
export const IS_WATCHED = process.stderr.isTTY === true;

/**
 * Tells a person what the build does next, and how long it has been running.
 * @param {string} what
 */
export function showStep(what) {
  const elapsed = new Date(performance.now()).toISOString().slice(11, 19);
  if (IS_WATCHED) process.stderr.write(`[${elapsed}] ${what}\n`);
}

/** @param {string} file */
export function printSize(file) {
  process.stdout.write(`${file}: ${statSync(file).size} bytes\n`);
}

/**
 * Returns a field from the text of a Debian `control` file. Ends this process if the field is missing.
 * @param {string} control
 * @param {string} name
 */
export function controlField(control, name) {
  return new RegExp(`^${name}: (.*)`, "m").exec(control)?.[1] ?? fail(`A control file has no field ${name}.`);
}

/**
 * Packs the tree `root` as a Debian package in the folder `to`. `debian` is a folder of the project with the template `control`, which
 * `fields` fill in, the file `copyright`, and any maintainer scripts.
 * @param {string} root
 * @param {string} debian
 * @param {Record<string, string | number>} fields
 * @param {{ to: string, compression: "xz" | "zstd" }} options
 */
export function buildDeb(root, debian, fields, { to, compression }) {
  const source = join(PROJECT, debian);
  const control = fillIn(join(source, "control"), {
    ...fields,
    SIZE: Number.parseInt(run("du", "-sk", "--apparent-size", root), 10),
  });
  const name = controlField(control, "Package");
  cpSync(join(source, "copyright"), join(root, "usr/share/doc", name, "copyright"));
  const metadata = makeDirectory(root, "DEBIAN");
  writeFileSync(join(metadata, "control"), control);
  for (const script of readdirSync(source).filter((each) => /^(?:pre|post)(?:inst|rm)$/.test(each))) {
    copyFileSync(join(source, script), join(metadata, script));
    chmodSync(join(metadata, script), 0o755);
  }
  // The modes must not depend on the builder's umask.
  run("chmod", "--recursive", "u=rwX,go=rX", root);
  const file = join(
    makeDirectory(to),
    `${name}_${controlField(control, "Version")}_${controlField(control, "Architecture")}.deb`,
  );
  run("dpkg-deb", "--build", "--root-owner-group", `-Z${compression}`, root, file);
  printSize(file);
}

/**
 * Runs the program, and returns its standard output. Ends this process if the program is not installed, or fails.
 * @param {string} program
 * @param {...string} args
 */
export function run(program, ...args) {
  try {
    return execFileSync(program, args, { encoding: "utf8", stdio: ["ignore", "pipe", "inherit"] });
  } catch (error) {
    const { code, stdout } = /** @type {{ code?: string, stdout?: string }} */ (error);
    return fail(
      code === "ENOENT"
        ? `This build needs ${program}, which is not installed. Install it with apt, and try again.`
        : `${stdout ?? ""}The build has stopped, because ${program} failed.`,
    );
  }
}

/**
 * Runs the program that `npm run build` has made.
 * @param {...string} args
 */
export function trivet(...args) {
  return run(process.execPath, join(PROJECT, "dist/trivet.mjs"), ...args);
}
