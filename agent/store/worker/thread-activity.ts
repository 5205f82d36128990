import { existsSync, readFileSync, readlinkSync } from "node:fs";
import { basename } from "node:path";
import { systemErrorCode } from "../../platform/files/directory.ts";

const SELF = "/proc/thread-self";

/** The kernel's id of the calling thread; 0 on a system without /proc. */
export function currentThreadId(): number {
  return process.platform === "linux" && existsSync(SELF) ? Number(basename(readlinkSync(SELF))) : 0;
}

/**
 * Returns a string that changes whenever the thread runs, made of its CPU time and context switches (proc(5)). A slow disk wakes the thread
 * occasionally, even within one system call, but a hung disk does not. Empty if there is no such thread.
 */
export function threadActivity(id: number): string {
  const read = (name: string): string => readFileSync(`/proc/self/task/${id}/${name}`, "latin1");
  try {
    // Fields 14 and 15, counted from the end of field 2, which may contain spaces.
    const ticks = read("stat").split(") ").at(-1)?.split(" ").slice(11, 13);
    return `${id} ${ticks} ${read("status").match(/ctxt_switches.*/g)}`;
  } catch (error) {
    if (systemErrorCode(error) === undefined) throw error;
    return "";
  }
}
