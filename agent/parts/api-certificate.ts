import { generateKeyPairSync } from "node:crypto";
import { readFile } from "node:fs/promises";
import { hostname, networkInterfaces } from "node:os";
import type { Settings } from "../config/settings.ts";
import { invariant } from "../platform/invariant.ts";
import type { NodeCertificate } from "../tls/node-certificate.ts";
import type { CertificatePair } from "../tls/sign-certificate.ts";

/**
 * Returns a function that resolves with the API's current certificate. It comes from the files named in the settings, or is issued by the
 * cluster's CA for this machine's names and addresses.
 */
export function apiCertificate(
  {
    httpsCert,
    httpsKey,
    name,
    siteAddress,
  }: Pick<Settings, "httpsCert" | "httpsKey" | "name" | "siteAddress">,
  node: NodeCertificate | null,
): () => Promise<CertificatePair> {
  if (httpsCert !== null && httpsKey !== null)
    return async () => ({
      cert: await readFile(httpsCert, "latin1"),
      key: await readFile(httpsKey, "latin1"),
    });
  invariant(node !== null, "the settings let nobody have https without a certificate");
  // Use a separate key, because browsers do not support the node's Ed25519 key.
  const { privateKey, publicKey } = generateKeyPairSync("ec", { namedCurve: "prime256v1" });
  const key = privateKey.export({ type: "pkcs8", format: "pem" }).toString();
  let [cert, certified] = ["", ""];
  return async () => {
    const host = hostname();
    const addresses = [
      siteAddress ?? [],
      Object.values(networkInterfaces()).flatMap((each) => each ?? []),
    ].flat();
    const names = [name, host, `${host}.local`, "localhost", ...addresses.map(({ address }) => address)];
    // If the node's certificate has changed, the CA may have changed too.
    const wanted = [node.credentials.cert, ...names].join();
    if (wanted !== certified) cert = node.certify(publicKey, [...new Set(names)]);
    certified = wanted;
    return { cert, key };
  };
}
