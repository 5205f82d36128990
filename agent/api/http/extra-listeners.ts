import type { Server as HttpServer } from "node:http";
import { createServer, type Server, type Socket } from "node:net";
import { createServer as createTlsServer } from "node:tls";
import type { Context } from "../../platform/async/context.ts";
import { type ListenAddress, listenOn, listenOnPath } from "../../platform/listen.ts";
import { messageOf } from "../../platform/trivet-error.ts";
import type { CertificatePair } from "../../tls/sign-certificate.ts";
import type { ListenerKind } from "./api-request.ts";

const HANDSHAKE_MS = 10_000;
/** How often to check for a new certificate. The files may be replaced, or the machine's addresses may change. */
const RELOAD_MS = 20_000;
/** The connection limit per remote address, so that a single client cannot lock out all others. */
const CONNECTIONS_MAX_EACH = 200;
/** The limit on all network connections, including those still in the TLS handshake. */
const CONNECTIONS_MAX = 2_000;

const STALE_CERTIFICATE = ["warn", "The new HTTPS certificate is invalid. Still using the old one."] as const;
const NO_CERTIFICATE = [
  "error",
  "The HTTPS certificate is invalid. The --https listener is unavailable until it is fixed.",
] as const;

/** Additional listeners for one HTTP server: the Unix socket and TLS. The server treats their connections like its own. */
export class ExtraListeners {
  readonly #http: HttpServer;
  readonly #context: Pick<Context, "scope" | "logger">;
  readonly #listeners = new WeakMap<Socket, ListenerKind>();
  readonly #servers: Server[] = [];
  /** The TCP sockets underneath the TLS connections. */
  readonly #tcpSockets = new Set<Socket>();

  constructor(http: HttpServer, context: Pick<Context, "scope" | "logger">) {
    this.#http = http;
    this.#context = context;
  }

  kindOf(socket: Socket): ListenerKind {
    return this.#listeners.get(socket) ?? "loopback";
  }

  /** Rejects as `listenOnPath` does. */
  async openSocket(path: string): Promise<void> {
    // A client may half-close after sending its request and still expect the response, as on the server's own listener.
    const server = createServer({ allowHalfOpen: true }, (socket) => this.#accept(socket, "socket"));
    await listenOnPath(this.#add(server), path);
  }

  /** Listens with TLS and resolves with the bound port. `certificate` is polled for the current certificate. Rejects as `listenOn` does. */
  async openNetwork(listen: ListenAddress, certificate: () => Promise<CertificatePair>): Promise<number> {
    const tls = createTlsServer({ handshakeTimeout: HANDSHAKE_MS, ALPNProtocols: ["http/1.1"] });
    tls.on("secureConnection", (socket) => this.#accept(socket, "network"));
    // Node does not close a socket whose handshake has timed out.
    tls.on("tlsClientError", (_error, socket) => socket.destroy());
    // A plain TCP server accepts the connections, so that a rejected client costs no TLS handshake.
    const server = createServer({ noDelay: true }, (tcpSocket) => {
      if (this.#track(tcpSocket)) tls.emit("connection", tcpSocket);
    });

    let loaded: string | null = null;
    const load = async (): Promise<void> => {
      const pair = await certificate();
      const next = pair.cert + pair.key;
      if (next === loaded) return;
      // Node would treat an empty file as no certificate, and every handshake would fail.
      if (pair.cert === "" || pair.key === "") throw new Error("the certificate or key file is empty");
      tls.setSecureContext(pair);
      loaded = next;
    };
    const reload = async (): Promise<void> => {
      await load().catch((error: unknown) => {
        // The certificate file may have been replaced before the key file, or vice versa.
        const [level, message] = loaded === null ? NO_CERTIFICATE : STALE_CERTIFICATE;
        this.#context.logger.log(level, message, { reason: messageOf(error) });
      });
    };
    // An invalid certificate file is only logged: it must not take the database down.
    await reload();
    server.maxConnections = CONNECTIONS_MAX;
    const port = await listenOn(this.#add(server), listen, "--https");
    this.#context.scope.every(RELOAD_MS, reload);
    return port;
  }

  /** Stops accepting connections. Resolves once all connections from these listeners have ended. */
  async close(): Promise<void> {
    const open = this.#servers.filter((server) => server.listening);
    await Promise.all(open.map((server) => new Promise((resolve) => server.close(resolve))));
  }

  /** Closes all network connections, including those still in the TLS handshake, which the HTTP server does not know about. */
  closeConnections(): void {
    for (const tcpSocket of this.#tcpSockets) tcpSocket.destroy();
  }

  #add(server: Server): Server {
    this.#servers.push(server);
    return server;
  }

  #accept(socket: Socket, listener: ListenerKind): void {
    this.#listeners.set(socket, listener);
    this.#http.emit("connection", socket);
  }

  /** Tracks the connection, or closes it and returns false if its address already has too many. */
  #track(tcpSocket: Socket): boolean {
    const { remoteAddress } = tcpSocket;
    const others = [...this.#tcpSockets].filter((other) => other.remoteAddress === remoteAddress);
    if (others.length >= CONNECTIONS_MAX_EACH) {
      tcpSocket.destroy();
      return false;
    }
    this.#tcpSockets.add(tcpSocket);
    tcpSocket.once("close", () => this.#tcpSockets.delete(tcpSocket));
    return true;
  }
}
