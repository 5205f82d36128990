import { existsSync } from "node:fs";
import { runProgram } from "./run-program.ts";

/** systemd-timesyncd creates this file after its first successful synchronization since boot. */
const TIMESYNCD_FLAG = "/run/systemd/timesync/synchronized";
const TIMEOUT_MS = 5_000;

let wasSynchronized = process.platform !== "linux";

/**
 * Whether the wall clock is known to have been set from the network since boot. Until then, the clock of a board without a battery may be
 * years behind. Systems other than Linux count as synchronized. Never rejects.
 */
export async function isClockSynchronized(): Promise<boolean> {
  wasSynchronized ||= existsSync(TIMESYNCD_FLAG) || (await isKernelSynchronized());
  return wasSynchronized;
}

/** Reads the kernel's sync flag, which is how chrony and ntpd report their state. Uses timedatectl, as Node cannot call adjtimex(2). */
async function isKernelSynchronized(): Promise<boolean> {
  const args = ["show", "--property=NTPSynchronized", "--value"];
  const printed = await runProgram("timedatectl", args, { timeoutMs: TIMEOUT_MS }).catch(() => "");
  return printed.trim() === "yes";
}
