import { spawn } from "node:child_process";
import type { Clock } from "../../platform/clock.ts";
import type { Logger } from "../../platform/logger.ts";
import { checkHooks, findErrorHooks, findHooks, type Hook } from "./find-hooks.ts";
import {
  errorStateOf,
  mayFail,
  type Outcome,
  type Phase,
  REBOOT_PHASES,
  type Transaction,
} from "./transaction.ts";

/** The exit codes with a special meaning. Any other non-zero code is a failure. */
const EXIT = { needsReboot: 4, later: 21, rejectedMin: 10, rejectedMax: 19 } as const;

export interface HookPlaces {
  /** The hook directories, in increasing order of precedence. */
  readonly hooks: readonly string[];
  /** The directory with the artifact's files. */
  readonly files: string;
  /** The directory in which hooks can keep state between phases. */
  readonly state: string;
}

/** Runs the hooks of the transaction's current phase, stopping at the first that does not succeed. Rejects as `checkHooks` does. */
export async function runPhase(
  transaction: Transaction & { readonly step: Phase },
  options: {
    readonly places: HookPlaces;
    readonly timeoutMs: number;
    readonly clock: Clock;
    readonly logger: Logger;
  },
): Promise<Outcome> {
  const { places, timeoutMs, clock, logger } = options;
  const { step: phase } = transaction;
  const context = describe(transaction, places);
  const run = async (hook: Hook): Promise<Outcome> => {
    logger.log("info", "Running a firmware hook.", { phase, hook: hook.path, attempt: transaction.attempt });
    const end = await runHook(hook.path, { ...context, directory: places.state, timeoutMs, clock });
    return outcomeOf(phase, hook, end);
  };
  // Runs a hook whose failure must not prevent the remaining hooks from running.
  const runRegardless = async (hook: Hook): Promise<Outcome> => {
    const outcome = await run(hook);
    if (outcome.kind !== "failed") return outcome;
    logger.log("warn", "A firmware hook failed. Continuing with the remaining hooks.", {
      phase,
      reason: outcome.reason,
    });
    return { kind: "done", needsReboot: false };
  };
  // The update may have installed new hooks.
  if (phase === "verify") await checkHooks(places.hooks, logger);
  for (const hook of await findErrorHooks(places.hooks, errorStateOf(transaction))) await runRegardless(hook);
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

function outcomeOf(phase: Phase, hook: Hook, { exitCode, how, stderr }: HookEnd): Outcome {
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
  { id, manifest, step, attempt, failure }: Transaction,
  places: HookPlaces,
): { readonly env: Readonly<Record<string, string>>; readonly input: string } {
  const files = manifest.files.map((file) => ({ ...file, path: `${places.files}/${file.name}` }));
  const [first] = files;
  const env = {
    PATH: "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    LANG: "C.UTF-8",
    FW_PHASE: step,
    FW_TXN_ID: id,
    FW_NAME: manifest.name,
    FW_VERSION: manifest.version,
    FW_FILE: first?.path ?? "",
    FW_SHA256: first?.sha256 ?? "",
    FW_STATE_DIR: places.state,
    FW_ATTEMPT: String(attempt),
    FW_FAILURE: failure?.result ?? "",
  };
  const { name, version } = manifest;
  const input = { phase: step, id, name, version, files, stateDirectory: places.state, attempt, failure };
  return { env, input: `${JSON.stringify(input)}\n` };
}

/** How much of the end of a hook's standard error is kept. */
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
function runHook(
  path: string,
  options: {
    readonly env: Readonly<Record<string, string>>;
    /** The text for standard input. */
    readonly input: string;
    readonly directory: string;
    readonly timeoutMs: number;
    readonly clock: Clock;
  },
): Promise<HookEnd> {
  const { env, input, directory, timeoutMs, clock } = options;
  return new Promise((resolve) => {
    let stderr = Buffer.alloc(0);
    let isLate = false;
    const child = spawn(path, { env, cwd: directory, detached: true, stdio: ["pipe", "inherit", "pipe"] });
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
    if (!(error instanceof Error && "code" in error && error.code === "ESRCH")) throw error;
  }
}
