import { generateKeyPairSync } from "node:crypto";
import { readFile } from "node:fs/promises";
import { hostname, networkInterfaces } from "node:os";
import type { Settings } from "../config/settings.ts";
import { invariant } from "../platform/invariant.ts";
import type { CertificatePair } from "../tls/certificate-pair.ts";
import type { NodeCertificate } from "../tls/node-certificate.ts";

/**
 * Resolves each time with what the API is to show on the network now: the files that the settings name, or a certificate for the names and
 * addresses of this machine, signed by the cluster's authority.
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
  // Not the key of the node: browsers do not know such ones (Ed25519).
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
    // With that of the node its authority may have changed.
    const wanted = [node.credentials.cert, ...names].join();
    if (wanted !== certified) cert = node.certify(publicKey, [...new Set(names)]);
    certified = wanted;
    return { cert, key };
  };
}
