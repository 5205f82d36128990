import { constants, open, rm, stat } from "node:fs/promises";
import { connect, createServer, type Server } from "node:net";
import { basename, join, relative } from "node:path";
import { systemErrorCode } from "../../platform/files/directory.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { toReadable } from "./data-directory-errors.ts";

const LOCK_FILE = "lock";
/** The longest path of a socket on macOS. Node cuts a longer one, and directories side by side would share a lock. */
const PATH_BYTES_MAX = 103;
const isLinux = process.platform === "linux";
/** libuv's flag for an exclusive open on Windows (uv/win.h). Node passes it on, but has no constant for it. */
const UV_FS_O_EXLOCK = 0x1000_0000;

/**
 * Only one process may use a directory with data. The lock is two listening sockets, which the kernel closes with the process
 * however that ends:
 *
 *     a name in Linux's abstract socket namespace (unix(7)), from the directory's device and inode: taking it is atomic and
 *     it leaves nothing behind, but another network namespace (a container) does not see it
 *     the socket `lock` in the directory: seen from everywhere; after a kill it stays behind and refuses connections
 *
 * macOS has only the second one. On Windows, the lock is the file `lock`, opened without sharing.
 */
export class InstanceLock {
  readonly release: () => Promise<void>;

  private constructor(release: () => Promise<void>) {
    this.release = release;
  }

  /**
   * Rejects with `data-locked` if another process holds it; `user` says who that is, and with which flag it chooses its directory. Rejects
   * with `data-unreadable` if another user holds it, or has left it behind. `file` is the name of the socket in the directory.
   */
  static async take(
    directory: string,
    user = { program: "agent", flag: "--data" },
    file = LOCK_FILE,
  ): Promise<InstanceLock> {
    const path = join(directory, file);
    if (process.platform === "win32") {
      const handle = await open(path, constants.O_CREAT | UV_FS_O_EXLOCK).catch((error: unknown) => {
        throw systemErrorCode(error) === "EBUSY" ? dataLocked(directory, user) : error;
      });
      return new InstanceLock(() => handle.close());
    }
    const { dev, ino } = await stat(directory, { bigint: true });
    const name = isLinux ? await listen(`\0trivet/${dev}/${ino}`) : undefined;
    if (name === null) throw dataLocked(directory, user);
    try {
      const socket = await listenInDirectory(directory, path);
      if (socket === null) throw dataLocked(directory, user);
      return new InstanceLock(async () => {
        await rm(path, { force: true });
        await close(socket);
        if (name !== undefined) await close(name);
      });
    } catch (error) {
      if (name !== undefined) await close(name);
      throw await toReadable(error, directory, path, user.flag);
    }
  }
}

/** Null if another process listens there. */
async function listenInDirectory(directory: string, path: string): Promise<Server | null> {
  // Through the open directory the path is short, wherever that is. Where there is no /proc, it is at least shorter from here.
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
      // The lock alone keeps no process alive.
      server.unref();
      resolve(server);
    });
  });
}

/**
 * True only if nobody has the socket open (ECONNREFUSED): a holder that is stopped, or has no time, holds it still. Rejects if the system
 * does not let this user ask.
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
