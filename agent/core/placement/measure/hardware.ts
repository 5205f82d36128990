import { freemem } from "node:os";
import { fileURLToPath } from "node:url";
import { type Clock, pauseAtMost } from "../../../platform/clock.ts";
import { findByFile, type SystemFiles } from "../../../platform/files/system-files.ts";
import { ProgramError, runProgram } from "../../../platform/process/run-program.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";

/*
 * What `systeminformation` knows about the box. Most of its parts are large, or start programs and wait for them without a deadline, so they
 * run on demand in a child process. Only the temperature, which the score samples every minute, is read in the agent.
 */

const DEADLINE_MS = 10_000;
const PROGRAM = fileURLToPath(new URL("./hardware.mjs", import.meta.url));

export const HARDWARE_PARTS = ["model", "cpu", "memory", "temperature", "battery", "storage"] as const;
export type HardwarePart = (typeof HARDWARE_PARTS)[number];

/** Null means unknown. */
export interface Hardware {
  /** The model and the CPU, for people. Rejects as `describeHardware` does. */
  name(signal: AbortSignal): Promise<string | null>;
  /** The machine's memory that is available without swapping, regardless of cgroup limits. */
  availableBytes(): Promise<number | null>;
  /** The CPU temperature. */
  celsius(): Promise<number | null>;
}

export function systemHardware(clock: Clock, files: SystemFiles): Hardware {
  // On other systems, `freemem` leaves out the page cache, and the library starts a program for every sample.
  const isLinux = process.platform === "linux";
  return {
    name: async (signal) =>
      (await describeHardware(["model", "cpu"], signal)).filter(Boolean).join(", ") || null,
    availableBytes: async () => (isLinux ? freemem() : null),
    async celsius() {
      if (!isLinux || !(await hasCpuSensor(files))) return null;
      const { cpuTemperature } = (await import("systeminformation/linux/cpu-temperature")).default;
      const done = new AbortController();
      const found = await Promise.race([cpuTemperature(), pauseAtMost(clock, DEADLINE_MS, done.signal)]);
      done.abort();
      const celsius = found?.main ?? null;
      return Number.isFinite(celsius) ? celsius : null;
    },
  };
}

/** True if the library finds a sensor in sysfs. Otherwise it starts `sensors` in a shell, which an idle box must not do every minute. */
export async function hasCpuSensor(files: SystemFiles): Promise<boolean> {
  const zone = await findByFile(files, "sys/class/thermal", "type", /cpu.*therm/i);
  return (zone ?? (await findByFile(files, "sys/class/hwmon", "name", /^(?:coretemp|k10temp)$/))) !== null;
}

/** Resolves with one line for each part, which is empty if nothing is known. Rejects after ten seconds, or when `signal` aborts. */
export async function describeHardware(
  parts: readonly HardwarePart[],
  signal: AbortSignal,
): Promise<readonly string[]> {
  try {
    const stdout = await runProgram(process.execPath, [PROGRAM, ...parts], {
      timeoutMs: DEADLINE_MS,
      stopSignal: "SIGKILL",
      signal,
    });
    return stdout.split("\n", parts.length);
  } catch (error) {
    if (!(error instanceof ProgramError && error.kind === "timeout")) throw error;
    throw new TrivetError("timeout", `The hardware has not responded for ${DEADLINE_MS / 1_000} s.`);
  }
}

/** Reads an ARM board's model from the device tree. Of these boards, the library recognizes only the Raspberry Pi. */
export async function readBoardName(files: SystemFiles): Promise<string | null> {
  return (await files.read("proc/device-tree/model"))?.replaceAll("\0", "") || null;
}
