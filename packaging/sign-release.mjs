// The release key signs a release's SHA256SUMS, and install.sh verifies that signature with openssl before it trusts a checksum.
// The key is ECDSA with P-256 and not Ed25519, because `openssl dgst` verifies that in one command, also in old versions and in LibreSSL.
import { execFileSync, spawnSync } from "node:child_process";
import { createPrivateKey, createPublicKey, generateKeyPairSync, sign, verify } from "node:crypto";
import { existsSync, readdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { fail, fillIn, PROJECT, VERSION } from "./package.mjs";

/** OpenSSL's name for P-256. */
const CURVE = "prime256v1";
export const DEFAULT_KEY = join(PROJECT, "release.key");

/**
 * Creates a release key at `path`, unless that file exists. Returns `path`.
 * @param {string} path
 */
export function ensureKey(path) {
  if (existsSync(path)) return path;
  const { privateKey } = generateKeyPairSync("ec", { namedCurve: CURVE });
  writeFileSync(path, privateKey.export({ type: "pkcs8", format: "pem" }), { mode: 0o600, flag: "wx" });
  process.stdout.write(
    `Created the release key ${path}, which signs the releases that you build here. Git ignores it. Keep it secret.\n`,
  );
  return path;
}

/**
 * Returns the private key in a PEM file. Ends this process if the file has no release key.
 * @param {string} path
 */
export function readKey(path) {
  try {
    const key = createPrivateKey(readFileSync(path));
    if (key.asymmetricKeyDetails?.namedCurve === CURVE) return key;
  } catch (error) {
    if (error instanceof Error && "syscall" in error) fail(`Cannot read the release key: ${error.message}`);
  }
  return fail(`${path} is not a release key, which is an unencrypted P-256 private key in PEM format.`);
}

/**
 * Completes the release in `directory`: adds the public half of `key`, install.sh, the checksums of all files, and their signature.
 * `url` is where install.sh looks for the files by default, and may be empty.
 * @param {string} directory
 * @param {import("node:crypto").KeyObject} key
 * @param {string} url
 */
export function signRelease(directory, key, url) {
  const publicKey = createPublicKey(key).export({ type: "spki", format: "pem" }).toString();
  writeFileSync(join(directory, "release.key.pem"), publicKey);
  const script = fillIn(join(import.meta.dirname, "install.sh"), {
    VERSION,
    URL: url,
    KEY: publicKey.trim(),
  });
  writeFileSync(join(directory, "install.sh"), script, { mode: 0o755 });
  signChecksums(directory, key, checksumsOf(directory, readdirSync(directory).sort()));
}

/**
 * Ends this process unless `key` has signed the release in `directory`, and its files are unaltered.
 * @param {string} directory
 * @param {import("node:crypto").KeyObject} key
 */
export function checkRelease(directory, key) {
  const [checksums, signature] = [join(directory, "SHA256SUMS"), join(directory, "SHA256SUMS.sig")];
  if (!existsSync(checksums) || !existsSync(signature))
    fail(`${directory} is not a release. Run npm run release first.`);
  if (!verify("sha256", readFileSync(checksums), key, readFileSync(signature)))
    fail(`Another key has signed ${checksums}. Pass that key with --release-key, or run npm run release.`);
  const check = ["--check", "--quiet", "--ignore-missing", "SHA256SUMS"];
  if (spawnSync("sha256sum", check, { cwd: directory, stdio: "inherit" }).status !== 0)
    fail(`A file in ${directory} has been altered. Run npm run release again.`);
}

/**
 * Adds these files of `directory` to its signed checksums. The other checksums stay as they are, so nothing else gets signed by accident.
 * @param {string} directory
 * @param {import("node:crypto").KeyObject} key
 * @param {string[]} names
 */
export function addToRelease(directory, key, names) {
  const lines = readFileSync(join(directory, "SHA256SUMS"), "utf8").split(/(?<=\n)/);
  const others = lines.filter((line) => !names.some((name) => line.endsWith(`  ${name}\n`)));
  signChecksums(directory, key, others.join("") + checksumsOf(directory, names));
}

/**
 * @param {string} directory
 * @param {import("node:crypto").KeyObject} key
 * @param {string} checksums
 */
function signChecksums(directory, key, checksums) {
  writeFileSync(join(directory, "SHA256SUMS"), checksums);
  writeFileSync(join(directory, "SHA256SUMS.sig"), sign("sha256", Buffer.from(checksums), key));
}

/**
 * @param {string} directory
 * @param {string[]} names
 */
function checksumsOf(directory, names) {
  return execFileSync("sha256sum", ["--", ...names], { cwd: directory, encoding: "utf8" });
}
