import { spawn } from "node:child_process";
import { constants } from "node:fs";
import { access, readdir, realpath, stat } from "node:fs/promises";
import { join } from "node:path";
import type { Context } from "../../platform/async/context.ts";
import { systemErrorCode, unlessMissing } from "../../platform/files/directory.ts";
import type { Logger } from "../../platform/logger.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import {
  isPhase,
  leftBehind,
  mayFail,
  type Outcome,
  PHASES,
  type Phase,
  REBOOT_PHASES,
  type Transaction,
} from "../../services/update/transaction.ts";

/**
 * A hook script. A hook directory has one folder per phase. A hook in a later directory overrides a hook of the same name in an earlier
 * one. No file is skipped silently: `checkHooks` rejects every file that would not run, unless the file is clearly not a hook.
 */
interface Hook {
  readonly name: string;
  readonly path: string;
}

/** Matches hidden files and the backup files of package managers and editors. */
const LEFTOVER = /^[.#]|~$|\.(?:(?:dpkg|ucf)-\w+|rpm\w+|bak|disabled|old|orig|save|swp)$/;
/** Files that are allowed next to the phase folders: documentation and shared code. */
const NO_HOOK = /^(?:README.*|lib)$/;
/** A symbolic link to this path disables a hook. */
const NOTHING = "/dev/null";

/** Returns a phase's hooks in execution order, which is by name. */
export async function findHooks(directories: readonly string[], phase: Phase): Promise<readonly Hook[]> {
  const byName = new Map<string, Hook>();
  for (const hook of await listEntries(directories.map((directory) => join(directory, phase)))) {
    if (LEFTOVER.test(hook.name)) continue;
    if ((await resolveLinks(hook.path)) === NOTHING) byName.delete(hook.name);
    else byName.set(hook.name, hook);
  }
  return [...byName.values()].sort((a, b) => (a.name < b.name ? -1 : 1));
}

/** Rejects with `refused` if a file would never run or is not executable. Logs the backup files that it ignores. */
export async function checkHooks(directories: readonly string[], logger: Logger): Promise<void> {
  const top = await listEntries(directories);
  const folders = top.filter(({ name }) => isPhase(name)).map(({ path }) => path);
  for (const path of folders)
    if (!(await unlessMissing(stat(path)))?.isDirectory())
      throw unusable(`${path} must be a directory that contains the hooks for that phase.`);
  const inPhases = await listEntries(folders);
  const targets = await Promise.all(inPhases.map(({ path }) => resolveLinks(path)));
  for (const { name, path } of [...top, ...inPhases])
    if (LEFTOVER.test(name))
      logger.log("warn", "Ignoring a hidden or backup file in a hook directory.", { path });
  for (const { name, path } of top) {
    if (isPhase(name) || LEFTOVER.test(name) || NO_HOOK.test(name)) continue;
    const target = await resolveLinks(path);
    if (target === NOTHING || targets.includes(target)) continue;
    throw unusable(
      `${path} would never run. Remove it, or move it to lib/ (for shared code) or to a phase directory: ${PHASES.join(", ")}.`,
    );
  }
  const found = await Promise.all(PHASES.map((phase) => findHooks(directories, phase)));
  for (const { path } of found.flat())
    if (!(await isRunnable(path)))
      throw unusable(
        `The hook ${path} is not executable. Run chmod +x on it, or link it to ${NOTHING} to disable it.`,
      );
}

async function listEntries(directories: readonly string[]): Promise<readonly Hook[]> {
  const entries: Hook[] = [];
  for (const directory of directories)
    for (const name of (await unlessMissing(readdir(directory))) ?? [])
      entries.push({ name, path: join(directory, name) });
  return entries;
}

/** Resolves symbolic links. A dangling link is returned as is, and is later reported as a hook that cannot run. */
function resolveLinks(path: string): Promise<string> {
  return realpath(path).catch(() => path);
}

function isRunnable(path: string): Promise<boolean> {
  return access(path, constants.X_OK).then(
    async () => (await stat(path)).isFile(),
    () => false,
  );
}

function unusable(message: string): TrivetError {
  return new TrivetError("refused", message);
}

/** The exit codes with a special meaning. Any other non-zero code is a failure. */
const EXIT = { needsReboot: 4, later: 21, rejectedMin: 10, rejectedMax: 19 } as const;

interface HookPlaces {
  /** The hook directories, in increasing order of precedence. */
  readonly hooks: readonly string[];
  /** The directory with the artifact's files. */
  readonly files: string;
  /** The directory in which hooks can keep state between phases. */
  readonly state: string;
}

export interface HookOptions extends Pick<Context, "clock" | "logger"> {
  readonly places: HookPlaces;
  readonly hookTimeoutMs: number;
}

/** Runs the current phase's hooks. Stops at the first failure, unless `mayFail` is true for the phase. Rejects as `checkHooks` does. */
export async function runPhase(
  transaction: Transaction & { readonly step: Phase },
  options: HookOptions,
): Promise<Outcome> {
  const { places, logger } = options;
  const { step: phase } = transaction;
  const run = async (hook: Hook): Promise<Outcome> => {
    logger.log("info", "Running a firmware hook.", { phase, hook: hook.path, attempt: transaction.attempt });
    return toOutcome(phase, hook, await runHook(hook, transaction, options));
  };
  // Runs a hook whose failure must not prevent the remaining hooks from running.
  const runRegardless = async (hook: Hook): Promise<Outcome> => {
    const outcome = await run(hook);
    if (outcome.kind !== "failed") return outcome;
    const { reason } = outcome;
    logger.log("warn", "A firmware hook failed. Continuing with the remaining hooks.", { phase, reason });
    return { kind: "done", needsReboot: false };
  };
  // Check the hooks again, because the update may have installed new ones.
  if (phase === "verify") await checkHooks(places.hooks, logger);
  let needsReboot = false;
  const hooks = await findHooks(places.hooks, phase);
  // The install hooks existed when the artifact was accepted, but may have been removed since.
  if (phase === "install" && hooks.length === 0)
    return { kind: "failed", reason: "the install hooks are missing" };
  for (const hook of hooks) {
    const outcome = await (mayFail(phase) ? runRegardless : run)(hook);
    if (outcome.kind !== "done") return outcome;
    needsReboot ||= outcome.needsReboot;
  }
  return { kind: "done", needsReboot, isIdle: hooks.length === 0 };
}

function toOutcome(phase: Phase, hook: Hook, { exitCode, how, stderr }: HookEnd): Outcome {
  if (exitCode === 0) return { kind: "done", needsReboot: false };
  if (exitCode === EXIT.needsReboot && REBOOT_PHASES.includes(phase))
    return { kind: "done", needsReboot: true };
  const lastLine = stderr.trimEnd().split("\n").at(-1);
  const reason = `${hook.name}: ${lastLine || how}`;
  if (exitCode === EXIT.later) return { kind: "later", reason };
  const isRejection = exitCode !== null && exitCode >= EXIT.rejectedMin && exitCode <= EXIT.rejectedMax;
  return { kind: phase === "check" && isRejection ? "rejected" : "failed", reason };
}

/** Describes the transaction to a hook, both as environment variables and as JSON for standard input. */
function describe(
  transaction: Transaction,
  places: HookPlaces,
): { readonly env: Readonly<Record<string, string>>; readonly input: string } {
  const { id, manifest, installed, isUnattended, step, attempt, failure } = transaction;
  const files = manifest.files.map((file) => ({ ...file, path: `${places.files}/${file.name}` }));
  const [first] = files;
  const { name, version, kind, number } = manifest;
  // Software that was installed by other means has no recorded `number`, so `checkOrder` cannot detect a downgrade. In an unattended
  // installation, the hook must then reject an older version itself.
  const mayDowngrade = !isUnattended || Object.hasOwn(installed, name);
  const env = {
    PATH: "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    LANG: "C.UTF-8",
    FW_PHASE: step,
    FW_TXN_ID: id,
    FW_NAME: name,
    FW_VERSION: version,
    FW_KIND: kind,
    FW_NUMBER: String(number),
    FW_MAY_DOWNGRADE: mayDowngrade ? "1" : "",
    FW_LEFT_BEHIND: leftBehind(transaction).join(" "),
    FW_FILE: first?.path ?? "",
    FW_SHA256: first?.sha256 ?? "",
    FW_STATE_DIR: places.state,
    FW_ATTEMPT: String(attempt),
    FW_FAILURE: failure?.result ?? "",
  };
  const release = { name, version, kind, number, mayDowngrade, leftBehind: leftBehind(transaction), files };
  const input = { phase: step, id, ...release, stateDirectory: places.state, attempt, failure };
  return { env, input: `${JSON.stringify(input)}\n` };
}

/** Only this many bytes are kept from the end of a hook's standard error. */
const OUTPUT_BYTES_MAX = 10 * 1024;
/** How long to wait for a hook's output to close after it exits. A leftover child process may hold it open. */
const CLOSE_MS = 1_000;

interface HookEnd {
  /** Null if the hook was killed or could not be started. */
  readonly exitCode: number | null;
  /** A description such as `exit code 3`, `SIGKILL` or `timed out after 3600 s`. */
  readonly how: string;
  /** The end of the hook's standard error. */
  readonly stderr: string;
}

/** Runs a hook until it exits or times out, then kills its process group. Never rejects: the result describes any failure. */
function runHook({ path }: Hook, transaction: Transaction, options: HookOptions): Promise<HookEnd> {
  const { places, hookTimeoutMs: timeoutMs, clock } = options;
  const { env, input } = describe(transaction, places);
  return new Promise((resolve) => {
    let stderr = Buffer.alloc(0);
    let isLate = false;
    const child = spawn(path, { env, cwd: places.state, detached: true, stdio: ["pipe", "inherit", "pipe"] });
    const deadline = clock.setTimer(timeoutMs, () => {
      isLate = true;
      killGroup(child.pid);
    });
    const end = (exitCode: number | null, how: string): void => {
      deadline.cancel();
      resolve({
        exitCode: isLate ? null : exitCode,
        how: isLate ? `timed out after ${timeoutMs / 1_000} s` : how,
        stderr: stderr.toString("utf8"),
      });
    };
    child.stderr.on("data", (chunk: Buffer) => {
      process.stderr.write(chunk);
      stderr = Buffer.concat([stderr, chunk]).subarray(-OUTPUT_BYTES_MAX);
    });
    // A hook need not read its input, so ignore write errors.
    child.stdin.on("error", () => child.stdin.destroy());
    child.stdin.end(input);
    child.once("error", (error) => end(null, error.message));
    child.once("exit", (exitCode, signal) => {
      killGroup(child.pid);
      const how = signal ?? `exit code ${exitCode}`;
      const giveUp = clock.setTimer(CLOSE_MS, () => end(exitCode, how));
      child.once("close", () => {
        giveUp.cancel();
        end(exitCode, how);
      });
    });
  });
}

function killGroup(pid: number | undefined): void {
  if (pid === undefined) return;
  try {
    process.kill(-pid, "SIGKILL");
  } catch (error) {
    // ESRCH means that all processes in the group have already exited.
    if (systemErrorCode(error) !== "ESRCH") throw error;
  }
}
