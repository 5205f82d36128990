import { execFile } from "node:child_process";
import type { SystemFiles } from "../../platform/files/system-files.ts";
import type { Logger } from "../../platform/logger.ts";

const DEADLINE_MS = 10_000;
const DMI = "sys/class/dmi/id";

/**
 * Linux has it in files. Elsewhere `systeminformation` knows how to find out, in a process of its own: it is large, and runs other programs.
 * The bundle does without it: boxes run Linux, and a checkout has it in `node_modules`. The npm package does not.
 */
const ASK_SYSTEM = `
  import { cpus } from "node:os";
  import { system } from "systeminformation/system";
  const { manufacturer, model, version } = await system();
  console.log([manufacturer, model, version, cpus()[0]?.model].filter(Boolean).join(", "));
`;

/** Which machine this is, for people: `Raspberry Pi 4 Model B Rev 1.4`. Null if the system does not tell, or not in time. */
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

/** ARM boards have a device tree, others what their BIOS says (DMI). */
async function readName(files: SystemFiles): Promise<string | null> {
  const board = (await files.read("proc/device-tree/model"))?.replaceAll("\0", "");
  if (board) return board;
  const [, processor] = /^model name\s*: (.+)$/m.exec((await files.read("proc/cpuinfo")) ?? "") ?? [];
  const [vendor, product] = [await files.read(`${DMI}/sys_vendor`), await files.read(`${DMI}/product_name`)];
  return [vendor, product, processor].filter(Boolean).join(", ") || null;
}
