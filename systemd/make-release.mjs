// `npm run release`: writes the npm package, the Debian package, an artifact of that package, the tarballs, the SBOM and their
// checksums to release/. Its flags (--arch, --mirror) are those of make-tarball.mjs. If TRIVET_ARTIFACT_KEY names a key file, the
// artifact is signed with it, and release/ is also a channel.
//
// trivet-kubernetes is not part of a release. It repackages the Kubernetes that an operator has chosen and downloaded, and must follow
// upstream's security fixes rather than Trivet's versions.
import { createHash } from "node:crypto";
import { mkdirSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { PROJECT, run, trivet, VERSION } from "./package.mjs";

const OUT_DIR = join(PROJECT, "release");
const signing = process.env.TRIVET_ARTIFACT_KEY ? ["--key", process.env.TRIVET_ARTIFACT_KEY] : [];

// The tarballs come last, and need these. Fail before the previous release is deleted.
for (const program of ["mmdebstrap", "patchelf"]) run(program, "--version");

rmSync(OUT_DIR, { recursive: true, force: true });
mkdirSync(OUT_DIR);
make("make-npm.mjs");
make("make-sbom.mjs");
make("make-deb.mjs");
const [deb, artifact] = [`trivet_${VERSION}_all.deb`, `trivet-${VERSION}.tvt`];
trivet("artifact", "build", join(OUT_DIR, artifact), join(OUT_DIR, deb), ...signing);
if (signing.length > 0) process.stdout.write(trivet("channel", "publish", OUT_DIR, ...signing));
make("make-tarball.mjs", ...process.argv.slice(2));
// The checksums come last, so a folder that has them is complete.
writeFileSync(join(OUT_DIR, "SHA256SUMS"), readdirSync(OUT_DIR).sort().map(checksumLine).join(""));

function make(script, ...args) {
  process.stdout.write(run(process.execPath, join(import.meta.dirname, script), ...args, "--to", OUT_DIR));
}

/** In the format that `sha256sum --check` reads. */
function checksumLine(name) {
  const bytes = readFileSync(join(OUT_DIR, name));
  return `${createHash("sha256").update(bytes).digest("hex")}  ${name}\n`;
}
