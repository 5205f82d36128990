import { existsSync } from "node:fs";
import { join } from "node:path";
import { entryOf, type ProblemId } from "../core/membership/view/problems.ts";
import { printable } from "../platform/text.ts";

/** A checkout and the npm package have the documentation beside `dist/`. The Debian package has it in the system's directory. */
const PLACES = [join(import.meta.dirname, "../docs"), "/usr/share/doc/trivet/docs"];

/** Like `entryOf`, for the documentation that is installed on this machine. */
export function installedEntryOf(id: ProblemId | null): string {
  const docs = PLACES.find((place) => existsSync(join(place, "troubleshooting.md")));
  return entryOf(id, docs);
}

/** Returns the texts as printable lines. An indented pointer to the entry follows each run of lines that have the same id. */
export function withPointers(
  lines: readonly { readonly text: string; readonly id?: ProblemId | undefined }[],
  indent = 2,
): string[] {
  return lines
    .flatMap(({ text, id }, nth) =>
      id === undefined || id === lines[nth + 1]?.id
        ? [text]
        : [text, `${" ".repeat(indent)}See ${installedEntryOf(id)}`],
    )
    .map(printable);
}
