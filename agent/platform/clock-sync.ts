import { execFile } from "node:child_process";
import { existsSync } from "node:fs";

/** systemd-timesyncd creates it at its first success after the boot. */
const TIMESYNCD_FLAG = "/run/systemd/timesync/synchronized";
const TIMEOUT_MS = 5_000;

let wasSynchronized = process.platform !== "linux";

/**
 * True if the wall clock has been set from the network since the boot. False if that is not known: a board without a battery may then be
 * years behind. Other systems than Linux count as synchronized. Never rejects.
 */
export async function isClockSynchronized(): Promise<boolean> {
  wasSynchronized ||= existsSync(TIMESYNCD_FLAG) || (await isKernelSynchronized());
  return wasSynchronized;
}

/** chrony and ntpd tell only the kernel, and Node cannot call adjtimex(2). */
function isKernelSynchronized(): Promise<boolean> {
  const args = ["show", "--property=NTPSynchronized", "--value"];
  return new Promise((resolve) =>
    execFile("timedatectl", args, { timeout: TIMEOUT_MS }, (_, stdout) => resolve(stdout.trim() === "yes")),
  );
}
