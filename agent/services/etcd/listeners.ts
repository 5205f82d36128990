import type { X509Certificate } from "node:crypto";
import type { Server, Socket } from "node:net";
import { createServer as createTlsServer } from "node:tls";
import { isLoopbackHost } from "../../core/config/setting-kind.ts";
import type { NodeCertificate } from "../../core/tls/node-certificate.ts";
import type { CertificatePair } from "../../core/tls/sign-certificate.ts";
import type { Context } from "../../platform/async/context.ts";
import {
  formatUrl,
  type ListenAddress,
  ListenerGroup,
  listenOn,
  listenOnPath,
} from "../../platform/listen.ts";

/** The connection limit per remote address. It is high because a Kubernetes API server opens one connection per kind of object. */
const CONNECTIONS_MAX_EACH = 1_000;
/** The timeout for a client that connects and sends nothing. */
export const SILENCE_MS = 10_000;
/** At shutdown, running calls get this long to finish. */
const GRACE_MS = 2_000;
/** Every HTTP/2 connection starts with these bytes (RFC 9113, 3.4). */
const HTTP2_BEGINS = "PRI ";

export interface EtcdTls {
  /** Resolves with this node's current certificate. */
  readonly certificate: () => Promise<CertificatePair>;
  readonly node: Pick<NodeCertificate, "clientAuthorities" | "onRenewed">;
}

export interface EtcdAddresses {
  readonly listen: ListenAddress | null;
  readonly socketPath: string | null;
  readonly tls: EtcdTls;
}

interface ListenersOptions extends Context, EtcdAddresses {
  /** `origin` is the URL at which the client has reached this node. */
  readonly onHttp2: (socket: Socket, origin: string) => void;
  readonly onHttp1: (socket: Socket, origin: string) => void;
}

/**
 * Opens the listeners of the etcd API, which authenticate clients and detect the HTTP version. The port needs TLS unless it is on loopback.
 * Resolves with the port's URL, or with null if there is no port. Rejects as `listenOn` and `listenOnPath` do.
 */
export async function openListeners(options: ListenersOptions): Promise<string | null> {
  const { listen, socketPath, tls, scope, clock } = options;
  const group = new ListenerGroup();
  scope.defer(() => group.close(clock, GRACE_MS));
  const add = (accept: (socket: Socket) => void): Server =>
    group.add({ noDelay: true }, CONNECTIONS_MAX_EACH, accept);
  if (socketPath !== null) {
    const server = add((socket) => sniff(socket, `unix://${socketPath}`, options));
    await listenOnPath(server, socketPath, "--etcd-socket");
  }
  if (listen === null) return null;
  const open = async (scheme: string, accept: (socket: Socket) => void): Promise<string> =>
    formatUrl(scheme, listen.host, await listenOn(add(accept), listen, "--etcd"));
  if (isLoopbackHost(listen.host))
    return open("http", (socket) => sniff(socket, socketOrigin("http", socket), options));
  return open("https", createTlsAcceptor(tls, options));
}

/** Detects the HTTP version of a plaintext connection from its first bytes. */
function sniff(socket: Socket, origin: string, { onHttp1, onHttp2, clock }: ListenersOptions): void {
  const silence = clock.setTimer(SILENCE_MS, () => socket.destroy());
  socket.once("close", () => silence.cancel());
  socket.once("data", (first: Buffer) => {
    silence.cancel();
    socket.pause().unshift(first);
    if (HTTP2_BEGINS.startsWith(first.toString("latin1", 0, HTTP2_BEGINS.length)))
      return onHttp2(socket, origin);
    onHttp1(socket, origin);
    socket.resume();
  });
}

/** Returns a connection handler that performs the TLS handshake and requires a valid client certificate. */
function createTlsAcceptor(
  { certificate, node }: EtcdTls,
  { onHttp1, onHttp2, logger }: ListenersOptions,
): (socket: Socket) => void {
  const server = createTlsServer({
    requestCert: true,
    rejectUnauthorized: true,
    handshakeTimeout: SILENCE_MS,
    // Prefer HTTP/1.1: gRPC clients offer only h2, so a client that offers both, such as curl, wants JSON.
    ALPNProtocols: ["http/1.1", "h2"],
  });
  const clients = new Map<Socket, X509Certificate>();
  const isTrusted = (peer: X509Certificate): boolean =>
    node.clientAuthorities.some((authority) => authority.hasSigned(peer));
  // A removed box knows the old cluster key, so its connections must end when that key is retired.
  node.onRenewed(() => {
    for (const [socket, peer] of clients) if (!isTrusted(peer)) socket.destroy();
  });
  server.on("tlsClientError", (reason, socket) => {
    socket.destroy();
    logger.log("debug", "An etcd client failed the TLS handshake.", { reason: reason.message });
  });
  server.on("secureConnection", (socket) => {
    const peer = socket.getPeerX509Certificate();
    // Check the client's certificate again, because the cluster key may have changed during the handshake.
    if (peer === undefined || !isTrusted(peer)) return void socket.destroy();
    clients.set(socket, peer);
    socket.on("close", () => clients.delete(socket));
    if (socket.alpnProtocol === "h2") onHttp2(socket, socketOrigin("https", socket));
    else onHttp1(socket, socketOrigin("https", socket));
  });
  let loaded = "";
  const begin = async (socket: Socket): Promise<void> => {
    // Reload the certificate if it is new. It is reissued when the machine's addresses or the CAs change.
    const { cert, key } = await certificate();
    if (cert !== loaded)
      server.setSecureContext({ cert, key, ca: node.clientAuthorities.map((each) => each.certificate) });
    loaded = cert;
    server.emit("connection", socket);
  };
  return (socket) => {
    begin(socket).catch((reason: unknown) => {
      socket.destroy();
      logger.log("error", "Failed to create the etcd server certificate.", { reason });
    });
  };
}

function socketOrigin(scheme: string, { localAddress = "", localPort = 0 }: Socket): string {
  // Strip the `::ffff:` that a listener on [::] puts before IPv4 addresses, and the `%zone` of an IPv6 address, which a URL cannot hold.
  return formatUrl(scheme, localAddress.replace(/^::ffff:|%.*/g, ""), localPort);
}
