import { execFile } from "node:child_process";
import type { SystemFiles } from "../../platform/files/system-files.ts";
import type { Logger } from "../../platform/logger.ts";

const DEADLINE_MS = 10_000;
const DMI = "sys/class/dmi/id";

/**
 * Detects the model on systems other than Linux. It runs in a child process because `systeminformation` is large and starts other programs.
 * That package is available only in a checkout. The bundle and the npm package omit it, since production boxes run Linux.
 */
const ASK_SYSTEM = `
  import { cpus } from "node:os";
  import { system } from "systeminformation/system";
  const { manufacturer, model, version } = await system();
  console.log([manufacturer, model, version, cpus()[0]?.model].filter(Boolean).join(", "));
`;

/** Returns the hardware model, such as `Raspberry Pi 4 Model B Rev 1.4`, or null if it is unknown or detection times out. */
export async function nameMachine(options: {
  readonly files: SystemFiles;
  readonly logger: Logger;
  readonly signal: AbortSignal;
}): Promise<string | null> {
  const { files, logger, signal } = options;
  if (process.platform === "linux") return readName(files);
  const program = ["--input-type=module", "--eval", ASK_SYSTEM];
  const limits = { cwd: import.meta.dirname, timeout: DEADLINE_MS, killSignal: "SIGKILL", signal } as const;
  return new Promise((resolve) => {
    execFile(process.execPath, program, limits, (error, stdout, stderr) => {
      if (error !== null && !signal.aborted) {
        const [reason] = /^\w*Error.*$/m.exec(stderr) ?? ["no response"];
        logger.log("info", "Could not detect the hardware model.", { reason });
      }
      resolve((error === null && stdout.trim()) || null);
    });
  });
}

/** Reads the model from the device tree on ARM boards, and from the BIOS (DMI) elsewhere. */
async function readName(files: SystemFiles): Promise<string | null> {
  const board = (await files.read("proc/device-tree/model"))?.replaceAll("\0", "");
  if (board) return board;
  const [, processor] = /^model name\s*: (.+)$/m.exec((await files.read("proc/cpuinfo")) ?? "") ?? [];
  const [vendor, product] = [await files.read(`${DMI}/sys_vendor`), await files.read(`${DMI}/product_name`)];
  return [vendor, product, processor].filter(Boolean).join(", ") || null;
}
