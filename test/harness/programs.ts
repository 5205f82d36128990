import { existsSync } from "node:fs";
import { delimiter, resolve } from "node:path";

/** Where `test/install-programs` puts the programs from conda-forge, and the previous minor version of Kubernetes. */
export const CONDA_BIN = "/opt/trivet-test/current/bin";
export const OLDER_CONDA_BIN = "/opt/trivet-test/older/bin";
/** Where it puts a Node that is too old for Trivet. */
export const OLD_NODE = "/opt/trivet-test/node20/bin/node";
/** Where it puts the bundle and the Debian package of the last release. */
export const RELEASED_BUNDLE = "/opt/trivet-test/release-fe4f2127/trivet.mjs";
export const RELEASED_DEB = "/opt/trivet-test/release-fe4f2127/trivet_0.1.0_all.deb";
/** Where it puts containerd 2, which stands in for the one that a release has. */
export const UNSTABLE_BIN = "/opt/trivet-test/unstable/usr/bin";
/** Where it puts etcd 3.5, which answers the progress requests that an API server's cache relies on. */
export const NEWER_ETCD = "/opt/trivet-test/etcd/usr/bin/etcd";
/** Where it puts the npm packages that are too large to be dependencies of the project. */
export const NPM_PACKAGES = "/opt/trivet-test/node_modules";

/** Debian installs servers in a directory that only root has on its PATH. */
const FOLDERS = [CONDA_BIN, UNSTABLE_BIN, ...(process.env["PATH"] ?? "").split(delimiter), "/usr/sbin"];

/** Returns the path of a program, given its name or an absolute path. Null if it is not installed. */
export function findProgram(program: string): string | null {
  return FOLDERS.map((folder) => resolve(folder, program)).find((path) => existsSync(path)) ?? null;
}

/** Like `findProgram`, but throws if the program is not installed. A test fails in that case, since a skip would go unnoticed. */
export function pathOf(program: string): string {
  const path = findProgram(program);
  if (path === null) throw new Error(`${program} is not installed. Run test/install-programs as root.`);
  return path;
}

/** Throws unless all these programs are installed. */
export function needPrograms(...programs: readonly string[]): void {
  for (const program of programs) pathOf(program);
}

/** Throws unless this process runs as root on Linux. */
export function needRoot(): void {
  if (process.platform !== "linux" || process.getuid?.() !== 0)
    throw new Error("This test needs root on Linux.");
}
