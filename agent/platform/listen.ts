import { once } from "node:events";
import { lstat, rm } from "node:fs/promises";
import { type AddressInfo, connect, createServer, type Server, type ServerOpts, type Socket } from "node:net";
import type { Clock } from "./clock.ts";
import type { ErrorCode } from "./errors.ts";
import { messageOf, TrivetError } from "./trivet-error.ts";

export interface ListenAddress {
  readonly host: string;
  /** 0 picks a free port. */
  readonly port: number;
}

/** Formats the base URL of a listener. An IPv6 address gets brackets. */
export function formatUrl(scheme: string, host: string, port: number): string {
  return `${scheme}://${host.includes(":") ? `[${host}]` : host}:${port}`;
}

const NO_ADDRESS = "the address does not belong to this machine";
/** The causes that only an operator can fix. */
const REASONS: Readonly<Record<string, string>> = {
  EADDRINUSE: "the port is already in use",
  EADDRNOTAVAIL: NO_ADDRESS,
  ENOTFOUND: NO_ADDRESS,
  EACCES: "this user is not allowed to bind the port",
};

export class ListenError extends TrivetError {
  /** The command-line option that sets the listener's address. */
  readonly flag: string;

  constructor(code: ErrorCode, message: string, options: { readonly cause: unknown; readonly flag: string }) {
    super(code, message, options);
    this.flag = options.flag;
  }
}

/**
 * Starts listening, and resolves with the bound port. Rejects with a `ListenError`: `cannot-start` or `failed`. `flag` is the
 * command-line option that the error message suggests changing.
 */
export async function listenOn(
  server: Server,
  { host, port }: ListenAddress,
  flag: `--${string}`,
): Promise<number> {
  try {
    await once(server.listen({ host, port }), "listening");
  } catch (cause) {
    const reason = REASONS[errorCode(cause) ?? ""];
    const message = `Cannot listen on ${host}:${port}: ${reason ?? messageOf(cause)}. Choose another address with ${flag} HOST:PORT.`;
    throw new ListenError(reason === undefined ? "failed" : "cannot-start", message, { cause, flag });
  }
  return (server.address() as AddressInfo).port;
}

/** The longest socket path that the kernel accepts, not counting the final NUL (unix(7)). */
const PATH_BYTES_MAX = 107;
/** A umask that yields mode 0600. Connecting requires write permission. */
const OWNER_ONLY = 0o177;

/**
 * Listens on a Unix socket that only root and this process's user can access. Replaces a stale socket, such as one left by kill -9. Rejects
 * with `cannot-start` if the socket is in use or cannot be created. The error message suggests changing `flag`.
 */
export async function listenOnPath(server: Server, path: string, flag = "--socket"): Promise<void> {
  try {
    if (Buffer.byteLength(path) > PATH_BYTES_MAX)
      throw new Error(`the socket path exceeds the limit of ${PATH_BYTES_MAX} bytes`);
    await listen(server, path).catch(async (error: unknown) => {
      if (errorCode(error) !== "EADDRINUSE") throw error;
      await removeIfStale(path);
      await listen(server, path);
    });
  } catch (cause) {
    const message = `Cannot listen on ${path}: ${messageOf(cause)}. Choose another path with ${flag} PATH.`;
    throw new TrivetError("cannot-start", message, { cause });
  }
}

function listen(server: Server, path: string): Promise<unknown> {
  // Use a umask, since a later chmod would briefly let any user connect. This works because `listen` creates the file synchronously.
  const umask = process.umask(OWNER_ONLY);
  try {
    return once(server.listen(path), "listening");
  } finally {
    process.umask(umask);
  }
}

async function removeIfStale(path: string): Promise<void> {
  if (!(await lstat(path)).isSocket()) throw new Error("the path exists and is not a socket");
  // Only ECONNREFUSED proves that the socket is stale. Any other error may come from a busy server.
  const code = await probeSocket(path).catch(errorCode);
  if (code !== "ECONNREFUSED") throw new Error("the socket is in use by another program");
  await rm(path, { force: true });
}

/** Connects to a Unix socket, and disconnects at once. Rejects with the system's error. */
export async function probeSocket(path: string): Promise<void> {
  const socket = connect(path);
  await once(socket, "connect");
  socket.destroy();
}

function errorCode(error: unknown): string | undefined {
  return (error as NodeJS.ErrnoException).code;
}

/** The limit on a listener's connections, including those still in a TLS handshake. */
const CONNECTIONS_MAX = 2_000;

/** Listeners that limit their connections and close together. */
export class ListenerGroup {
  readonly #servers: Server[] = [];
  /** The open sockets, each with its client's address. */
  readonly #sockets = new Map<Socket, string | undefined>();

  /** Creates a server that is not listening yet. It limits the connections per address, so that one client cannot lock out all others. */
  add(options: ServerOpts, perAddressMax: number, accept: (socket: Socket) => void): Server {
    const server = createServer(options, (socket) => {
      const { remoteAddress } = socket;
      const others = [...this.#sockets.values()].filter((address) => address === remoteAddress);
      if (others.length >= perAddressMax) return void socket.destroy();
      this.#sockets.set(socket, remoteAddress);
      socket.on("close", () => this.#sockets.delete(socket));
      socket.on("error", () => socket.destroy());
      accept(socket);
    });
    server.maxConnections = CONNECTIONS_MAX;
    this.#servers.push(server);
    return server;
  }

  /** Stops accepting connections. Resolves once all connections have ended, and destroys those that are still open after `graceMs`. */
  async close(clock: Clock, graceMs: number): Promise<void> {
    const timer = clock.setTimer(graceMs, () => {
      for (const socket of this.#sockets.keys()) socket.destroy();
    });
    await Promise.all(this.#servers.map((server) => new Promise((resolve) => server.close(resolve))));
    timer.cancel();
  }
}
