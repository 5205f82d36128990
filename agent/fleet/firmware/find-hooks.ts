import { constants } from "node:fs";
import { access, readdir, realpath, stat } from "node:fs/promises";
import { join } from "node:path";
import { unlessMissing } from "../../platform/files/directory.ts";
import type { Logger } from "../../platform/logger.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { isPhase, MENDER_ERROR_STATES, MENDER_STATES, PHASES, type Phase } from "./transaction.ts";

/**
 * A hook directory has a folder for each phase, and scripts made for Mender beside them. A hook in a later directory replaces one of the same
 * name in an earlier. No file is skipped silently: it runs, or it is clearly no hook, or `checkHooks` refuses it.
 */
export interface Hook {
  readonly name: string;
  readonly path: string;
}

/** What package managers, editors and people leave beside a script. */
const LEFTOVER = /^[.#]|~$|\.(?:(?:dpkg|ucf)-\w+|rpm\w+|bak|disabled|old|orig|save|swp)$/;
/** Allowed beside the phases: documentation, shared code, and Mender's file with the version of its script format. */
const NO_HOOK = /^(?:README.*|lib|version)$/;
/** A hook that is a link to this is switched off. */
const NOTHING = "/dev/null";

/** The hooks of a phase in the order in which they run: those in its folder by name, then Mender's. */
export async function findHooks(directories: readonly string[], phase: Phase): Promise<readonly Hook[]> {
  const own = await hooksIn(directories.map((directory) => join(directory, phase)));
  const mender = (MENDER_STATES[phase] ?? []).map((state) => hooksIn(directories, `${state}_`));
  return [...own, ...(await Promise.all(mender)).flat()];
}

/** Mender's scripts for a state such as `ArtifactInstall_Error`; none for null. */
export async function findErrorHooks(
  directories: readonly string[],
  state: string | null,
): Promise<readonly Hook[]> {
  return state === null ? [] : hooksIn(directories, `${state}_`);
}

/** Rejects with `hook-unusable`, and names the file, if one would never run or cannot be run. Logs the leftovers that it ignores. */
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

/** A dangling link stands for itself: it is a hook that cannot be run. */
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
