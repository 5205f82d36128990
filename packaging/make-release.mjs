// `npm run release -- [--arch ARCH]... [--key FILE] [--url URL] [--without NAME]... [--sources DIR] [--to DIR]`: writes the files of a
// release to release/.
//
// It downloads the Kubernetes and the Node that `kubernetes.json` and `node.json` in the folder `--sources` name. `--without kubernetes`
// or `--without node` leaves that package out. `--url` is where the files will be published, so that install.sh can download them.
// If TRIVET_ARTIFACT_KEY names a key file, the artifacts of the agent and its Node are signed with it, and the release is also a channel.
//
// The release key signs SHA256SUMS, and its public half goes into install.sh. `--key` names an existing key. Without that flag, the key is
// `release.key` in the checkout, which the first run creates.
import { cpSync, existsSync, globSync, readdirSync, rmSync } from "node:fs";
import { join } from "node:path";
import { parseArgs } from "node:util";
import {
  ARCHITECTURES,
  checkArchitectures,
  fail,
  PROJECT,
  printSize,
  run,
  scratchDirectory,
  showStep,
  trivet,
  VERSION,
} from "./package.mjs";
import { DEFAULT_KEY, ensureKey, readKey, signRelease } from "./sign-release.mjs";

const UPSTREAM = ["kubernetes", "node"];

const { values: flags } = parseArgs({
  options: {
    arch: { type: "string", multiple: true, default: ARCHITECTURES },
    key: { type: "string" },
    url: { type: "string", default: "" },
    without: { type: "string", multiple: true, default: [] },
    sources: { type: "string", default: join(PROJECT, "configs") },
    cache: { type: "string" },
    to: { type: "string", default: join(PROJECT, "release") },
  },
});
if (!flags.without.every((name) => UPSTREAM.includes(name)))
  fail(`--without must be ${UPSTREAM.join(" or ")}.`);
if (!/^(?:https?:\/\/[^\s']+)?$/.test(flags.url)) fail("--url must be an http:// or https:// URL.");
if (existsSync(flags.to) && readdirSync(flags.to).length > 0 && !existsSync(join(flags.to, "SHA256SUMS")))
  fail(`${flags.to} is neither empty nor an earlier release. Remove it, or pass another folder with --to.`);

const key = readKey(flags.key ?? ensureKey(DEFAULT_KEY));
const release = scratchDirectory();
const included = UPSTREAM.filter((name) => !flags.without.includes(name));
for (const name of included)
  make(
    `make-${name}-deb.mjs`,
    ...checkArchitectures(flags.arch).flatMap((arch) => ["--arch", arch]),
    ...["--sources", join(flags.sources, `${name}.json`), ...(flags.cache ? ["--cache", flags.cache] : [])],
  );
for (const script of ["make-npm.mjs", "make-deb.mjs"]) make(script);
make("make-sbom.mjs", ...included.flatMap((name) => ["--upstream", join(flags.sources, `${name}.json`)]));

cpSync(join(import.meta.dirname, "Containerfile"), join(release, "Containerfile"));

const artifactKey = process.env["TRIVET_ARTIFACT_KEY"];
const signing = artifactKey ? ["--key", artifactKey] : [];
for (const arch of flags.arch) {
  const packages = globSync(join(release, `trivet{_*_all,-node_*_${arch}}.deb`)).sort();
  const artifact = join(release, `trivet-${VERSION}-${arch}.tvt`);
  trivet("update", "create", artifact, ...packages, "--compatible", arch, ...signing);
}
if (signing.length > 0) process.stdout.write(trivet("update", "publish", release, ...signing));

showStep("Signing the release");
signRelease(release, key, flags.url);

// The previous release stays until the new one is complete.
rmSync(flags.to, { recursive: true, force: true });
for (const name of readdirSync(release).sort()) {
  cpSync(join(release, name), join(flags.to, name));
  printSize(join(flags.to, name));
}

/**
 * @param {string} script
 * @param {...string} args
 */
function make(script, ...args) {
  showStep(`Running ${script}`);
  run(process.execPath, join(import.meta.dirname, script), ...args, "--to", release);
}
