import { execFile } from "node:child_process";
import { generateKeyPairSync } from "node:crypto";
import { readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { Readable } from "node:stream";
import { promisify } from "node:util";
import { type Test, t } from "tap";
import { buildArtifact, openArtifact, writeArtifact } from "../../../agent/protocol/artifacts/artifact.ts";
import { parseTrustedKey, signWith, verifySigned } from "../../../agent/protocol/keys/signature.ts";
import { DESCRIPTION } from "../../harness/fleet/sample-release.ts";
import { runTrivet } from "../../harness/run-trivet.ts";

const { privateKey, publicKey } = generateKeyPairSync("ed25519");
const FILES = { "app.deb": "a package", "notes.txt": "", "blob.bin": "x".repeat(100_000) };

/** Builds a signed artifact that contains `FILES`, and returns its path. */
async function makeArtifact(t: Test): Promise<string> {
  const directory = t.testdir(FILES);
  const path = join(directory, "app.tvt");
  const paths = Object.keys(FILES).map((name) => join(directory, name));
  const artifact = await buildArtifact({ ...DESCRIPTION, version: "1.2~rc1" }, paths);
  await writeArtifact(path, {
    ...artifact,
    signatures: [signWith(privateKey, "artifact", artifact.manifestBytes)],
  });
  return path;
}

/** Extracts all files of an artifact, as a box does. */
async function takeAll(bytes: Uint8Array): Promise<Record<string, string>> {
  const artifact = await openArtifact(Readable.from([bytes]));
  verifySigned("artifact", artifact.manifestBytes, artifact.signatures, [publicKey]);
  const taken: Record<string, string> = {};
  for await (const { file, body } of artifact.files()) {
    const chunks: Uint8Array[] = [];
    for await (const chunk of body) chunks.push(chunk);
    taken[file.name] = Buffer.concat(chunks).toString();
  }
  return taken;
}

t.test("an artifact returns the files that it was built from, and tar(1) can read it", async (t) => {
  const path = await makeArtifact(t);
  t.strictSame(await takeAll(await readFile(path)), FILES);
  const { stdout } = await promisify(execFile)("tar", ["-tf", path]);
  t.strictSame(stdout.trim().split("\n"), ["manifest.json", "manifest.sig", ...Object.keys(FILES)]);
});

t.test("openArtifact() returns only the signed files, whichever byte is changed or missing", async (t) => {
  const bytes = await readFile(await makeArtifact(t));
  let refused = 0;
  for (let at = 0; at < bytes.length; at += 509) {
    const changed = Buffer.from(bytes);
    changed.writeUInt8(changed.readUInt8(at) ^ 1, at);
    // The signature does not cover bytes that do not matter: a file's owner, its date and its padding.
    const taken = await takeAll(changed).catch((error) => error.code);
    if (typeof taken === "string") refused += 1;
    else t.strictSame(taken, FILES, `byte ${at}`);
    t.strictNotSame(await takeAll(bytes.subarray(0, at)).catch((error) => error.code), FILES, `cut at ${at}`);
  }
  t.ok(refused > bytes.length / 509 / 2, `${refused} refused`);
});

t.test("verifySigned() requires a signature from at least one trusted key", async (t) => {
  const stranger = generateKeyPairSync("ed25519");
  const { manifestBytes, signatures } = await openArtifact(
    Readable.from([await readFile(await makeArtifact(t))]),
  );
  t.throws(() => verifySigned("artifact", manifestBytes, signatures, [stranger.publicKey]), {
    code: "untrusted",
  });
  t.throws(() => verifySigned("artifact", manifestBytes, [], [publicKey]), { code: "untrusted" });
  const both = [...signatures, signWith(stranger.privateKey, "artifact", manifestBytes)];
  t.ok(verifySigned("artifact", manifestBytes, both, [stranger.publicKey]));
  const [forged] = signatures.map((each) => ({ ...each, signature: Buffer.alloc(64) }));
  t.throws(() => verifySigned("artifact", manifestBytes, forged ? [forged] : [], [publicKey]), {
    code: "untrusted",
  });
});

t.test("trivet artifact builds, signs again, and verifies", async (t) => {
  const directory = t.testdir({ "app.deb": "a package" });
  const [key, other, artifact, file] = ["one.key", "two.key", "app.tvt", "app.deb"].map((name) =>
    join(directory, name),
  ) as [string, string, string, string];
  const run = async (...args: string[]): Promise<string> => {
    const { code, stdout, stderr } = await runTrivet(args);
    return code === 0 ? stdout : stderr;
  };
  await run("key", "create", "--signing", key);
  await run("key", "create", "--signing", other);
  t.match(
    await run("key", "create", "--signing", key),
    /one\.key already exists\. Move it away/,
    "no key is replaced",
  );
  t.match(
    await run("update", "create", artifact, file, "--name", "app", "--version", "3"),
    /signed by no key \(boxes reject unsigned artifacts\)/,
  );
  t.match(await run("update", "show", artifact, "--key", `${key}.pem`), /signatures: none/);
  await run("update", "sign", artifact, "--key", key);
  t.match(await run("update", "sign", artifact, "--key", other), /signed by [0-9a-f]{32}, [0-9a-f]{32}\n/);
  t.match(await run("update", "show", artifact, "--key", `${key}.pem`), /^app 3, for any board/);
  t.match(await run("update", "show", artifact, "--key", `${other}.pem`), /^app 3, for any board/);
  t.match(
    await run("update", "create", artifact, file, "--name", "a b", "--version", "3"),
    /in the manifest, `name` must be 1 to 100 letters/,
  );
  t.match(
    await run("update", "create", artifact, file, "--name", "patches", "--version", "3"),
    /the name patches is reserved/,
  );
  const rsa = join(directory, "rsa.pem");
  const { publicKey: wrong } = generateKeyPairSync("rsa", { modulusLength: 2048 });
  await writeFile(rsa, wrong.export({ type: "spki", format: "pem" }));
  t.match(await run("update", "show", artifact, "--key", rsa), /not an Ed25519 public key/);
});

t.test("parseTrustedKey() accepts keys from openssl", async (t) => {
  const { stdout } = await promisify(execFile)("openssl", ["genpkey", "-algorithm", "ed25519"]);
  t.equal(parseTrustedKey(stdout, "key").asymmetricKeyType, "ed25519");
});
