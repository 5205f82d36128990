import type { X509Certificate } from "node:crypto";
import type { ServerOpts } from "node:net";
import { createServer, type SecureContextOptions, type Server, type TLSSocket } from "node:tls";
import type { Logger } from "../platform/logger.ts";
import { messageOf } from "../platform/trivet-error.ts";
import type { NodeCertificate } from "./node-certificate.ts";

/**
 * Both ends are agents, so the parameters can be narrow. ChaCha20 comes first because many small ARM boxes have no AES
 * instructions. The curves are restricted because an attacker could otherwise pick one that costs the server four times as much.
 */
const PROTOCOL: SecureContextOptions = {
  minVersion: "TLSv1.3",
  ecdhCurve: "X25519:prime256v1",
  ciphers: "TLS_CHACHA20_POLY1305_SHA256:TLS_AES_128_GCM_SHA256",
  honorCipherOrder: true,
};

/** A verified certificate of a node in this cluster. */
export interface ShownCertificate {
  readonly nodeId: string;
  readonly certificate: X509Certificate;
}

/**
 * Creates a TLS server that authenticates the cluster's nodes by certificate. `accept` receives each connection with the verified
 * certificate, or with null if the client has none from this cluster. After a renewal, new connections get the new certificate.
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
    // OpenSSL's date check would fail on a board without a clock. `nodeOf` verifies the certificate without the dates.
    rejectUnauthorized: false,
  });
  server.on("secureConnection", (socket) => {
    const shown = socket.getPeerX509Certificate();
    const nodeId = shown === undefined ? null : certificate.nodeOf(shown);
    accept(socket, shown === undefined || nodeId === null ? null : { nodeId, certificate: shown });
  });
  // Node does not close a silent connection after the handshake timeout.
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
