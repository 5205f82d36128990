import { readdir, rename, stat } from "node:fs/promises";
import { join } from "node:path";
import { unlessMissing } from "../../platform/files/directory.ts";
import type { Logger } from "../../platform/logger.ts";
import { KUBELET_DIRECTORY, type ProgramName } from "../../services/kubernetes/box-layout.ts";
import { EXITED, type Supervisor } from "./supervisor.ts";

/** The start of an error from klog, Go's runtime, a flag parser or Node, or the level of one from containerd. */
const ERROR = /^(?:[EF]\d{4} |panic: |fatal error: |\w*Error\b)|level=fatal/;
const KLOG_HEADER = /^[EF]\d{4} [^\]]*\] /;
/** For this long after a repair, the last error may still be about the old file, although the kubelet has written a sound one. */
const REPAIRED_MS = 30_000;

/** See `HostVerbs`. */
export async function repairProgram(
  { supervisor, logger }: { readonly supervisor: Supervisor; readonly logger: Logger },
  name: ProgramName,
): Promise<string> {
  const error = findLastError(await supervisor.readLog(name));
  if (name === "kubelet") await setCheckpointsAside(error, logger);
  return error;
}

/** Returns the last error of the last run that has ended. Without one, returns that run's last line, or else how it ended. */
export function findLastError(log: string): string {
  const lines = log.split("\n").filter((line) => line.trim() !== "");
  const exits = lines.flatMap((line, at) => (line.includes(EXITED) ? [at] : []));
  const end = exits.at(-1) ?? lines.length;
  const run = lines.slice((exits.at(-2) ?? -1) + 1, end);
  const ending = lines[end] ?? "it has logged nothing";
  // A program that was killed had no chance to say why.
  if (ending.includes("code=killed")) return ending;
  return (run.findLast((line) => ERROR.test(line)) ?? run.at(-1) ?? ending).replace(KLOG_HEADER, "");
}

/**
 * The kubelet refuses to start with a damaged checkpoint, and asks a person to delete it. That is safe, because a checkpoint only records
 * which resources the running pods were given, and the kubelet rebuilds it.
 */
async function setCheckpointsAside(error: string, logger: Logger): Promise<void> {
  const files = (await unlessMissing(readdir(KUBELET_DIRECTORY))) ?? [];
  for (const file of files.filter((each) => each.endsWith("_state") && error.includes(each))) {
    const path = join(KUBELET_DIRECTORY, file);
    const earlier = await unlessMissing(stat(`${path}.damaged`));
    if (earlier && Math.abs(Date.now() - earlier.ctimeMs) < REPAIRED_MS) continue;
    await rename(path, `${path}.damaged`);
    logger.log("warn", "Set aside a checkpoint that the kubelet cannot read.", { file });
  }
}
