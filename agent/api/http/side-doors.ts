import type { Server as HttpServer } from "node:http";
import { createServer, type Server, type Socket } from "node:net";
import { createServer as createTlsServer } from "node:tls";
import type { Scope } from "../../platform/async/scope.ts";
import { type ListenAddress, listenOn, listenOnPath } from "../../platform/listen.ts";
import type { Logger } from "../../platform/logger.ts";
import { messageOf } from "../../platform/trivet-error.ts";
import type { CertificatePair } from "../../tls/certificate-pair.ts";
import type { Door } from "./api-request.ts";

const HANDSHAKE_MS = 10_000;
/** How often to look for another certificate: files are replaced, and machines get other addresses. */
const LOOK_MS = 20_000;
/** Of one address on the network, so that it takes more than one to keep all others out. */
const CONNECTIONS_MAX_EACH = 200;
/** Of the network, with those that have not agreed on TLS yet. */
const WIRES_MAX = 2_000;

/**
 * More ways into one HTTP server. What comes through them is handed to it as a connection, which is the same to it as its own ones.
 */
export class SideDoors {
  readonly #http: HttpServer;
  readonly #scope: Scope;
  readonly #logger: Logger;
  readonly #doors = new WeakMap<Socket, Door>();
  readonly #servers: Server[] = [];
  /** Connections of the network, below TLS. */
  readonly #wires = new Set<Socket>();

  constructor(parts: { readonly http: HttpServer; readonly scope: Scope; readonly logger: Logger }) {
    this.#http = parts.http;
    this.#scope = parts.scope;
    this.#logger = parts.logger;
  }

  doorOf(socket: Socket): Door {
    return this.#doors.get(socket) ?? "loopback";
  }

  /** Rejects as `listenOnPath` does. */
  async openSocket(path: string): Promise<void> {
    // A client may end its side when it has asked, and still wants the answer, as on the server's own connections.
    const server = createServer({ allowHalfOpen: true }, (socket) => this.#letIn(socket, "socket"));
    await listenOnPath(this.#add(server), path);
  }

  /**
   * Resolves with the port that was taken. `certificate` tells the present one each time it is asked. Rejects as `listenOn` does.
   */
  async openNetwork(listen: ListenAddress, certificate: () => Promise<CertificatePair>): Promise<number> {
    const tls = createTlsServer({ handshakeTimeout: HANDSHAKE_MS, ALPNProtocols: ["http/1.1"] });
    tls.on("secureConnection", (socket) => this.#letIn(socket, "network"));
    // Node leaves those open that say nothing.
    tls.on("tlsClientError", (_error, socket) => socket.destroy());
    // It listens nowhere itself: who is refused must not cost a handshake.
    const server = createServer({ noDelay: true }, (wire) => {
      if (this.#keep(wire)) tls.emit("connection", wire);
    });

    let shown: string | null = null;
    const show = async (): Promise<void> => {
      const pair = await certificate();
      const next = pair.cert + pair.key;
      if (next === shown) return;
      // TLS takes that for none, and nobody could talk to it.
      if (pair.cert === "" || pair.key === "") throw new Error("the certificate or key file is empty");
      tls.setSecureContext(pair);
      shown = next;
    };
    const look = async (): Promise<void> => {
      await show().catch((error: unknown) => {
        // One of two files may have been replaced, and the other not yet.
        const reason = messageOf(error);
        if (shown !== null)
          this.#logger.log("warn", "The new HTTPS certificate is invalid. Still using the old one.", {
            reason,
          });
        else
          this.#logger.log(
            "error",
            "The HTTPS certificate is invalid. The --https listener is unavailable until it is fixed.",
            {
              reason,
            },
          );
      });
    };
    // The database is worth more than this door: no agent ends for a file that was cut off.
    await look();
    server.maxConnections = WIRES_MAX;
    const port = await listenOn(this.#add(server), listen, "--https");
    this.#scope.every(LOOK_MS, look);
    return port;
  }

  /** Takes no new connections. Resolves once all that came through the doors have ended. */
  async close(): Promise<void> {
    const open = this.#servers.filter((server) => server.listening);
    await Promise.all(open.map((server) => new Promise((resolve) => server.close(resolve))));
  }

  /** Ends those that the HTTP server knows nothing of: they have not agreed on TLS yet. */
  cut(): void {
    for (const wire of this.#wires) wire.destroy();
  }

  #add(server: Server): Server {
    this.#servers.push(server);
    return server;
  }

  #letIn(socket: Socket, door: Door): void {
    this.#doors.set(socket, door);
    this.#http.emit("connection", socket);
  }

  /** False if this address has too many already. */
  #keep(wire: Socket): boolean {
    const { remoteAddress } = wire;
    const others = [...this.#wires].filter((other) => other.remoteAddress === remoteAddress);
    if (others.length >= CONNECTIONS_MAX_EACH) {
      wire.destroy();
      return false;
    }
    this.#wires.add(wire);
    wire.once("close", () => this.#wires.delete(wire));
    return true;
  }
}
