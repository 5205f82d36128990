import { mkdtempDisposableSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { ProgramError, runProgram } from "../../../platform/process/run-program.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";

const TIMEOUT_MS = 60_000;
const CONFLICT_EXIT_CODE = 1;

interface Versions {
  /** What the operator has made of `before`. */
  readonly yours: string;
  readonly before: string;
  readonly release: string;
}

export interface Merged {
  /** Has conflict markers if `hasConflict`. */
  readonly text: string;
  readonly hasConflict: boolean;
}

/** Applies a release's changes to a file that the operator may have edited. Rejects with `command-failed` if it needs `diff3`, and that fails. */
export async function mergeText(versions: Versions): Promise<Merged> {
  const { yours, before, release } = versions;
  if (yours === before) return { text: release, hasConflict: false };
  if (release === before || release === yours) return { text: yours, hasConflict: false };
  using directory = mkdtempDisposableSync(join(tmpdir(), "trivet-merge-"));
  // The names also label the sides of a conflict.
  const names = ["yours", "before", "release"] as const;
  for (const name of names) writeFileSync(join(directory.path, name), withLineEnd(versions[name]));
  try {
    // With -E, the same change on both sides is no conflict.
    const args = ["-m", "-E", ...names];
    const text = await runProgram("diff3", args, { cwd: directory.path, timeoutMs: TIMEOUT_MS });
    return { text, hasConflict: false };
  } catch (cause) {
    if (!(cause instanceof ProgramError)) throw cause;
    if (cause.exitCode === CONFLICT_EXIT_CODE) return { text: cause.stdout, hasConflict: true };
    const message = `Cannot merge your edits with diff3, which the package diffutils has: ${cause.reason}`;
    throw new TrivetError("command-failed", message, { cause });
  }
}

/** diff3 would put a marker right behind an unfinished line. */
function withLineEnd(text: string): string {
  return text === "" || text.endsWith("\n") ? text : `${text}\n`;
}
