import { runProgram } from "../platform/process/run-program.ts";

/** Quotes the words as systemd.service(5) requires. */
export function commandLine(...words: readonly string[]): string {
  return words.map((word) => JSON.stringify(word).replace(/[%$]/g, "$&$&")).join(" ");
}

/** Runs one step of an installation, which a person is watching. See `runProgram`. */
export function run(program: string, ...args: readonly string[]): Promise<string> {
  return runProgram(program, args, { timeoutMs: null });
}
