import { readdir, readFile, readlink } from "node:fs/promises";
import { unlessMissing } from "../../../platform/files/directory.ts";

/** The state of a listening socket in `/proc/net/tcp`. */
const LISTEN = "0A";

/** Resolves with the sorted TCP ports that this process listens on. It asks Linux, so no listener can be forgotten (proc_net(5)). */
export async function findListeningPorts(): Promise<readonly number[]> {
  const descriptors = await readdir("/proc/self/fd");
  const own = new Set(
    await Promise.all(descriptors.map((fd) => unlessMissing(readlink(`/proc/self/fd/${fd}`)))),
  );
  const ports = new Set<number>();
  for (const name of ["tcp", "tcp6"]) {
    const table = (await unlessMissing(readFile(`/proc/self/net/${name}`, "latin1"))) ?? "";
    for (const line of table.split("\n")) {
      const { 1: address = "", 3: state, 9: inode } = line.trim().split(/\s+/);
      if (state === LISTEN && own.has(`socket:[${inode}]`)) ports.add(Number.parseInt(address.slice(-4), 16));
    }
  }
  return [...ports].sort((a, b) => a - b);
}
