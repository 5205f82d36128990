import { createPrivateKey, type KeyObject, X509Certificate } from "node:crypto";
import { plainName } from "../../../core/config/setting-kind.ts";
import { parseCertificates } from "../../../core/tls/server-trust.ts";
import { isJsonObject } from "../../../platform/codec.ts";
import { messageOf, TrivetError } from "../../../platform/trivet-error.ts";
import type { BrokerAccess } from "../broker-stream.ts";
import { parseBrokerUrl } from "../broker-url.ts";
import { parseSigningKey, parseTrustedKey } from "../signature.ts";

/** A site's identity and credentials, as created by `trivet fleet enrol`. They never expire. */
export interface Enrolment extends BrokerAccess {
  readonly fleet: string;
  readonly site: string;
  /** The broker password. The user name is the site's id. */
  readonly password: string | null;
  /** The public keys with which documents must be signed. */
  readonly operators: readonly KeyObject[];
  /** The site's private key. It signs the site's reports and messages, and decrypts sealed values, and identifies the site in tunnels. */
  readonly identity: KeyObject;
  /** The public key with which grants and orders must be signed. No document can change it. Without one, the site accepts no tunnel. */
  readonly grantKey?: KeyObject;
  /** The signed `Order` to replace the site's earlier credentials with these. */
  readonly order?: string;
  /** A random id that each `join` adds. A new id forces a reconnect, and `NodeFleetStatus.tried` uses it to identify that attempt. */
  readonly joinId?: string;
}

/** Throws `enrolment-unusable`. */
export function parseEnrolment(text: string): Enrolment {
  try {
    const found: unknown = JSON.parse(text);
    if (!isJsonObject(found)) throw new Error("expected a JSON object");
    const { fleet, site, broker, operators, identity, grantKey, order } = found;
    const { password = null, authorities = null, certificate = null, proxy = null } = found;
    if (plainName.parse(fleet) === undefined || plainName.parse(site) === undefined)
      throw new Error("`fleet` or `site` is missing or invalid");
    const url = parseBrokerUrl(String(broker));
    if (url === undefined) throw new Error("`broker` is not an MQTT URL");
    if (proxy !== null && !URL.canParse(String(proxy))) throw new Error("`proxy` is not a URL");
    if (authorities !== null && parseCertificates(String(authorities)) === null)
      throw new Error("`authorities` must be valid PEM certificates");
    if (!Array.isArray(operators) || operators.length === 0)
      throw new Error("`operators` must list at least one key");
    return {
      fleet: String(fleet),
      site: String(site),
      broker: url.broker,
      password: password === null ? null : String(password),
      authorities: authorities === null ? null : String(authorities),
      certificate: certificate === null ? null : parseClientCertificate(certificate),
      proxy: proxy === null ? null : String(proxy),
      operators: operators.map((pem) => parseTrustedKey(String(pem), "`operators`")),
      identity: parseSigningKey(String(identity), "`identity`"),
      ...(grantKey !== undefined && { grantKey: parseTrustedKey(String(grantKey), "`grantKey`") }),
      ...(typeof order === "string" && { order }),
      ...(typeof found["joinId"] === "string" && { joinId: found["joinId"] }),
    };
  } catch (cause) {
    const message = `Invalid site file (${messageOf(cause)}). Create one with \`trivet fleet enrol\`.`;
    throw new TrivetError("enrolment-unusable", message, { cause });
  }
}

function parseClientCertificate(found: unknown): BrokerAccess["certificate"] {
  const { chain, key } = isJsonObject(found) ? found : {};
  if (typeof chain !== "string" || typeof key !== "string")
    throw new Error("`certificate` must have a `chain` and a `key`");
  if (!new X509Certificate(chain).checkPrivateKey(createPrivateKey(key)))
    throw new Error("the client key does not match the client certificate");
  return { chain, key };
}
