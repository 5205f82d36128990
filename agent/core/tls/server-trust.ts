import { X509Certificate } from "node:crypto";
import {
  checkServerIdentity,
  type DetailedPeerCertificate,
  rootCertificates,
  type TLSSocket,
} from "node:tls";
import { isClockSynchronized } from "../../platform/clock-sync.ts";

/*
 * A box without a clock battery starts in 1970, and may be unable to reach a time server. Every certificate is then "not yet valid", so
 * `notBefore` is ignored until the clock is synchronized. Node cannot verify a chain for another date, and it reports only OpenSSL's last
 * error, so a date error can hide a broken chain. This file therefore verifies the chain again (RFC 5280, 6.1). It never takes the current
 * date from the server.
 */

/** A lower bound for the current time, because this code did not exist before then. */
const EARLIEST_MS = Date.UTC(2026, 0);
const CHAIN_LENGTH_MAX = 8;
const SERVER_AUTH = "1.3.6.1.5.5.7.3.1";
/** Node exposes neither name constraints nor the path length limit, so these patterns find them in a certificate's DER, as hex. */
const NAME_CONSTRAINTS = "0603551d1e";
const PATH_LENGTH = /0603551d13(?:0101..)?040830060101..0201(..)/g;
const INTERCEPTED = "a captive portal or a firewall may be intercepting the connection";

/** Parses the certificates in a PEM text. Returns null if there are none or any is corrupt. OpenSSL would silently skip a corrupt one. */
export function parseCertificates(pem: string): readonly X509Certificate[] | null {
  const blocks = pem.split(/(?=-----BEGIN )/).filter((block) => /^-----BEGIN .*CERTIFICATE-/.test(block));
  try {
    return blocks.length === 0 ? null : blocks.map((block) => new X509Certificate(block));
  } catch {
    return null;
  }
}

/**
 * Resolves with null if the server is trusted, and otherwise with the reason. Never rejects. Call it on `secureConnect` of a socket with
 * `rejectUnauthorized: false`, and write nothing until it resolves. `authorities` is PEM, or null for Node's built-in CAs.
 */
export async function whyUntrusted(
  socket: TLSSocket,
  host: string,
  authorities: string | null,
): Promise<string | null> {
  if (socket.authorized) return null;
  // Node's types declare an Error, but the value is an error code or message.
  const code = String(socket.authorizationError);
  if (code === "CERT_HAS_EXPIRED")
    return "the server's certificate has expired, or this box's clock is ahead";
  if (code !== "CERT_NOT_YET_VALID") return untrusted(code);
  const presented = socket.getPeerCertificate(true);
  if (checkServerIdentity(host, presented) !== undefined) return untrusted("ERR_TLS_CERT_ALTNAME_INVALID");
  const roots = parseCertificates(authorities ?? rootCertificates.join("\n")) ?? [];
  if (!leadsToRoot(presented, roots)) return untrusted("no valid chain");
  return (await isClockSynchronized())
    ? `the server's certificate is not valid until ${presented.valid_from}`
    : null;
}

function untrusted(code: string): string {
  return code === "ERR_TLS_CERT_ALTNAME_INVALID"
    ? `the server's certificate is for another host (${code}): ${INTERCEPTED}`
    : `the server's certificate is not trusted (${code.toLowerCase().replaceAll("_", " ")}): the CA certificates may be wrong, or ${INTERCEPTED}`;
}

function leadsToRoot(leaf: DetailedPeerCertificate, roots: readonly X509Certificate[]): boolean {
  let presented: DetailedPeerCertificate | undefined = leaf;
  for (let depth = 0; presented !== undefined && depth < CHAIN_LENGTH_MAX; depth++) {
    const certificate = new X509Certificate(presented.raw);
    if (!isUsable(certificate)) return false;
    const isRoot = (root: X509Certificate): boolean =>
      root.raw.equals(certificate.raw) || (isUsable(root) && hasIssued(root, certificate, depth));
    if (roots.some(isRoot)) return true;
    presented = presented.issuerCertificate;
    if (presented !== undefined && !hasIssued(new X509Certificate(presented.raw), certificate, depth))
      return false;
  }
  return false;
}

/** True if the certificate has not expired and may be used by a server. Node's `keyUsage` holds the extended key usage. */
function isUsable({ validTo, keyUsage }: X509Certificate): boolean {
  return (
    Date.parse(validTo) >= Math.max(Date.now(), EARLIEST_MS) && (keyUsage?.includes(SERVER_AUTH) ?? true)
  );
}

/** True if `issuer` signed `certificate` and may have `depth` CAs below it. Rejects a CA with name constraints, which we cannot check. */
function hasIssued(issuer: X509Certificate, certificate: X509Certificate, depth: number): boolean {
  if (!issuer.ca || !certificate.checkIssued(issuer) || !certificate.verify(issuer.publicKey)) return false;
  const der = issuer.raw.toString("hex");
  const limits = [...der.matchAll(PATH_LENGTH)].map(([, limit = ""]) => Number.parseInt(limit, 16));
  return !der.includes(NAME_CONSTRAINTS) && limits.every((limit) => depth <= limit);
}
