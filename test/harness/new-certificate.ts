import { generateKeyPairSync, randomBytes } from "node:crypto";
import { Authority } from "../../agent/core/tls/authority.ts";

const DAY_MS = 86_400_000;

/** A certificate for 127.0.0.1 from a new authority. All values are PEM. */
export function newCertificate(): {
  readonly cert: string;
  readonly key: string;
  readonly authority: string;
} {
  const { privateKey, publicKey } = generateKeyPairSync("ec", { namedCurve: "prime256v1" });
  const authority = new Authority(randomBytes(32), "test");
  const valid = { fromMs: Date.now() - DAY_MS, untilMs: Date.now() + DAY_MS };
  return {
    cert: authority.issueFor(publicKey, ["127.0.0.1"], valid),
    key: privateKey.export({ type: "pkcs8", format: "pem" }).toString(),
    authority: authority.certificate,
  };
}
