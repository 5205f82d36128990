import { accessSync, constants } from "node:fs";
import { delimiter, join } from "node:path";
import type { Readable } from "node:stream";
import { fileURLToPath } from "node:url";
import { runProgram } from "../../platform/process/run-program.ts";
import { TrivetError } from "../../platform/trivet-error.ts";

/** The package trivet-kubernetes installs the upstream programs here. */
export const PACKAGE_DIRECTORY = "/usr/lib/trivet/kubernetes";
const DEADLINE_MS = 60_000;

/** Returns the path of a program, or null. Searches the directory of the agent's code, then `PACKAGE_DIRECTORY`, then the PATH. */
export function findTool(name: string): string | null {
  const directories = [PACKAGE_DIRECTORY, ...(process.env["PATH"] ?? "").split(delimiter)];
  const own = fileURLToPath(new URL(`./${name}.mjs`, import.meta.url));
  return [own, ...directories.map((directory) => join(directory, name))].find(isExecutable) ?? null;
}

/** Like `findTool`, but throws `failed` if the program is not found. */
export function requireTool(name: string): string {
  const path = findTool(name);
  if (path !== null) return path;
  throw new TrivetError("failed", `${name} is not installed. Install the package trivet-kubernetes.`);
}

/** Resolves with what the program prints. Rejects with `failed` if the program is missing or fails. */
export async function runTool(
  name: string,
  args: readonly string[],
  input?: string | Readable,
  timeoutMs = DEADLINE_MS,
): Promise<string> {
  return runProgram(requireTool(name), args, { input, timeoutMs });
}

function isExecutable(path: string): boolean {
  try {
    accessSync(path, constants.X_OK);
    return true;
  } catch {
    return false;
  }
}
