import { constants, open, rm, stat } from "node:fs/promises";
import { connect, createServer, type Server } from "node:net";
import { basename, join, relative } from "node:path";
import { systemErrorCode } from "../../platform/files/directory.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { toReadable } from "./data-directory-errors.ts";

const LOCK_FILE = "lock";
/** The longest socket path on macOS. Node truncates longer paths, so sibling directories could end up sharing a lock. */
const PATH_BYTES_MAX = 103;
const isLinux = process.platform === "linux";
/** libuv's flag for an exclusive open on Windows (uv/win.h). Node passes it on, but has no constant for it. */
const UV_FS_O_EXLOCK = 0x1000_0000;

export interface InstanceLock {
  release(): Promise<void>;
}

/**
 * Ensures that only one process uses a data directory. The lock is two listening sockets, which the kernel closes when the process dies:
 * - A name in Linux's abstract socket namespace (unix(7)), derived from the directory's device and inode. Taking it is atomic and leaves no
 *   file, but it is invisible from other network namespaces, such as containers.
 * - The socket `lock` in the directory. It is visible everywhere. After a kill the file remains, and refuses connections.
 *
 * macOS has only the second socket. On Windows, the lock is the file `lock`, opened without sharing.
 *
 * Rejects with `data-locked` if another process holds the lock, and with `data-unreadable` if the lock file belongs to another user.
 * `user` names the program and its directory flag for error messages. `file` is the name of the socket in the directory.
 */
export async function lockDirectory(
  directory: string,
  user = { program: "agent", flag: "--data" },
  file = LOCK_FILE,
): Promise<InstanceLock> {
  const path = join(directory, file);
  if (process.platform === "win32") {
    const handle = await open(path, constants.O_CREAT | UV_FS_O_EXLOCK).catch((error: unknown) => {
      throw systemErrorCode(error) === "EBUSY" ? dataLocked(directory, user) : error;
    });
    return { release: () => handle.close() };
  }
  const { dev, ino } = await stat(directory, { bigint: true });
  const name = isLinux ? await listen(`\0trivet/${dev}/${ino}`) : undefined;
  if (name === null) throw dataLocked(directory, user);
  try {
    const socket = await listenInDirectory(directory, path);
    if (socket === null) throw dataLocked(directory, user);
    const release = async (): Promise<void> => {
      await rm(path, { force: true });
      await close(socket);
      if (name !== undefined) await close(name);
    };
    return { release };
  } catch (error) {
    if (name !== undefined) await close(name);
    throw await toReadable(error, directory, path, user.flag);
  }
}

/** Null if another process listens there. */
async function listenInDirectory(directory: string, path: string): Promise<Server | null> {
  // A path through the directory's file descriptor is always short. Without /proc, a relative path is the best alternative.
  const handle = await open(directory);
  try {
    const short = isLinux ? `/proc/self/fd/${handle.fd}/${basename(path)}` : relative(process.cwd(), path);
    if (Buffer.byteLength(short) > PATH_BYTES_MAX)
      throw new TrivetError("data-unreadable", `The path ${directory} is too long. Choose a shorter one.`);
    const server = await listen(short);
    if (server !== null || !(await isLeftBehind(short))) return server;
    await rm(path, { force: true });
    return await listen(short);
  } finally {
    await handle.close();
  }
}

/** Null if the address is in use. */
function listen(path: string): Promise<Server | null> {
  const server = createServer((socket) => socket.destroy());
  return new Promise((resolve, reject) => {
    server.once("error", (error) => {
      if (systemErrorCode(error) === "EADDRINUSE") resolve(null);
      else reject(error);
    });
    server.listen(path, () => {
      // The lock must not keep the process alive.
      server.unref();
      resolve(server);
    });
  });
}

/**
 * True only if no process has the socket open (ECONNREFUSED). A suspended or busy process still holds the lock. Rejects if this user may
 * not connect.
 */
function isLeftBehind(path: string): Promise<boolean> {
  return new Promise((resolve, reject) => {
    const socket = connect(path);
    socket.once("connect", () => {
      socket.destroy();
      resolve(false);
    });
    socket.once("error", (error) => {
      const code = systemErrorCode(error);
      if (code === "EACCES" || code === "EPERM") reject(error);
      else resolve(code === "ECONNREFUSED" || code === "ENOENT");
    });
  });
}

function close(server: Server): Promise<void> {
  return new Promise((resolve) => {
    server.close(() => resolve());
  });
}

function dataLocked(
  directory: string,
  { program, flag }: { readonly program: string; readonly flag: string },
): TrivetError {
  return new TrivetError(
    "data-locked",
    `${directory} is in use by another ${program}. Stop it first, or give this one its own directory with ${flag}.`,
  );
}
