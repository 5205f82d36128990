import { constants } from "node:fs";
import { access, readdir, realpath, stat } from "node:fs/promises";
import { join } from "node:path";
import { unlessMissing } from "../../platform/files/directory.ts";
import type { Logger } from "../../platform/logger.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { isPhase, MENDER_ERROR_STATES, MENDER_STATES, PHASES, type Phase } from "./transaction.ts";

/**
 * A hook script. A hook directory has one folder per phase, and may also hold Mender state scripts. A hook in a later directory overrides
 * one of the same name in an earlier directory. No file is skipped silently: it runs, is clearly not a hook, or fails `checkHooks`.
 */
export interface Hook {
  readonly name: string;
  readonly path: string;
}

/** Matches hidden files and the backup files of package managers and editors. */
const LEFTOVER = /^[.#]|~$|\.(?:(?:dpkg|ucf)-\w+|rpm\w+|bak|disabled|old|orig|save|swp)$/;
/** Files that are allowed next to the phase folders: documentation, shared code, and Mender's script format version. */
const NO_HOOK = /^(?:README.*|lib|version)$/;
/** A symbolic link to this path disables a hook. */
const NOTHING = "/dev/null";

/** Returns a phase's hooks in execution order: those in its folder sorted by name, then the Mender scripts. */
export async function findHooks(directories: readonly string[], phase: Phase): Promise<readonly Hook[]> {
  const own = await hooksIn(directories.map((directory) => join(directory, phase)));
  const mender = (MENDER_STATES[phase] ?? []).map((state) => hooksIn(directories, `${state}_`));
  return [...own, ...(await Promise.all(mender)).flat()];
}

/** Returns the Mender scripts for an error state such as `ArtifactInstall_Error`, or none if `state` is null. */
export async function findErrorHooks(
  directories: readonly string[],
  state: string | null,
): Promise<readonly Hook[]> {
  return state === null ? [] : hooksIn(directories, `${state}_`);
}

/** Rejects with `hook-unusable` if a file would never run or is not executable. Logs the backup files that it ignores. */
export async function checkHooks(directories: readonly string[], logger: Logger): Promise<void> {
  const top = await entriesOf(directories);
  const folders = top.filter(({ name }) => isPhase(name)).map(({ path }) => path);
  for (const path of folders)
    if (!(await unlessMissing(stat(path)))?.isDirectory())
      throw unusable(`${path} must be a directory that contains the hooks for that phase.`);
  const inPhases = await entriesOf(folders);
  const targets = await Promise.all(inPhases.map(({ path }) => targetOf(path)));
  const states = [...Object.values(MENDER_STATES).flat(), ...Object.keys(MENDER_ERROR_STATES)];
  for (const { name, path } of [...top, ...inPhases])
    if (LEFTOVER.test(name))
      logger.log("warn", "Ignoring a hidden or backup file in a hook directory.", { path });
  for (const { name, path } of top) {
    const isKnown = isPhase(name) || states.some((state) => name.startsWith(`${state}_`));
    if (isKnown || LEFTOVER.test(name) || NO_HOOK.test(name)) continue;
    const target = await targetOf(path);
    if (target === NOTHING || targets.includes(target)) continue;
    throw unusable(
      `${path} would never run. Remove it, or move it to lib/ (for shared code) or to a phase directory: ${PHASES.join(", ")}.`,
    );
  }
  const found = await Promise.all([
    ...PHASES.map((phase) => findHooks(directories, phase)),
    ...Object.keys(MENDER_ERROR_STATES).map((state) => findErrorHooks(directories, state)),
  ]);
  for (const { path } of found.flat())
    if (!(await isRunnable(path)))
      throw unusable(
        `The hook ${path} is not executable. Run chmod +x on it, or link it to ${NOTHING} to disable it.`,
      );
}

async function hooksIn(directories: readonly string[], prefix = ""): Promise<readonly Hook[]> {
  const byName = new Map<string, Hook>();
  for (const hook of await entriesOf(directories)) {
    if (!hook.name.startsWith(prefix) || LEFTOVER.test(hook.name)) continue;
    if ((await targetOf(hook.path)) === NOTHING) byName.delete(hook.name);
    else byName.set(hook.name, hook);
  }
  return [...byName.values()].sort((a, b) => (a.name < b.name ? -1 : 1));
}

async function entriesOf(directories: readonly string[]): Promise<readonly Hook[]> {
  const entries: Hook[] = [];
  for (const directory of directories)
    for (const name of (await unlessMissing(readdir(directory))) ?? [])
      entries.push({ name, path: join(directory, name) });
  return entries;
}

/** Resolves symbolic links. A dangling link is returned as is, and is later reported as a hook that cannot run. */
function targetOf(path: string): Promise<string> {
  return realpath(path).catch(() => path);
}

function isRunnable(path: string): Promise<boolean> {
  return access(path, constants.X_OK).then(
    async () => (await stat(path)).isFile(),
    () => false,
  );
}

function unusable(message: string): TrivetError {
  return new TrivetError("hook-unusable", message);
}
