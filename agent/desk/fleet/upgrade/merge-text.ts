import { spawnSync } from "node:child_process";
import { mkdtempDisposableSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { messageOf, TrivetError } from "../../../platform/trivet-error.ts";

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

/** Applies a release's changes to a file that the operator may have edited. Throws `command-failed` if it needs `diff3`, and that fails. */
export function mergeText(versions: Versions): Merged {
  const { yours, before, release } = versions;
  if (yours === before) return { text: release, hasConflict: false };
  if (release === before || release === yours) return { text: yours, hasConflict: false };
  using directory = mkdtempDisposableSync(join(tmpdir(), "trivet-merge-"));
  // The names also label the sides of a conflict.
  const names = ["yours", "before", "release"] as const;
  for (const name of names) writeFileSync(join(directory.path, name), withLineEnd(versions[name]));
  // With -E, the same change on both sides is no conflict.
  const { status, stdout, stderr, error } = spawnSync("diff3", ["-m", "-E", ...names], {
    cwd: directory.path,
    encoding: "utf8",
    timeout: TIMEOUT_MS,
  });
  if (error === undefined && (status === 0 || status === CONFLICT_EXIT_CODE))
    return { text: stdout, hasConflict: status === CONFLICT_EXIT_CODE };
  throw new TrivetError(
    "command-failed",
    `Cannot merge your edits with diff3, which the package diffutils has: ${error ? messageOf(error) : stderr.trim()}`,
    { cause: error },
  );
}

/** diff3 would put a marker right behind an unfinished line. */
function withLineEnd(text: string): string {
  return text === "" || text.endsWith("\n") ? text : `${text}\n`;
}
