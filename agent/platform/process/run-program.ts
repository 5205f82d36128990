import { type ChildProcessWithoutNullStreams, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync } from "node:fs";
import { basename } from "node:path";
import { PassThrough, Readable } from "node:stream";
import { pipeline } from "node:stream/promises";
import { readAtMost } from "../async/read-at-most.ts";
import { systemErrorCode } from "../files/directory.ts";
import { messageOf, TrivetError } from "../trivet-error.ts";

/** A Helm chart cannot be split like a file, so this leaves room for the YAML of the largest release. */
const OUTPUT_MIB_MAX = 32;
const STDERR_LENGTH_MAX = 64 * 1024;
/** After its `stopSignal`, a program gets this long to clean up. */
const STOP_MS = 5_000;

export interface ProgramOptions {
  /** Null only if `signal` has the deadline, or if a person is watching who can press Ctrl-C. */
  readonly timeoutMs: number | null;
  readonly signal?: AbortSignal;
  /** The program need not read all of it. */
  readonly input?: string | Readable | undefined;
  readonly cwd?: string | undefined;
  /** Replaces this process's environment. */
  readonly env?: NodeJS.ProcessEnv;
  /** Reads the output, however long that is, so that the result is empty. If it rejects, the program is stopped. */
  readonly consume?: ((output: Readable) => Promise<unknown>) | undefined;
  /** Asks the program to stop. The default is SIGTERM. */
  readonly stopSignal?: NodeJS.Signals;
  readonly onStart?: (pid: number) => void;
}

interface ProgramEnd {
  readonly exitCode: number | null;
  readonly stdout: string;
  readonly stderr: string;
}

/** The message never has the arguments, because they may contain passwords. */
export class ProgramError extends TrivetError implements ProgramEnd {
  readonly kind: "missing" | "timeout" | "failed";
  /** The message without the program's name. */
  readonly reason: string;
  /** Null unless the program has exited by itself. The two outputs may then be empty. */
  readonly exitCode: number | null;
  readonly stdout: string;
  /** The end of the standard error. */
  readonly stderr: string;

  constructor(program: string, kind: ProgramError["kind"], reason: string, end?: ProgramEnd) {
    super("failed", `${basename(program)} failed: ${reason}`);
    this.kind = kind;
    this.reason = reason;
    this.exitCode = end?.exitCode ?? null;
    this.stdout = end?.stdout ?? "";
    this.stderr = end?.stderr ?? "";
  }
}

/**
 * Runs a program to its end, without a shell, and resolves with what it prints. Rejects with a `ProgramError` unless it exits with 0, or
 * else with the reason of `signal` or the error of `consume`. In every case, the program has ended by then.
 */
export async function runProgram(
  program: string,
  args: readonly string[],
  options: ProgramOptions,
): Promise<string> {
  const { timeoutMs, signal, input = "", consume, stopSignal = "SIGTERM" } = options;
  signal?.throwIfAborted();
  const child = await start(program, args, options);
  const stopping = new AbortController();
  const stop = (reason: unknown): void => stopping.abort(reason);
  stopping.signal.addEventListener("abort", () => stopChild(child, stopSignal));

  const abort = (): void => stop(signal?.reason);
  signal?.addEventListener("abort", abort);
  if (signal?.aborted) abort();
  const expire = (ms: number): void =>
    stop(new ProgramError(program, "timeout", `it timed out after ${ms / 1_000} s`));
  const deadline = timeoutMs === null ? undefined : setTimeout(expire, timeoutMs, timeoutMs);

  // A broken input only ends, so that the program can clean up. Its exit code tells whether it has missed the rest.
  let inputFault = "";
  pipeline(input instanceof Readable ? input : Readable.from(input), child.stdin).catch((error: unknown) => {
    const isUnread = /EPIPE|PREMATURE/.test(systemErrorCode(error) ?? "");
    if (!isUnread) inputFault = messageOf(error);
  });

  let stderr = "";
  child.stderr.setEncoding("utf8").on("data", (piece: string) => {
    stderr = (stderr + piece).slice(-STDERR_LENGTH_MAX);
  });

  let stdout = "";
  const collect = async (output: Readable): Promise<void> => {
    const bytes = await readAtMost(output, OUTPUT_MIB_MAX * 2 ** 20);
    if (bytes === null)
      throw new ProgramError(program, "failed", `its output exceeds the limit of ${OUTPUT_MIB_MAX} MiB`);
    stdout = bytes.toString();
  };
  const reading = (consume ?? collect)(outputOf(child)).catch(stop);

  const [exitCode, killer] = await once(child, "close").finally(() => {
    clearTimeout(deadline);
    signal?.removeEventListener("abort", abort);
  });
  if (!stopping.signal.aborted) await reading;
  stopping.signal.throwIfAborted();
  if (exitCode === 0) return stdout;
  const reason = inputFault || stderr.trim() || (killer ?? `exit code ${exitCode}`);
  throw new ProgramError(program, "failed", reason, { exitCode, stdout, stderr });
}

async function start(
  program: string,
  args: readonly string[],
  { cwd, env, onStart }: ProgramOptions,
): Promise<ChildProcessWithoutNullStreams> {
  try {
    const child = spawn(program, args, { cwd, env });
    await once(child, "spawn");
    if (child.pid !== undefined) onStart?.(child.pid);
    return child;
  } catch (error) {
    const code = systemErrorCode(error);
    if (cwd !== undefined && !existsSync(cwd))
      throw new ProgramError(program, "failed", `its directory ${cwd} does not exist`);
    if (code === "ENOENT") throw new ProgramError(program, "missing", "it is not installed");
    // Node's message may quote an argument.
    throw new ProgramError(program, "failed", `it cannot be started (${code})`);
  }
}

/** Node discards what a child has printed if nobody is reading when it exits. The returned stream keeps it. */
function outputOf({ stdout }: ChildProcessWithoutNullStreams): Readable {
  const output = new PassThrough();
  stdout.pipe(output, { end: false });
  stdout.once("close", () => output.end());
  // If the reader gives up, a full pipe must not block the program.
  output.once("close", () => stdout.destroy());
  return output;
}

function stopChild(child: ChildProcessWithoutNullStreams, signal: NodeJS.Signals): void {
  child.kill(signal);
  if (signal !== "SIGKILL") return void setTimeout(stopChild, STOP_MS, child, "SIGKILL").unref();
  // The program's own children may keep these open.
  child.stdout.destroy();
  child.stderr.destroy();
}
