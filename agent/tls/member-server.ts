import type { X509Certificate } from "node:crypto";
import type { ServerOpts } from "node:net";
import { createServer, type SecureContextOptions, type Server, type TLSSocket } from "node:tls";
import type { Logger } from "../platform/logger.ts";
import { messageOf } from "../platform/trivet-error.ts";
import type { NodeCertificate } from "./node-certificate.ts";

/**
 * Both ends are ours. Many small ARM boxes have no AES instructions; the first of these ciphers is fast on every CPU. And the client chooses
 * the curve: with all that OpenSSL has, a stranger could ask for one that costs the server four times as much.
 */
const PROTOCOL: SecureContextOptions = {
  minVersion: "TLSv1.3",
  ecdhCurve: "X25519:prime256v1",
  ciphers: "TLS_CHACHA20_POLY1305_SHA256:TLS_AES_128_GCM_SHA256",
  honorCipherOrder: true,
};

/** The certificate of a node of this cluster. */
export interface ShownCertificate {
  readonly nodeId: string;
  readonly certificate: X509Certificate;
}

/**
 * A server for the nodes of the cluster, each of which shows its certificate. `accept` gets the connection and that, or null: who is there
 * has none, or another cluster's, and is a guest at most. A renewed certificate is shown to those who come after it.
 */
export function createMemberServer(
  certificate: NodeCertificate,
  options: ServerOpts & { readonly handshakeTimeout: number; readonly logger: Logger },
  accept: (socket: TLSSocket, shown: ShownCertificate | null) => void,
): Server {
  const { logger, ...sockets } = options;
  const server = createServer({
    ...sockets,
    ...PROTOCOL,
    ...certificate.credentials,
    requestCert: true,
    // OpenSSL would refuse a board without a clock; `nodeOf` looks at all but the dates.
    rejectUnauthorized: false,
  });
  server.on("secureConnection", (socket) => {
    const shown = socket.getPeerX509Certificate();
    const nodeId = shown === undefined ? null : certificate.nodeOf(shown);
    accept(socket, shown === undefined || nodeId === null ? null : { nodeId, certificate: shown });
  });
  // Node leaves those open that say nothing.
  server.on("tlsClientError", (error, socket) => {
    socket.destroy();
    logger.log("debug", "TLS handshake with an MQTT client failed.", {
      reason: messageOf(error),
    });
  });
  const stop = certificate.onRenewed(() =>
    server.setSecureContext({ ...PROTOCOL, ...certificate.credentials }),
  );
  server.on("close", stop);
  return server;
}
