import { execFile } from "node:child_process";
import { accessSync, constants } from "node:fs";
import { delimiter, join } from "node:path";
import { Readable } from "node:stream";
import { pipeline } from "node:stream/promises";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";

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
  const running = promisify(execFile)(requireTool(name), args, { timeout: timeoutMs });
  const { stdin } = running.child;
  const source = input instanceof Readable ? input : Readable.from(input ?? []);
  const [ran, fed] = await Promise.allSettled([running, stdin && pipeline(source, stdin)]);
  // A program may exit successfully without reading all its input.
  if (ran.status === "fulfilled") return ran.value.stdout;
  const isUnread = fed.status === "rejected" && !/EPIPE|PREMATURE/.test(fed.reason.code);
  const reason = isUnread ? messageOf(fed.reason) : ran.reason.stderr?.trim() || messageOf(ran.reason);
  throw new TrivetError("failed", `${name} failed: ${reason}`, { cause: ran.reason });
}

function isExecutable(path: string): boolean {
  try {
    accessSync(path, constants.X_OK);
    return true;
  } catch {
    return false;
  }
}
