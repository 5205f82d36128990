import { readdir, readFile } from "node:fs/promises";
import { systemErrorCode } from "./directory.ts";

/** What the kernel tells of the machine in small text files (proc(5), sysfs(5)). Paths have no leading slash: `proc/meminfo`. */
export interface SystemFiles {
  /** Without white space around it. Null: there is no such file, or it cannot be read now. */
  read(path: string): Promise<string | null>;
  /** The names in a directory, sorted; empty if there is none. */
  list(path: string): Promise<readonly string[]>;
}

/** Those below `root`: "" is the machine's own. */
export function systemFilesAt(root: string): SystemFiles {
  // Not joined by node:path, which takes `link/..` for nothing: it is above where the link leads.
  return {
    read: (path) => unlessRefused(async () => (await readFile(`${root}/${path}`, "utf8")).trim(), null),
    list: (path) => unlessRefused(async () => (await readdir(`${root}/${path}`)).sort(), []),
  };
}

/** Drivers answer with all kinds of errors (EINVAL, ENODATA, EAGAIN): what is behind them is not known, and that is all. */
async function unlessRefused<T>(ask: () => Promise<T>, otherwise: T): Promise<T> {
  try {
    return await ask();
  } catch (error) {
    if (systemErrorCode(error) === undefined) throw error;
    return otherwise;
  }
}

/** What this process takes of its machine. Null is what this system does not tell. */
export interface ProcessUsage {
  /** Of all its threads, in user and system mode. */
  readonly cpuSeconds: number;
  readonly residentBytes: number;
  /** Of the main thread. */
  readonly heapBytes: number;
  readonly uptimeMs: number;
  readonly openFiles: number | null;
  /** What went to the disk for it, not only to the kernel's memory. */
  readonly diskWrittenBytes: number | null;
  readonly diskReadBytes: number | null;
}

const MICROSECONDS = 1_000_000;

/** As of now. Never rejects. */
export async function readProcessUsage(): Promise<ProcessUsage> {
  const { user, system } = process.cpuUsage();
  const { rss, heapUsed } = process.memoryUsage();
  // Not there outside of Linux, nor for a process that was made undumpable.
  const [io, files] = await Promise.all([
    readFile("/proc/self/io", "utf8").catch(() => ""),
    readdir("/proc/self/fd").catch(() => null),
  ]);
  const figure = (name: string): number | null => {
    const [, value] = new RegExp(`^${name}: (\\d+)$`, "m").exec(io) ?? [];
    return value === undefined ? null : Number(value);
  };
  return {
    cpuSeconds: (user + system) / MICROSECONDS,
    residentBytes: rss,
    heapBytes: heapUsed,
    uptimeMs: process.uptime() * 1_000,
    // Without the one that the list is read through.
    openFiles: files && files.length - 1,
    diskWrittenBytes: figure("write_bytes"),
    diskReadBytes: figure("read_bytes"),
  };
}

/** `/proc/net/route` has IPv4 addresses in hexadecimal, in the byte order of the machine: little-endian on all of ours. */
export function addressInProc(digits: string): string {
  return Buffer.from(digits, "hex").reverse().join(".");
}
