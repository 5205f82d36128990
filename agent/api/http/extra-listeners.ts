import type { Server as HttpServer } from "node:http";
import type { Socket } from "node:net";
import { createServer } from "node:tls";
import type { Context } from "../../platform/async/context.ts";
import { type ListenAddress, type ListenerGroup, listenOn, listenOnPath } from "../../platform/listen.ts";
import { messageOf } from "../../platform/trivet-error.ts";
import type { CertificatePair } from "../../tls/sign-certificate.ts";
import type { ListenerKind } from "./api-request.ts";

const HANDSHAKE_MS = 10_000;
/** How often to check for a new certificate. The files may be replaced, or the machine's addresses may change. */
const RELOAD_MS = 20_000;
/** The connection limit per remote address. */
const CONNECTIONS_MAX_EACH = 200;

const STALE_CERTIFICATE = ["warn", "The new HTTPS certificate is invalid. Still using the old one."] as const;
const NO_CERTIFICATE = [
  "error",
  "The HTTPS certificate is invalid. The --https listener is unavailable until it is fixed.",
] as const;

/** What is needed to open an additional listener. `server` handles that listener's connections like its own. */
interface ExtraListeners extends Pick<Context, "scope" | "logger"> {
  readonly server: HttpServer;
  readonly group: ListenerGroup;
}

const kinds = new WeakMap<Socket, ListenerKind>();

export function listenerKind(socket: Socket): ListenerKind {
  return kinds.get(socket) ?? "loopback";
}

function handOver(server: HttpServer, socket: Socket, kind: ListenerKind): void {
  kinds.set(socket, kind);
  server.emit("connection", socket);
}

/** Listens on a Unix socket. Rejects as `listenOnPath` does. */
export function openSocket({ server, group }: ExtraListeners, path: string): Promise<void> {
  // A client may half-close after sending its request and still expect the response, as on the server's own listener.
  const listener = group.add({ allowHalfOpen: true }, Infinity, (socket) =>
    handOver(server, socket, "socket"),
  );
  return listenOnPath(listener, path);
}

/** Listens with TLS and resolves with the bound port. `certificate` is polled for the current certificate. Rejects as `listenOn` does. */
export async function openNetwork(
  { server, group, scope, logger }: ExtraListeners,
  listen: ListenAddress,
  certificate: () => Promise<CertificatePair>,
): Promise<number> {
  const tls = createServer({ handshakeTimeout: HANDSHAKE_MS, ALPNProtocols: ["http/1.1"] });
  tls.on("secureConnection", (socket) => handOver(server, socket, "network"));
  // Node does not close a socket whose handshake has timed out.
  tls.on("tlsClientError", (_error, socket) => socket.destroy());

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
      // Only log the failure. It may be temporary, because the certificate file and the key file are not replaced at the same instant.
      const [level, message] = loaded === null ? NO_CERTIFICATE : STALE_CERTIFICATE;
      logger.log(level, message, { reason: messageOf(error) });
    });
  };
  // An invalid certificate file is only logged: it must not take the database down.
  await reload();
  // A plain TCP server accepts the connections, so that a rejected client costs no TLS handshake.
  const listener = group.add({ noDelay: true }, CONNECTIONS_MAX_EACH, (socket) =>
    tls.emit("connection", socket),
  );
  const port = await listenOn(listener, listen, "--https");
  scope.every(RELOAD_MS, reload);
  return port;
}
