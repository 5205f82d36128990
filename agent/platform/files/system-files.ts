import { readdir, readFile } from "node:fs/promises";
import { unlessSystemError } from "./directory.ts";

/** Reads the kernel's status files (proc(5), sysfs(5)). Paths have no leading slash, as in `proc/meminfo`. */
export interface SystemFiles {
  /** Resolves with the trimmed contents, or with null if the file is missing or unreadable. */
  read(path: string): Promise<string | null>;
  /** Resolves with the sorted names in a directory, or with an empty list if it is missing or unreadable. */
  list(path: string): Promise<readonly string[]>;
}

/** Returns a reader for the status files below `root`. Pass "" to read the real /proc and /sys. */
export function systemFilesAt(root: string): SystemFiles {
  // Avoid node:path, because it would collapse `link/..` as text. That path must resolve to the parent of the symlink's target.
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

/** Converts an IPv4 address from `/proc/net/route` to dotted form. The input is hex in host order: little-endian on all supported CPUs. */
export function addressInProc(digits: string): string {
  return Buffer.from(digits, "hex").reverse().join(".");
}

interface Mount {
  /** The major and minor device number, such as `179:2`. */
  readonly device: string;
  readonly isReadOnly: boolean;
  /** True if the file system itself is read-only, as opposed to a mount that a sandbox has made read-only. */
  readonly isFsReadOnly: boolean;
  /** The options of the file system itself, such as `resuid=1000`. */
  readonly fsOptions: readonly string[];
}

/** Finds the mount that contains `path`, in /proc/self/mountinfo (proc(5)). The longest mount point wins. In a tie, the last one wins. */
export function findMount(path: string, mountinfo: string): Mount | null {
  let found: (Mount & { readonly length: number }) | null = null;
  for (const line of mountinfo.split("\n")) {
    const [before = "", after = ""] = line.split(" - ");
    const [, , device, , escaped, options] = before.split(" ");
    if (device === undefined || escaped === undefined || options === undefined) continue;
    const point = escaped.replace(/\\(\d{3})/g, (_, octal) => String.fromCharCode(Number.parseInt(octal, 8)));
    const isAbove = path === point || path.startsWith(point.endsWith("/") ? point : `${point}/`);
    if (!isAbove || point.length < (found?.length ?? 0)) continue;
    // After an error, the kernel sets "ro" on the file system rather than on the mount. The file system's options follow the " - ".
    const fsOptions = (after.split(" ")[2] ?? "").split(",");
    const isFsReadOnly = fsOptions.includes("ro") || fsOptions.includes("emergency_ro");
    found = {
      fsOptions,
      device,
      isFsReadOnly,
      isReadOnly: isFsReadOnly || options.split(",").includes("ro"),
      length: point.length,
    };
  }
  return found;
}

/** Returns the path of the first entry in `directory` whose `file` matches `pattern`, or null. */
export async function findByFile(
  files: SystemFiles,
  directory: string,
  file: string,
  pattern: RegExp,
): Promise<string | null> {
  for (const name of await files.list(directory)) {
    const path = `${directory}/${name}`;
    if (pattern.test((await files.read(`${path}/${file}`)) ?? "")) return path;
  }
  return null;
}
