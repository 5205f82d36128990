import { createPublicKey, generateKeyPairSync, type KeyObject } from "node:crypto";
import { readFile } from "node:fs/promises";
import { hostname, networkInterfaces } from "node:os";
import type { Settings } from "../core/config/settings.ts";
import type { NodeCertificate } from "../core/tls/node-certificate.ts";
import type { CertificatePair } from "../core/tls/sign-certificate.ts";

/**
 * Returns a function that resolves with the API's current certificate. It comes from the files named in the settings, or is issued by the
 * cluster's CA for this machine's names and addresses.
 */
export function apiCertificate(settings: Settings, node: NodeCertificate): () => Promise<CertificatePair> {
  // Use a separate key, because browsers do not support the node's Ed25519 key.
  const { privateKey } = generateKeyPairSync("ec", { namedCurve: "prime256v1" });
  const issue = createIssuer(settings, node);
  return async () => (await readOwn(settings)) ?? issue(privateKey);
}

/** Like `apiCertificate`, for the devices' listener. The cluster's CA issues one certificate for each of `NodeCertificate.deviceKeys`. */
export function deviceCertificates(
  settings: Settings,
  node: NodeCertificate,
): () => Promise<readonly CertificatePair[]> {
  const issue = createIssuer(settings, node);
  return async () => {
    const own = await readOwn(settings);
    return own ? [own] : (await node.deviceKeys()).map(issue);
  };
}

/** Resolves with the operator's own certificate, or with null if the settings name none. */
async function readOwn({ httpsCert, httpsKey }: Settings): Promise<CertificatePair | null> {
  if (httpsCert === null || httpsKey === null) return null;
  return { cert: await readFile(httpsCert, "latin1"), key: await readFile(httpsKey, "latin1") };
}

/** Returns a function that returns the current certificate for a private key. */
function createIssuer(
  { name, siteAddress }: Settings,
  node: NodeCertificate,
): (privateKey: KeyObject) => CertificatePair {
  const issued = new WeakMap<KeyObject, { readonly wanted: string; readonly pair: CertificatePair }>();
  return (privateKey) => {
    const host = hostname();
    const addresses = [
      siteAddress ?? [],
      Object.values(networkInterfaces()).flatMap((each) => each ?? []),
    ].flat();
    const names = [name, host, `${host}.local`, "localhost", ...addresses.map(({ address }) => address)];
    // Reissue the certificate when the names change. Also do so when the node's own certificate changes, since the CA may be new too.
    const wanted = [node.credentials.cert, ...names].join();
    const known = issued.get(privateKey);
    if (known?.wanted === wanted) return known.pair;
    const pair = {
      cert: node.certify(createPublicKey(privateKey), [...new Set(names)]),
      key: privateKey.export({ type: "pkcs8", format: "pem" }).toString(),
    };
    issued.set(privateKey, { wanted, pair });
    return pair;
  };
}
