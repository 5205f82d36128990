import { execFile } from "node:child_process";
import { copyFileSync, existsSync, mkdirSync, readdirSync } from "node:fs";
import { join } from "node:path";
import { promisify } from "node:util";
import { ARCH, makeNodePackage, makeRelease } from "../harness/archives.ts";
import { makePackage, newDirectory } from "../harness/bundle.ts";
import { needPrograms, needRoot } from "../harness/programs.ts";
import { projectPath } from "../harness/project.ts";
import { RELEASE_KEY } from "../harness/release-key.ts";
import { CACHE } from "./hosts/debian-base.ts";

/** Builds take minutes. With `TEST_BUILDS=DIR`, they stay in that directory, and later runs use them as they are. */
const BUILDS = process.env["TEST_BUILDS"] || newDirectory("builds");
mkdirSync(BUILDS, { recursive: true });

function runScript(name: string, ...flags: readonly string[]): Promise<unknown> {
  return promisify(execFile)(process.execPath, [projectPath(`packaging/${name}`), ...flags]);
}

/** Resolves with the paths of the two packages that every box needs, trivet and trivet-node. They exist until this process exits. */
export async function buildBoxPackages(): Promise<readonly [agent: string, node: string]> {
  return [makePackage("deb"), await makeNodePackage(newDirectory("node"))];
}

/** Resolves with the directory of a release. Only this machine's architecture gets Kubernetes. */
export async function buildRelease(arch = ARCH): Promise<string> {
  const to = join(BUILDS, arch);
  if (existsSync(join(to, "SHA256SUMS"))) return to;
  // A later run may add an image to this release.
  copyFileSync(RELEASE_KEY.file, `${to}.key`);
  await makeRelease(to, arch);
  return to;
}

/** Resolves with the paths of an uncompressed disk image, and of its system as an artifact. */
export async function buildImage(
  arch = ARCH,
): Promise<{ readonly image: string; readonly artifact: string }> {
  needRoot();
  needPrograms("mmdebstrap", "mcopy", "sfdisk");
  const release = await buildRelease(arch);
  const find = (pattern: RegExp) =>
    readdirSync(release)
      .flatMap((name) => (pattern.test(name) ? join(release, name) : []))
      .at(-1);
  const flags = [
    "--arch",
    arch,
    "--release",
    release,
    "--release-key",
    `${release}.key`,
    "--fast",
    "--cache",
    CACHE,
    ...(arch === ARCH ? [] : ["--no-kubernetes"]),
  ];
  if (find(/^system-/) === undefined) await runScript("make-image.mjs", ...flags);
  return { image: find(/\.img$/) ?? "", artifact: find(/^system-/) ?? "" };
}
