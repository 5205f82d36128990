import { spawn } from "node:child_process";
import { once } from "node:events";
import { text } from "node:stream/consumers";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";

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
  const { code, output, complaint } = await run([flags, "-e", pattern], lines, signal).catch(
    (cause: unknown) => {
      throw signal.aborted ? tooSlow() : unusable(messageOf(cause));
    },
  );
  if (code !== 0 && code !== 1)
    throw unusable(
      complaint
        .split("\n", 1)
        .join()
        .replace(/^grep: (\(.*?\): )?/, ""),
    );
  return output.split("\n").flatMap((found) => lines[Number.parseInt(found, 10) - 1] ?? []);
}

async function run(
  args: readonly string[],
  lines: readonly { readonly text: string }[],
  signal: AbortSignal,
) {
  const child = spawn("grep", args, { signal, env: { ...process.env, LC_ALL: "C.UTF-8" } });
  // grep exits without reading if the pattern is invalid.
  child.stdin
    .on("error", () => undefined)
    .end(lines.map((line) => `${line.text.replaceAll("\n", " ")}\n`).join(""));
  const [[code], output, complaint] = await Promise.all([
    once(child, "close"),
    text(child.stdout),
    text(child.stderr),
  ]);
  return { code, output, complaint };
}

function unusable(reason: string): TrivetError {
  return new TrivetError("bad-parameter", `Cannot search for that pattern: ${reason}.`);
}

export function tooSlow(): TrivetError {
  return new TrivetError(
    "timeout",
    "The search takes too long. Narrow it with --since, or use a simpler pattern.",
  );
}
