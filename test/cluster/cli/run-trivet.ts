import { type ChildProcessWithoutNullStreams, spawn } from "node:child_process";
import { once } from "node:events";
import { text } from "node:stream/consumers";
import { fileURLToPath } from "node:url";

const MAIN = fileURLToPath(new URL("../../../agent/main.js", import.meta.url));

export interface Outcome {
  readonly code: number | null;
  readonly stdout: string;
  readonly stderr: string;
}

/** Starts `trivet` as a child process, without this process's `TRIVET_*` variables. */
export function startTrivet(
  args: readonly string[],
  env: NodeJS.ProcessEnv = {},
): ChildProcessWithoutNullStreams {
  const own = Object.fromEntries(Object.entries(process.env).filter(([name]) => !name.startsWith("TRIVET_")));
  return spawn(process.execPath, [MAIN, ...args], { env: { ...own, ...env } });
}

/** Runs `trivet` as a child process with `input` on standard input, and waits for it to exit. */
export async function runTrivet(
  args: readonly string[],
  options: { readonly input?: string; readonly env?: NodeJS.ProcessEnv; readonly readsOutput?: boolean } = {},
): Promise<Outcome> {
  const child = startTrivet(args, options.env);
  if (options.readsOutput === false) child.stdout.destroy();
  child.stdin.end(options.input ?? "");
  const [[code], stdout, stderr] = await Promise.all([
    once(child, "close") as Promise<[number | null]>,
    options.readsOutput === false ? "" : text(child.stdout),
    text(child.stderr),
  ]);
  return { code, stdout, stderr };
}
