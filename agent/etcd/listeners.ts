import type { X509Certificate } from "node:crypto";
import { createServer, type Server, type Socket } from "node:net";
import { createServer as createTlsServer } from "node:tls";
import { isLoopbackHost } from "../config/setting-kind.ts";
import type { Context } from "../platform/async/context.ts";
import { invariant } from "../platform/invariant.ts";
import { formatUrl, type ListenAddress, listenOn, listenOnPath } from "../platform/listen.ts";
import type { NodeCertificate } from "../tls/node-certificate.ts";
import type { CertificatePair } from "../tls/sign-certificate.ts";

const CONNECTIONS_MAX = 2_000;
/** The limit per remote address. A Kubernetes API server opens one connection for each kind of object. */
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

interface ListenersOptions extends Context {
  /** `origin`: see `GrpcCall`. */
  readonly onHttp2: (socket: Socket, origin: string) => void;
  readonly onHttp1: (socket: Socket) => void;
}

/** The TCP and Unix socket listeners of the etcd API. They authenticate clients and detect the HTTP version. */
export class Listeners {
  readonly #options: ListenersOptions;
  readonly #servers: Server[] = [];
  /** The open sockets, each with its client's address. */
  readonly #sockets = new Map<Socket, string | undefined>();

  constructor(options: ListenersOptions) {
    this.#options = options;
    options.scope.defer(() => this.#close());
  }

  /** Rejects as `listenOnPath` does. */
  openSocket(path: string): Promise<void> {
    const server = this.#createServer((socket) => this.#sniff(socket, `unix://${path}`));
    return listenOnPath(server, path, "--etcd-socket");
  }

  /** Listens without TLS on loopback, and with TLS anywhere else. Resolves with the URL. Rejects as `listenOn` does. */
  async openPort(listen: ListenAddress, tls: EtcdTls | null): Promise<string> {
    const open = async (scheme: string, accept: (socket: Socket) => void): Promise<string> =>
      formatUrl(scheme, listen.host, await listenOn(this.#createServer(accept), listen, "--etcd"));
    if (isLoopbackHost(listen.host))
      return open("http", (socket) => this.#sniff(socket, socketOrigin("http", socket)));
    invariant(tls !== null, "the settings allow only loopback without a cluster key");
    return open("https", this.#handshakes(tls));
  }

  async #close(): Promise<void> {
    const timer = this.#options.clock.setTimer(GRACE_MS, () => {
      for (const socket of this.#sockets.keys()) socket.destroy();
    });
    await Promise.all(this.#servers.map((server) => new Promise((resolve) => server.close(resolve))));
    timer.cancel();
  }

  #createServer(accept: (socket: Socket) => void): Server {
    const server = createServer({ noDelay: true });
    server.maxConnections = CONNECTIONS_MAX;
    this.#servers.push(server);
    return server.on("connection", (socket) => {
      const { remoteAddress } = socket;
      const others = [...this.#sockets.values()].filter((address) => address === remoteAddress);
      this.#sockets.set(socket, remoteAddress);
      socket.on("close", () => this.#sockets.delete(socket));
      socket.on("error", () => socket.destroy());
      if (others.length < CONNECTIONS_MAX_EACH) accept(socket);
      else socket.destroy();
    });
  }

  /** Detects the HTTP version of a plaintext connection from its first bytes. */
  #sniff(socket: Socket, origin: string): void {
    const { onHttp1, onHttp2, clock } = this.#options;
    const silence = clock.setTimer(SILENCE_MS, () => socket.destroy());
    socket.once("close", () => silence.cancel());
    socket.once("data", (first: Buffer) => {
      silence.cancel();
      socket.pause().unshift(first);
      if (HTTP2_BEGINS.startsWith(first.toString("latin1", 0, HTTP2_BEGINS.length)))
        return onHttp2(socket, origin);
      onHttp1(socket);
      socket.resume();
    });
  }

  /** Returns a connection handler that performs the TLS handshake and requires a valid client certificate. */
  #handshakes({ certificate, node }: EtcdTls): (socket: Socket) => void {
    const { onHttp1, onHttp2, logger } = this.#options;
    const server = createTlsServer({
      requestCert: true,
      rejectUnauthorized: true,
      handshakeTimeout: SILENCE_MS,
      // gRPC offers only h2. A client that offers both, such as curl, wants /health or /version.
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
      // The key may have changed during the handshake.
      if (peer === undefined || !isTrusted(peer)) return void socket.destroy();
      clients.set(socket, peer);
      socket.on("close", () => clients.delete(socket));
      if (socket.alpnProtocol === "h2") onHttp2(socket, socketOrigin("https", socket));
      else onHttp1(socket);
    });
    let present = "";
    const begin = async (socket: Socket): Promise<void> => {
      // The certificate changes with the machine's addresses and with the CAs.
      const { cert, key } = await certificate();
      if (cert !== present)
        server.setSecureContext({ cert, key, ca: node.clientAuthorities.map((each) => each.certificate) });
      present = cert;
      server.emit("connection", socket);
    };
    return (socket) => {
      begin(socket).catch((reason: unknown) => {
        socket.destroy();
        logger.log("error", "Failed to create the etcd server certificate.", { reason });
      });
    };
  }
}

function socketOrigin(scheme: string, { localAddress = "", localPort = 0 }: Socket): string {
  // A listener on [::] shows IPv4 addresses with this prefix. A URL has no place for the zone of an IPv6 address.
  return formatUrl(scheme, localAddress.replace(/^::ffff:|%.*/g, ""), localPort);
}
