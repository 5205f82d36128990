import { once } from "node:events";
import { constants, open, rm, stat } from "node:fs/promises";
import { createServer, type Server } from "node:net";
import { basename, join, relative } from "node:path";
import { systemErrorCode } from "../../../platform/files/directory.ts";
import { probeSocket } from "../../../platform/listen.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import { toReadable } from "./data-directory-errors.ts";

export const LOCK_FILE = "lock";
/** The longest socket path on macOS. Node truncates longer paths, so sibling directories could end up sharing a lock. */
const PATH_BYTES_MAX = 103;
const isLinux = process.platform === "linux";
/** libuv's flag for an exclusive open on Windows (uv/win.h). Node passes the flag through to libuv, but has no constant for it. */
const UV_FS_O_EXLOCK = 0x1000_0000;

export interface InstanceLock {
  release(): Promise<void>;
}

/**
 * Ensures that only one process uses a data directory. The lock is two listening sockets, which the kernel closes when the process dies:
 * - A name in Linux's abstract socket namespace (unix(7)), derived from the directory's device and inode. Binding the name is atomic and
 *   leaves no file, but the name is invisible from other network namespaces, such as containers.
 * - The socket file `lock` in the directory, which is visible everywhere. If the process is killed, the file stays but refuses connections.
 *
 * macOS has only the second socket. On Windows, the lock is the file `lock`, opened without sharing.
 *
 * Rejects with `data-locked` if another process holds the lock, and with `cannot-start` if the lock file belongs to another user.
 * Error messages use the program name and the directory flag in `user`. `file` is the name of the socket in the directory.
 */
export async function lockDirectory(
  directory: string,
  user = { program: "agent", flag: "--data" },
  file = LOCK_FILE,
): Promise<InstanceLock> {
  const path = join(directory, file);
  const message = `${directory} is in use by another ${user.program}. Stop it first, or give this one its own directory with ${user.flag}.`;
  const locked = () => new TrivetError("data-locked", message);
  if (process.platform === "win32") {
    const handle = await open(path, constants.O_CREAT | UV_FS_O_EXLOCK).catch((error: unknown) => {
      throw systemErrorCode(error) === "EBUSY" ? locked() : error;
    });
    return { release: () => handle.close() };
  }
  const { dev, ino } = await stat(directory, { bigint: true });
  const name = isLinux ? await listen(`\0trivet/${dev}/${ino}/${file}`) : undefined;
  if (name === null) throw locked();
  try {
    const socket = await listenInDirectory(directory, path);
    if (socket === null) throw locked();
    const release = async (): Promise<void> => {
      await rm(path, { force: true });
      await close(socket);
      await close(name);
    };
    return { release };
  } catch (error) {
    await close(name);
    throw await toReadable(error, directory, path, user.flag);
  }
}

/** Listens on the socket file at `path`, replacing a stale one. Resolves with null if another process is listening on it. */
async function listenInDirectory(directory: string, path: string): Promise<Server | null> {
  // Socket paths have a length limit, so go through the directory's file descriptor on Linux, and use a relative path elsewhere.
  await using handle = await open(directory);
  const short = isLinux ? `/proc/self/fd/${handle.fd}/${basename(path)}` : relative(process.cwd(), path);
  if (Buffer.byteLength(short) > PATH_BYTES_MAX)
    throw new TrivetError("cannot-start", `The path ${directory} is too long. Choose a shorter one.`);
  const server = await listen(short);
  if (server !== null || !(await isStale(short))) return server;
  await rm(path, { force: true });
  return await listen(short);
}

/** Listens on the socket address `path`. Resolves with null if the address is in use. */
async function listen(path: string): Promise<Server | null> {
  const server = createServer((socket) => socket.destroy());
  try {
    await once(server.listen(path), "listening");
  } catch (error) {
    if (systemErrorCode(error) === "EADDRINUSE") return null;
    throw error;
  }
  // Ignore errors in accepting a connection, such as EMFILE: the lock still holds. `unref` lets the process exit while it has the lock.
  return server.on("error", () => undefined).unref();
}

/** True if the socket is dead (ECONNREFUSED). A suspended or busy process still holds the lock. Rejects if permission is denied. */
async function isStale(path: string): Promise<boolean> {
  try {
    await probeSocket(path);
    return false;
  } catch (error) {
    const code = systemErrorCode(error);
    if (code === "EACCES" || code === "EPERM") throw error;
    return code === "ECONNREFUSED" || code === "ENOENT";
  }
}

async function close(server: Server | undefined): Promise<void> {
  if (server !== undefined) await once(server.close(), "close");
}
