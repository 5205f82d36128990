import { readdirSync, readFileSync } from "node:fs";

/** The current memory of a process, in MiB (proc(5), smaps_rollup). */
export interface ProcessMemory {
  /** All resident memory. Shared code counts fully for each process. */
  readonly rss: number;
  /** Resident memory, with shared pages divided among their processes. */
  readonly pss: number;
  /** Private dirty memory: heaps, stacks and buffers. */
  readonly own: number;
}

export function memoryOf(pid: number): ProcessMemory {
  const text = readFileSync(`/proc/${pid}/smaps_rollup`, "utf8");
  const read = (name: string): number =>
    Number(new RegExp(`^${name}:\\s+(\\d+) kB$`, "m").exec(text)?.[1]) / 1024;
  return { rss: read("Rss"), pss: read("Pss"), own: read("Private_Dirty") };
}

/** The CPU time of a process since it started, in milliseconds with a resolution of 10. */
export function cpuMsOf(pid: number): number {
  const stat = readFileSync(`/proc/${pid}/stat`, "utf8");
  const fields = stat.slice(stat.lastIndexOf(")") + 2).split(" ");
  return (Number(fields[11]) + Number(fields[12])) * 10;
}

/** Returns the peak memory in MiB of the process's running children whose command line has `word`, or 0 if there is none. */
export function childPeakMib(pid: number | undefined, word = ""): number {
  try {
    const children = readdirSync(`/proc/${pid}/task`).flatMap(
      (task) => readFileSync(`/proc/${pid}/task/${task}/children`, "utf8").match(/\d+/g) ?? [],
    );
    const matching = children.filter((child) =>
      readFileSync(`/proc/${child}/cmdline`, "utf8").includes(word),
    );
    const peakOf = (child: string) =>
      /VmHWM:\s+(\d+)/.exec(readFileSync(`/proc/${child}/status`, "utf8"))?.[1];
    return Math.max(0, ...matching.map((child) => Number(peakOf(child) ?? 0) / 1024));
  } catch {
    // A child has ended meanwhile.
    return 0;
  }
}
