import { execFile } from "node:child_process";
import { access } from "node:fs/promises";
import { resolve } from "node:path";
import { promisify } from "node:util";

const run = promisify(execFile);
const FOLDERS = ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"];
const INSTALL_MS = 120_000;

/**
 * Ensures that these programs are installed. `packages` maps each name or path to its Debian package, which is installed if this runs as
 * root on Debian. Resolves with null if all are present, and otherwise with the reason.
 */
export async function needPrograms(packages: Readonly<Record<string, string>>): Promise<string | null> {
  const missing = await missingPrograms(Object.keys(packages));
  if (missing.length === 0) return null;
  const wanted = [...new Set(missing.flatMap((program) => packages[program] ?? []))];
  const advice = `${missing.join(", ")} missing: apt-get install ${wanted.join(" ")}`;
  if (process.getuid?.() !== 0 || (await missingPrograms(["apt-get"])).length > 0) return advice;
  const options = { env: { ...process.env, DEBIAN_FRONTEND: "noninteractive" }, timeout: INSTALL_MS };
  try {
    await run("apt-get", ["update", "-qq"], options);
    await run("apt-get", ["install", "-y", "-qq", "--no-install-recommends", ...wanted], options);
  } catch (error) {
    return `${advice} (failed: ${String(error)})`;
  }
  return (await missingPrograms(missing)).length === 0 ? null : advice;
}

/** Returns the programs that are not installed. */
export async function missingPrograms(programs: readonly string[]): Promise<readonly string[]> {
  const found = await Promise.all(programs.map(isThere));
  return programs.filter((_, nth) => found[nth] === false);
}

async function isThere(program: string): Promise<boolean> {
  return (await pathOf(program)) !== null;
}

/** Returns the path of a program, or null if it is not installed. */
export function pathOf(program: string): Promise<string | null> {
  const paths = FOLDERS.map((folder) => resolve(folder, program));
  return Promise.any(paths.map((path) => access(path).then(() => path))).catch(() => null);
}
