import type { Server as HttpServer } from "node:http";
import type { Socket } from "node:net";
import type { Context } from "../../../platform/async/context.ts";
import { type ListenAddress, type ListenerGroup, listenOn, listenOnPath } from "../../../platform/listen.ts";
import type { CertificatePair } from "../../tls/sign-certificate.ts";
import { createTlsAcceptor } from "../../tls/tls-acceptor.ts";
import type { Caller, ListenerKind } from "./api-request.ts";

/** The connection limit per remote address. */
const CONNECTIONS_MAX_EACH = 200;

/** The dependencies of an additional listener. The listener accepts connections and passes them to `server`, which speaks HTTP on them. */
interface ExtraListeners extends Pick<Context, "scope" | "logger"> {
  readonly server: HttpServer;
  readonly group: ListenerGroup;
}

const kinds = new WeakMap<Socket, ListenerKind>();

export function listenerKind(socket: Socket): ListenerKind {
  return kinds.get(socket) ?? "loopback";
}

const callers = new WeakMap<Socket, Caller>();

/** Serves a connection whose `caller` a tunnel has authenticated. */
export function acceptTunnel(server: HttpServer, socket: Socket, caller: Caller): void {
  callers.set(socket, caller);
  handOver(server, socket, "tunnel");
}

/** Returns the caller at the other end of a tunnel, or undefined for any other connection. */
export function tunnelCaller(socket: Socket): Caller | undefined {
  return callers.get(socket);
}

function handOver(server: HttpServer, socket: Socket, kind: ListenerKind): void {
  kinds.set(socket, kind);
  server.emit("connection", socket);
}

/** Listens on a Unix socket. Rejects as `listenOnPath` does. */
export function openSocket({ server, group }: ExtraListeners, path: string): Promise<void> {
  // `node:http` expects sockets that allow half-open connections, because it decides itself when to close them.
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
  const onSecure = (socket: Socket): void => handOver(server, socket, "network");
  const accept = await createTlsAcceptor({ scope, logger }, certificate, onSecure, ["http/1.1"]);
  // A plain TCP server accepts the connections, so that a rejected client costs no TLS handshake.
  return listenOn(group.add({ noDelay: true }, CONNECTIONS_MAX_EACH, accept), listen, "--https");
}
