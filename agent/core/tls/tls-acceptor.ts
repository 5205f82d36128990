import type { Socket } from "node:net";
import { createServer, type TLSSocket } from "node:tls";
import type { Context } from "../../platform/async/context.ts";
import { messageOf } from "../../platform/trivet-error.ts";
import type { CertificatePair } from "./sign-certificate.ts";

const HANDSHAKE_MS = 10_000;
/** How often to check for a new certificate. The files may be replaced, or the machine's addresses may change. */
const RELOAD_MS = 20_000;

const STALE_CERTIFICATE = ["warn", "The new HTTPS certificate is invalid. Still using the old one."] as const;
const NO_CERTIFICATE = [
  "error",
  "The HTTPS certificate is invalid. TLS is unavailable until it is fixed.",
] as const;

/**
 * Resolves with a function that performs the server side of a TLS handshake on an accepted socket, and then calls `onSecure`. The
 * `certificate` callback is polled for the current certificate, or for one of each key type.
 * `protocols` are the ALPN protocols to offer.
 */
export async function createTlsAcceptor(
  { scope, logger }: Pick<Context, "scope" | "logger">,
  certificate: () => Promise<CertificatePair | readonly CertificatePair[]>,
  onSecure: (socket: TLSSocket) => void,
  protocols?: string[],
): Promise<(socket: Socket) => void> {
  const tls = createServer(
    { handshakeTimeout: HANDSHAKE_MS, ...(protocols && { ALPNProtocols: protocols }) },
    onSecure,
  );
  // Node does not close a socket whose handshake has timed out.
  tls.on("tlsClientError", (_error, socket) => socket.destroy());

  let loaded: string | null = null;
  const load = async (): Promise<void> => {
    const pairs = [await certificate()].flat();
    const cert = pairs.map(({ cert }) => cert);
    const key = pairs.map(({ key }) => key);
    const next = [cert, key].join();
    if (next === loaded) return;
    // Node would treat an empty file as no certificate, and every handshake would fail.
    if ([...cert, ...key].includes("")) throw new Error("the certificate or key file is empty");
    tls.setSecureContext({ cert, key });
    loaded = next;
  };
  const reload = async (): Promise<void> => {
    await load().catch((error: unknown) => {
      // Only log the failure. It may be temporary, because the certificate file and the key file are not replaced at the same instant.
      const [level, message] = loaded === null ? NO_CERTIFICATE : STALE_CERTIFICATE;
      logger.log(level, message, { reason: messageOf(error) });
    });
  };
  // An invalid certificate file is only logged: it must not take the database down.
  await reload();
  scope.every(RELOAD_MS, reload);
  return (socket) => tls.emit("connection", socket);
}
