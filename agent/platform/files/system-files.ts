import { readdir, readFile } from "node:fs/promises";
import { unlessSystemError } from "./directory.ts";

/** Reads the kernel's status files (proc(5), sysfs(5)). Paths have no leading slash, as in `proc/meminfo`. */
export interface SystemFiles {
  /** Resolves with the trimmed contents, or with null if the file is missing or unreadable. */
  read(path: string): Promise<string | null>;
  /** Resolves with the sorted names in a directory, or with an empty list if it is missing or unreadable. */
  list(path: string): Promise<readonly string[]>;
}

/** Reads the files below `root`. Pass "" for the real ones. */
export function systemFilesAt(root: string): SystemFiles {
  // node:path is not used, because it collapses `link/..`, which must resolve to the parent of the link's target.
  return {
    // Drivers fail with many different errors (EINVAL, ENODATA, EAGAIN). All of them just mean that the value is unknown.
    read: async (path) => (await unlessSystemError(readFile(`${root}/${path}`, "utf8")))?.trim() ?? null,
    list: async (path) => (await unlessSystemError(readdir(`${root}/${path}`)))?.sort() ?? [],
  };
}

/** The resource usage of this process. A field is null if the system does not report it. */
export interface ProcessUsage {
  /** The user and system time of all threads. */
  readonly cpuSeconds: number;
  readonly residentBytes: number;
  /** The heap of the main thread only. */
  readonly heapBytes: number;
  readonly uptimeMs: number;
  readonly openFiles: number | null;
  /** Actual disk I/O, as opposed to reads and writes that only reach the page cache. */
  readonly diskWrittenBytes: number | null;
  readonly diskReadBytes: number | null;
}

const MICROSECONDS = 1_000_000;

/** Never rejects. */
export async function readProcessUsage(): Promise<ProcessUsage> {
  const { user, system } = process.cpuUsage();
  const { rss, heapUsed } = process.memoryUsage();
  // These files are unavailable outside Linux and in a non-dumpable process.
  const { read, list } = systemFilesAt("");
  const [io, files] = await Promise.all([read("proc/self/io"), list("proc/self/fd")]);
  const figure = (name: string): number | null => {
    const [, value] = new RegExp(`^${name}: (\\d+)$`, "m").exec(io ?? "") ?? [];
    return value === undefined ? null : Number(value);
  };
  return {
    cpuSeconds: (user + system) / MICROSECONDS,
    residentBytes: rss,
    heapBytes: heapUsed,
    uptimeMs: process.uptime() * 1_000,
    // Subtract the descriptor that was used to read the list.
    openFiles: files.length > 0 ? files.length - 1 : null,
    diskWrittenBytes: figure("write_bytes"),
    diskReadBytes: figure("read_bytes"),
  };
}

/** Converts an IPv4 address from `/proc/net/route`. It is hex in host byte order, which is little-endian on all supported machines. */
export function addressInProc(digits: string): string {
  return Buffer.from(digits, "hex").reverse().join(".");
}
