import { execFile } from "node:child_process";
import { generateKeyPairSync } from "node:crypto";
import { writeFile } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";
import { t } from "tap";
import { Authority } from "../../../agent/core/tls/authority.ts";
import { nodeIdOfKey, publicKeyOf } from "../../../agent/platform/crypto/identity-key.ts";
import { needPrograms } from "../../harness/programs.ts";

needPrograms("openssl");

const run = promisify(execFile);
const KEY = Buffer.alloc(32, 7);
const OTHER_KEY = Buffer.alloc(32, 8);
const CLUSTER = "shops";
const DAY_MS = 24 * 3_600_000;

t.test("Authority issues certificates that pass OpenSSL's strict checks", async (t) => {
  const { privateKey } = generateKeyPairSync("ed25519");
  const nodeId = nodeIdOfKey(publicKeyOf(privateKey));
  const authority = new Authority(KEY, CLUSTER);
  const certificate = authority.issue(privateKey, {
    fromMs: Date.now() - DAY_MS,
    untilMs: Date.now() + DAY_MS,
  });
  const directory = t.testdir();
  const [root, leaf, other] = ["root.pem", "leaf.pem", "other.pem"].map((name) => join(directory, name));
  if (root === undefined || leaf === undefined || other === undefined) throw new Error("no paths");
  await writeFile(root, authority.certificate);
  await writeFile(leaf, certificate);
  await writeFile(other, new Authority(OTHER_KEY, CLUSTER).certificate);
  const verify = (ca: string, ...args: readonly string[]) =>
    run("openssl", ["verify", "-x509_strict", "-CAfile", ca, ...args, leaf]);
  for (const purpose of ["sslserver", "sslclient"])
    t.match((await verify(root, "-purpose", purpose)).stdout, /leaf\.pem: OK/);
  await t.rejects(verify(other), /unable to get local issuer certificate/);
  await t.rejects(verify(root, "-attime", String(Math.floor(Date.now() / 1000) + 2 * 86_400)), /expired/);
  const { stdout } = await run("openssl", ["x509", "-in", leaf, "-noout", "-text", "-certopt", "ext_error"]);
  // Newer versions of OpenSSL print no spaces around the equals signs.
  t.match(stdout.replaceAll(" = ", "="), `Subject: O=${CLUSTER}, CN=${nodeId}`);
  t.match(stdout, "Public Key Algorithm: ED25519");
});
