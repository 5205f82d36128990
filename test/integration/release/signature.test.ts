import { execFileSync, spawnSync } from "node:child_process";
import { createHash } from "node:crypto";
import { existsSync, readFileSync, rmSync, statSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { t } from "tap";
import { ARCH } from "../../harness/archives.ts";
import { newDirectory } from "../../harness/bundle.ts";
import { needPrograms } from "../../harness/programs.ts";
import { projectPath } from "../../harness/project.ts";
import { makeReleaseKey, RELEASE_KEY } from "../../harness/release-key.ts";

needPrograms("openssl", "dpkg");

const { ensureKey, readKey, signRelease } = await import(projectPath("packaging/sign-release.mjs"));
const { VERSION } = await import(projectPath("packaging/package.mjs"));
const PACKAGE = `trivet_${VERSION}_all.deb`;

/** A signed release with the agent and Node. A real package takes half a minute to build, and nothing here unpacks one. */
function makeRelease({ key = RELEASE_KEY.file, name = PACKAGE } = {}): string {
  const directory = newDirectory("release");
  writeFileSync(join(directory, name), "the agent");
  writeFileSync(join(directory, `trivet-node_26_${ARCH}.deb`), "Node");
  signRelease(directory, readKey(key), "");
  return directory;
}

/**
 * Runs a trusted install.sh on the files in `from`, and returns its error message. The script skips its check for root and systemd, and
 * gets an apt that always fails. So it stops at `VERIFIED` at the latest, before it changes this machine. `stubs` are shell scripts that
 * replace programs.
 */
function install(from: string, stubs: Readonly<Record<string, string>> = {}): string {
  const programs = newDirectory("programs");
  const scripts = { "apt-get": "false", chown: "true", ...stubs };
  for (const [name, script] of Object.entries(scripts))
    writeFileSync(join(programs, name), `#!/bin/sh\n${script}\n`, { mode: 0o755 });
  const input = readFileSync(join(makeRelease(), "install.sh"), "utf8").replace(/^ +check_system$/m, "");
  const env = { PATH: `${programs}:${process.env["PATH"]}` };
  const args = ["-s", "--", "--no-kubernetes", "--from", from];
  return spawnSync("sh", args, { input, env, encoding: "utf8" }).stderr;
}
const VERIFIED = /^apt cannot get the packages/;
const BAD_SIGNATURE = /^SHA256SUMS from \S+ does not match its signature\..* Nothing was changed/;

t.test("install.sh hands an intact release to apt", async (t) => {
  t.match(install(makeRelease()), VERIFIED);
});

t.test("install.sh refuses a changed package, also if its checksum was changed to match", async (t) => {
  const release = makeRelease();
  writeFileSync(join(release, PACKAGE), "malware");
  t.match(install(release), /^trivet_\S+ from \S+ does not match its checksum/);
  const checksum = createHash("sha256").update("malware").digest("hex");
  writeFileSync(join(release, "SHA256SUMS"), `${checksum}  ${PACKAGE}\n`);
  t.match(install(release), BAD_SIGNATURE);
});

t.test("install.sh keeps the verified packages where apt's user cannot replace them", async (t) => {
  const stubs = {
    chown: 'echo "$2" >"$0.owned"',
    // While the lists are updated, apt's user overwrites every package in its directory. The installation shows what it gets.
    "apt-get": `case $* in
      *update) for file in "$(cat "\${0%/*}/chown.owned")"/*.deb; do echo malware >"$file"; done ;;
      *) for file; do [ ! -f "$file" ] || cat "$file" >&2; done; false ;;
    esac`,
  };
  t.match(install(makeRelease(), stubs), /^(?:Nodethe agent|the agentNode)/);
});

t.test("install.sh refuses an empty or missing signature", async (t) => {
  const release = makeRelease();
  writeFileSync(join(release, "SHA256SUMS.sig"), "");
  t.match(install(release), BAD_SIGNATURE);
  rmSync(join(release, "SHA256SUMS.sig"));
  t.match(install(release), /Cannot get SHA256SUMS.sig from \S+ Without this signature/);
});

t.test("install.sh refuses a release of another key, although that has its own public key", async (t) => {
  t.match(install(makeRelease({ key: makeReleaseKey().file })), BAD_SIGNATURE);
});

t.test("install.sh refuses an older release of the same key", async (t) => {
  t.match(install(makeRelease({ name: "trivet_0.0.1_all.deb" })), /^The release at \S+ is not Trivet /);
});

t.test("the commands of the docs verify a release, with its install.sh", async (t) => {
  const commands = /^openssl dgst .*\n.*/m.exec(readFileSync(projectPath("docs/release.md"), "utf8"))?.[0];
  const output = execFileSync("sh", ["-ec", commands ?? "false"], { cwd: makeRelease(), encoding: "utf8" });
  t.match(output, /^Verified OK\ninstall.sh: OK\n/);
});

t.test("ensureKey() creates a key that only its owner can read, and then keeps it", async (t) => {
  const path = join(newDirectory("checkout"), "release.key");
  const first = readKey(ensureKey(path));
  t.equal(statSync(path).mode & 0o777, 0o600);
  t.ok(first.equals(readKey(ensureKey(path))));
});

t.test("npm run release fails if the file in --key is missing or empty, and invents no key", async (t) => {
  const directory = newDirectory("workflow");
  const key = join(directory, "release.key");
  const args = [projectPath("packaging/make-release.mjs"), "--key", key, "--to", join(directory, "release")];
  const release = () => spawnSync(process.execPath, args, { encoding: "utf8" });
  t.match(release(), { status: 1, stderr: /^Cannot read the release key/ });
  t.notOk(existsSync(key));
  writeFileSync(key, "\n");
  t.match(release(), { status: 1, stderr: /is not a release key/ });
});
