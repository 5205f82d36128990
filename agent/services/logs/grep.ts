import { ProgramError, runProgram } from "../../platform/process/run-program.ts";
import { TrivetError } from "../../platform/trivet-error.ts";

const NO_MATCH_EXIT_CODE = 1;

/**
 * Resolves with the lines whose text matches a Perl-compatible regular expression. As with journalctl, case matters only if the pattern has
 * a capital letter. GNU grep does the work, because a pattern can take for ever, and must not block an event loop.
 *
 * Rejects with `bad-parameter` if the pattern is invalid or too expensive, and with `timeout` when `signal` aborts.
 */
export async function grep<Line extends { readonly text: string }>(
  pattern: string,
  lines: readonly Line[],
  signal: AbortSignal,
): Promise<readonly Line[]> {
  const flags = /[A-Z]/.test(pattern.replace(/\\./g, "")) ? "-anP" : "-anPi";
  const input = lines.map((line) => `${line.text.replaceAll("\n", " ")}\n`).join("");
  const env = { ...process.env, LC_ALL: "C.UTF-8" };
  try {
    const output = await runProgram("grep", [flags, "-e", pattern], { timeoutMs: null, signal, input, env });
    return output.split("\n").flatMap((found) => lines[Number.parseInt(found, 10) - 1] ?? []);
  } catch (error) {
    if (signal.aborted) throw tooSlow();
    if (!(error instanceof ProgramError)) throw error;
    if (error.exitCode === NO_MATCH_EXIT_CODE) return [];
    const [complaint = ""] = error.stderr.split("\n", 1);
    const reason = complaint.replace(/^grep: (\(.*?\): )?/, "") || error.message;
    throw new TrivetError("bad-parameter", `Cannot search for that pattern: ${reason}.`);
  }
}

export function tooSlow(): TrivetError {
  return new TrivetError(
    "timeout",
    "The search takes too long. Narrow it with --since, or use a simpler pattern.",
  );
}
