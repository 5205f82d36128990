import { X509Certificate } from "node:crypto";
import { mkdtempDisposable, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import {
  checkServerIdentity,
  type DetailedPeerCertificate,
  rootCertificates,
  type TLSSocket,
} from "node:tls";
import { Semaphore } from "../../platform/async/semaphore.ts";
import { EARLIEST_MS } from "../../platform/clock.ts";
import { isClockSynchronized } from "../../platform/process/clock-sync.ts";
import { ProgramError, runProgram } from "../../platform/process/run-program.ts";
import { messageOf } from "../../platform/trivet-error.ts";

/*
 * A box without a clock battery starts in 1970, and may be unable to reach a time server. Every certificate is then "not yet valid", so
 * `notBefore` is ignored until the clock is synchronized. Node cannot verify a chain for another date, and it reports only OpenSSL's last
 * error, so a date error can hide a broken chain. The `openssl` program therefore verifies the chain again, for the first moment at which
 * all its certificates have started. That moment is never before the clock's time, so the check never forgives an expiry.
 */

const CHAIN_LENGTH_MAX = 8;
const OPENSSL_MS = 10_000;
/** Any server can present a certificate from the future, so only one check at a time may start processes. */
const CHECKS = new Semaphore(1);
const EXPIRED = "the server's certificate has expired";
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
  if (socket.authorized) return hasExpiredUnnoticed(socket) ? EXPIRED : null;
  // Node's types declare an Error, but the value is an error code or message.
  const code = String(socket.authorizationError);
  if (code === "CERT_HAS_EXPIRED") return `${EXPIRED}, or this box's clock is ahead`;
  if (code !== "CERT_NOT_YET_VALID") return untrusted(code);
  const presented = socket.getPeerCertificate(true);
  if (checkServerIdentity(host, presented) !== undefined) return untrusted("ERR_TLS_CERT_ALTNAME_INVALID");
  return CHECKS.run(async () => {
    if (socket.destroyed) return "the server closed the connection";
    if (await isClockSynchronized())
      return `the server's certificate is not valid until ${presented.valid_from}`;
    return verifyAtStart(chainOf(presented), authorities ?? rootCertificates.join("\n"));
  }).catch(
    (error: unknown) =>
      `the server's certificate is not valid yet, and openssl cannot check it (${messageOf(error)}): set this box's clock, or install openssl`,
  );
}

/** A box may also start at the date of its image or its last shutdown. OpenSSL then accepts a certificate that has expired since. */
function hasExpiredUnnoticed(socket: TLSSocket): boolean {
  if (Date.now() >= EARLIEST_MS) return false;
  return chainOf(socket.getPeerCertificate(true)).some(({ validTo }) => Date.parse(validTo) < EARLIEST_MS);
}

function untrusted(code: string): string {
  return code === "ERR_TLS_CERT_ALTNAME_INVALID"
    ? `the server's certificate is for another host (${code}): ${INTERCEPTED}`
    : `the server's certificate is not trusted (${code.toLowerCase().replaceAll("_", " ")}): the CA certificates may be wrong, or ${INTERCEPTED}`;
}

/** Returns the server's certificate, followed by its issuers. Node adds the root if it knows it, and makes a root its own issuer. */
function chainOf(leaf: DetailedPeerCertificate): readonly X509Certificate[] {
  const chain = new Set([leaf]);
  for (const { issuerCertificate } of chain)
    if (issuerCertificate !== undefined && chain.size < CHAIN_LENGTH_MAX) chain.add(issuerCertificate);
  return Array.from(chain, ({ raw }) => new X509Certificate(raw));
}

/** Resolves with null if the chain is valid once it has started, and otherwise with the reason. Rejects if `openssl` gives no verdict. */
async function verifyAtStart(chain: readonly X509Certificate[], authorities: string): Promise<string | null> {
  const atMs = Math.max(Date.now(), EARLIEST_MS, ...chain.map(({ validFrom }) => Date.parse(validFrom)));
  await using directory = await mkdtempDisposable(join(tmpdir(), "trivet-tls-"));
  const cwd = directory.path;
  try {
    await writeFile(join(cwd, "roots.pem"), parseCertificates(authorities)?.join("") ?? "");
    await writeFile(join(cwd, "chain.pem"), chain.join(""));
    // `-trusted` excludes the system's CAs, and `-auth_level` weak keys and hashes. Of the last file, the first certificate is verified.
    const args = [
      "verify",
      "-attime",
      `${Math.ceil(atMs / 1_000)}`,
      "-purpose",
      "sslserver",
      "-auth_level",
      "2",
      "-trusted",
      "roots.pem",
      "-untrusted",
      "chain.pem",
      "chain.pem",
    ];
    await runProgram("openssl", args, { cwd, timeoutMs: OPENSSL_MS, stopSignal: "SIGKILL" });
    return null;
  } catch (error) {
    const stderr = error instanceof ProgramError ? error.stderr : "";
    const [, verdict] = /^error \d+ at \d+ depth lookup: (.+)$/m.exec(stderr) ?? [];
    if (verdict === undefined) throw error;
    return untrusted(verdict);
  }
}
