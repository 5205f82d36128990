import { spawn } from "node:child_process";
import { once } from "node:events";
import { BUNDLE } from "../../harness/bundle.ts";

/** Runs `trivet` with the rest of a shell command line. The program `script` gives it a terminal, which a test does not have. */
export function runAtTerminal(
  line: string,
  options: { readonly cwd?: string; readonly env?: NodeJS.ProcessEnv },
) {
  const command = `${process.execPath} ${BUNDLE} ${line}`;
  const child = spawn("script", ["-qec", command, "/dev/null"], {
    ...options,
    stdio: ["pipe", "pipe", "inherit"],
  });
  const terminal = { stdin: child.stdin, closed: once(child, "close"), shown: "" };
  child.stdout.on("data", (chunk: Buffer) => {
    terminal.shown += chunk;
  });
  return terminal;
}
