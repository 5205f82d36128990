import { ProgramError, runProgram } from "../platform/process/run-program.ts";
import { TrivetError } from "../platform/trivet-error.ts";

/** Quotes the words as systemd.service(5) requires. */
export function commandLine(...words: readonly string[]): string {
  return words.map((word) => JSON.stringify(word).replace(/[%$]/g, "$&$&")).join(" ");
}

/** Runs one step of an installation, which a person is watching. A failure names the whole command, so pass no secret. */
export async function run(program: string, ...args: readonly string[]): Promise<string> {
  try {
    return await runProgram(program, args, { timeoutMs: null });
  } catch (error) {
    if (!(error instanceof ProgramError)) throw error;
    throw new TrivetError("failed", `${[program, ...args].join(" ")} failed: ${error.reason}`);
  }
}
