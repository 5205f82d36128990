import { X509Certificate } from "node:crypto";
import { readFileSync } from "node:fs";
import { t } from "tap";
import { deriveKeys } from "../../fixtures/derived-keys.ts";
import { findFixtures } from "../../fixtures/fixture-files.ts";
import { projectPath } from "../../harness/project.ts";

/** All that a CA certificate says. Its serial number and its signature are random. */
function contentOf(certificate: X509Certificate) {
  const { serialNumber, raw, fingerprint, fingerprint256, fingerprint512, ...content } =
    certificate.toLegacyObject();
  return content;
}

for (const { commit, path } of findFixtures("derived-keys.json"))
  t.test(`this build derives the keys and the certificates of ${commit}`, async (t) => {
    const pinned = JSON.parse(readFileSync(path, "utf8"));
    const derived = await deriveKeys(projectPath());
    t.strictSame(derived.values, pinned.values);
    for (const [name, pem] of Object.entries(derived.certificates)) {
      const certificate = new X509Certificate(pem);
      const trusted = new X509Certificate(pinned.certificates[name]);
      t.strictSame(contentOf(certificate), contentOf(trusted), name);
      t.ok(certificate.checkIssued(trusted), `${name}: the key id is the same`);
      t.ok(
        certificate.verify(trusted.publicKey),
        `${name}: the earlier certificate verifies a new signature`,
      );
    }
  });
