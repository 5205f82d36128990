import { spawn } from "node:child_process";
import { once } from "node:events";
import { text } from "node:stream/consumers";
import { BUNDLE } from "./agent-process.ts";

const DEADLINE_MS = 20_000;

/** Runs `trivet` with `input` on its standard input, and waits for it to exit. */
export async function runTrivet(
  args: readonly string[],
  options: {
    readonly uid?: number;
    readonly cwd?: string;
    readonly bundle?: string;
    readonly input?: string | Buffer;
    readonly timeoutMs?: number;
  } = {},
): Promise<{ readonly code: number | null; readonly stdout: string; readonly stderr: string }> {
  const { bundle = BUNDLE, input = "", timeoutMs = DEADLINE_MS, ...spawnOptions } = options;
  const child = spawn(process.execPath, [bundle, ...args], {
    ...spawnOptions,
    stdio: "pipe",
    timeout: timeoutMs,
    killSignal: "SIGKILL",
  });
  child.stdin.end(input);
  const [stdout, stderr] = await Promise.all([text(child.stdout), text(child.stderr), once(child, "close")]);
  return { code: child.exitCode, stdout, stderr };
}
