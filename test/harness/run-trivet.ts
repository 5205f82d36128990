import { type ChildProcessWithoutNullStreams, spawn } from "node:child_process";
import { once } from "node:events";
import { text } from "node:stream/consumers";
import { BUNDLE, programEnv } from "./bundle.ts";
import { DEADLINE_MS } from "./until.ts";

export interface StartOptions {
  readonly uid?: number;
  readonly cwd?: string;
  readonly bundle?: string;
  readonly env?: NodeJS.ProcessEnv;
  readonly timeoutMs?: number;
  /** A command that runs the program elsewhere, such as in a network namespace. */
  readonly enter?: readonly string[];
}

export interface Outcome {
  readonly code: number | null;
  readonly stdout: string;
  readonly stderr: string;
}

/** Starts `trivet` as a child process. It is killed after `timeoutMs`, if that is given. */
export function startTrivet(
  args: readonly string[],
  options: StartOptions = {},
): ChildProcessWithoutNullStreams {
  const { bundle = BUNDLE, timeoutMs: timeout, env, uid, cwd } = options;
  const [program = "", ...rest] = [...(options.enter ?? []), process.execPath, bundle, ...args];
  return spawn(program, rest, {
    env: { ...programEnv(), ...env },
    uid,
    cwd,
    timeout,
    killSignal: "SIGKILL",
  });
}

/** Runs `trivet` with `input` on its standard input, and waits for it to exit. */
export async function runTrivet(
  args: readonly string[],
  options: StartOptions & { readonly input?: string | Buffer; readonly readsOutput?: boolean } = {},
): Promise<Outcome> {
  const { input = "", readsOutput = true } = options;
  const child = startTrivet(args, { timeoutMs: DEADLINE_MS, ...options });
  if (!readsOutput) child.stdout.destroy();
  child.stdin.end(input);
  const [stdout, stderr] = await Promise.all([
    readsOutput ? text(child.stdout) : "",
    text(child.stderr),
    once(child, "close"),
  ]);
  return { code: child.exitCode, stdout, stderr };
}
