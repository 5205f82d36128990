// What the scripts beside this one have in common: each makes another package of what `npm run build` has made.
import { execFileSync } from "node:child_process";
import {
  chmodSync,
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
/** The option `--to DIR` for `parseArgs`: the folder that a script writes its package to. */
export const TO = { type: "string", default: join(PROJECT, "dist") };
/** Debian's names for the architectures that a release supports. */
export const ARCHITECTURES = ["amd64", "arm64"];

/** True for files in `dist/` that other packages are, not the program. */
export function isPackage(path) {
  return /\.(?:deb|tgz|cdx\.json)$/.test(path);
}

/** False for the files in docs/ that only draw the pictures or build the site. */
export function isDocument(path) {
  return !/(?:\.mjs|[\\/]mkdocs)$/.test(path);
}

/** Prints the message, and ends this process. */
export function fail(message) {
  process.stderr.write(`${message}\n`);
  process.exit(1);
}

/** Returns the values of `--arch`. Ends this process if one is unknown. */
export function checkArchitectures(names) {
  if (!names.every((name) => ARCHITECTURES.includes(name)))
    fail(`--arch must be ${ARCHITECTURES.join(" or ")}.`);
  return names;
}

/** An empty directory, gone when this process ends. */
export function scratchDirectory() {
  const directory = mkdtempSync(join(tmpdir(), "trivet-package-"));
  process.once("exit", () => rmSync(directory, { recursive: true }));
  return directory;
}

/** Creates the directory with its parents, and returns its path. */
export function makeDirectory(...parts) {
  mkdirSync(join(...parts), { recursive: true });
  return join(...parts);
}

/** Returns the text of a file with each `@NAME@` replaced by that field. */
export function fillIn(path, fields) {
  return readFileSync(path, "utf8").replace(/@([A-Z]+)@/g, (_, name) => fields[name]);
}

export function printSize(file) {
  process.stdout.write(`${file}: ${statSync(file).size} bytes\n`);
}

/**
 * Packs the tree `root` as a Debian package in the folder `to`. `debian` is a folder of the project with the template `control`, which
 * `fields` fill in, the file `copyright`, and any maintainer scripts.
 */
export function buildDeb(root, debian, fields, { to, compression }) {
  const source = join(PROJECT, debian);
  const control = fillIn(join(source, "control"), {
    ...fields,
    SIZE: Number.parseInt(run("du", "-sk", "--apparent-size", root), 10),
  });
  const [name, version, arch] = ["Package", "Version", "Architecture"].map(
    (field) => new RegExp(`^${field}: (.*)`, "m").exec(control)[1],
  );
  cpSync(join(source, "copyright"), join(root, "usr/share/doc", name, "copyright"));
  const metadata = makeDirectory(root, "DEBIAN");
  writeFileSync(join(metadata, "control"), control);
  for (const script of readdirSync(source).filter((each) => /^(?:pre|post)(?:inst|rm)$/.test(each))) {
    cpSync(join(source, script), join(metadata, script));
    chmodSync(join(metadata, script), 0o755);
  }
  // The modes must not depend on the builder's umask.
  run("chmod", "--recursive", "u=rwX,go=rX", root);
  const file = join(makeDirectory(to), `${name}_${version}_${arch}.deb`);
  run("dpkg-deb", "--build", "--root-owner-group", `-Z${compression}`, root, file);
  printSize(file);
}

/** Runs the program, and returns its standard output. Ends this process if the program is not installed, or fails. */
export function run(program, ...args) {
  try {
    return execFileSync(program, args, { encoding: "utf8", stdio: ["ignore", "pipe", "inherit"] });
  } catch (error) {
    return fail(
      error.code === "ENOENT"
        ? `This build needs ${program}, which is not installed. Install it with apt, and try again.`
        : `${error.stdout ?? ""}The build has stopped, because ${program} failed.`,
    );
  }
}

/** Runs the program that `npm run build` has made. */
export function trivet(...args) {
  return run(process.execPath, join(PROJECT, "dist/trivet.mjs"), ...args);
}
