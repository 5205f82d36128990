import { execFile } from "node:child_process";
import { promisify } from "node:util";
import { messageOf, TrivetError } from "../platform/trivet-error.ts";

/** Quotes the words as systemd.service(5) requires. */
export function commandLine(...words: readonly string[]): string {
  return words.map((word) => JSON.stringify(word).replace(/[%$]/g, "$&$&")).join(" ");
}

/** Resolves with what the program prints. Rejects with `command-failed`. */
export async function run(program: string, ...args: readonly string[]): Promise<string> {
  const { stdout } = await promisify(execFile)(program, args).catch((cause: unknown) => {
    throw new TrivetError("command-failed", messageOf(cause).trim(), { cause });
  });
  return stdout;
}
