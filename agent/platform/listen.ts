import { lstat, rm } from "node:fs/promises";
import { connect, type Server } from "node:net";
import type { ErrorCode } from "./errors.ts";
import { messageOf, TrivetError } from "./trivet-error.ts";

export interface ListenAddress {
  readonly host: string;
  /** 0 takes any free one. */
  readonly port: number;
}

const NO_ADDRESS = ["address-unavailable", "the address does not belong to this machine"] as const;
const REASONS: Readonly<Record<string, readonly [ErrorCode, string]>> = {
  EADDRINUSE: ["port-in-use", "the port is already in use"],
  EADDRNOTAVAIL: NO_ADDRESS,
  ENOTFOUND: NO_ADDRESS,
  EACCES: ["port-not-permitted", "this user is not allowed to bind the port"],
};

/**
 * Resolves with the port that was taken. Rejects with `port-in-use`, `address-unavailable`, `port-not-permitted` or `listen-failed`. `flag`
 * is where the address comes from.
 */
export function listenOn(
  server: Server,
  { host, port }: ListenAddress,
  flag: "--http" | "--https" | "--etcd",
): Promise<number> {
  return new Promise((resolve, reject) => {
    const onError = (cause: NodeJS.ErrnoException): void => {
      const [code, reason] = REASONS[cause.code ?? ""] ?? ["listen-failed", cause.message];
      const message = `Cannot serve the API on ${host}:${port}: ${reason}. Choose another address with ${flag} HOST:PORT.`;
      reject(new TrivetError(code, message, { cause }));
    };
    server.once("error", onError);
    server.listen({ host, port }, () => {
      server.off("error", onError);
      const address = server.address();
      if (address === null || typeof address === "string") return onError(new Error("no TCP address"));
      resolve(address.port);
    });
  });
}

/** Where the kernel cuts the path of a socket (unix(7)), with the NUL behind it. */
const PATH_BYTES_MAX = 107;
/** Leaves 0600: to connect takes the right to write. */
const OWNER_ONLY = 0o177;

/**
 * Serves on a unix socket, for the user of this process and root only. Resolves when it listens. One that was left behind, as by kill -9, is
 * replaced. Rejects with `socket-unavailable` if somebody answers there, or there can be none. `flag` is where the path comes from.
 */
export async function listenOnPath(server: Server, path: string, flag = "--socket"): Promise<void> {
  try {
    if (Buffer.byteLength(path) > PATH_BYTES_MAX)
      throw new Error(`the socket path exceeds the limit of ${PATH_BYTES_MAX} bytes`);
    await listen(server, path).catch(async (error: unknown) => {
      if (codeOf(error) !== "EADDRINUSE") throw error;
      await removeIfLeft(path);
      await listen(server, path);
    });
  } catch (cause) {
    const message = `Cannot listen on ${path}: ${messageOf(cause)}. Choose another path with ${flag} PATH.`;
    throw new TrivetError("socket-unavailable", message, { cause });
  }
}

function listen(server: Server, path: string): Promise<void> {
  return new Promise((resolve, reject) => {
    server.once("error", reject);
    // The file is made before this returns; for a moment later everybody could connect.
    const umask = process.umask(OWNER_ONLY);
    try {
      server.listen(path, () => {
        server.off("error", reject);
        resolve();
      });
    } finally {
      process.umask(umask);
    }
  });
}

async function removeIfLeft(path: string): Promise<void> {
  if (!(await lstat(path)).isSocket()) throw new Error("the path exists and is not a socket");
  if (await isAnswered(path)) throw new Error("the socket is in use by another program");
  await rm(path, { force: true });
}

/** Only a refusal proves that nobody is there: one that is too busy may answer later. */
function isAnswered(path: string): Promise<boolean> {
  return new Promise((resolve) => {
    const socket = connect(path);
    socket.once("connect", () => {
      socket.destroy();
      resolve(true);
    });
    socket.once("error", (error) => resolve(codeOf(error) !== "ECONNREFUSED"));
  });
}

function codeOf(error: unknown): unknown {
  return error instanceof Error && "code" in error ? error.code : undefined;
}
